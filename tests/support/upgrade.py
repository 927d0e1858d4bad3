"""Upgrades three load balancers as docs/UPGRADING.md describes, and makes them fail over while versions are mixed."""

import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import gale
from gale.core.text.host_port import host_of
from gale.core.versions import FLOATING_SINCE, RESTORE_SINCE, parse_version
from tests.support.ctl import Ctl
from tests.support.waiting import STARTS_WITHIN_S, until

log = logging.getLogger(__name__)


@dataclass
class Upgrade:
    """An Upgrade takes a cluster from the release `version`, which is found through `pythonpath`, to the present code.

    `addresses` has each load balancer's private address by its name. The functions act on the machine with a name, and
    must pass this process's environment on. `assert_serving` checks that new connections work.
    """

    version: str
    pythonpath: str
    addresses: Mapping[str, str]
    ctl_of: Callable[[str], Ctl]
    start: Callable[[str], None]
    stop: Callable[[str], None]
    kill: Callable[[str], None]
    assert_serving: Callable[[], None]
    upgraded: set[str] = field(default_factory=set)

    def carry_out(self, backup: Path) -> None:
        """Upgrade the load balancers. The only new one fails once, and later the only old one."""
        first, second, last = self.addresses
        self.await_healthy()
        self.assert_serving()
        if parse_version(self.version) >= RESTORE_SINCE:
            self.ctl(first, "backup", str(backup))
        self.make_leader(last)
        self.upgrade(first)
        self.fail_over(first)
        self.make_leader(last)
        self.upgrade(second)
        self.fail_over(last)
        self.make_leader(first)
        self.upgrade(last)

    def upgrade(self, name: str) -> None:
        self.stop(name)
        self.upgraded.add(name)
        self.start(name)
        self.await_healthy()
        self.compare_statuses()
        self.assert_serving()

    def fail_over(self, name: str) -> None:
        """Make a load balancer the leader and the holder of all addresses, kill it, and start it again."""
        survivor = next(other for other in self.addresses if other != name)
        if parse_version(self.version) >= FLOATING_SINCE:
            for floating in {held for lb in self.status(name)["load_balancers"] for held in lb["addresses"]}:
                self.ctl(name, "address", "move", floating, self.addresses[name])
        self.make_leader(name)
        self.kill(name)

        def missing() -> str | None:
            status = self.status(survivor)
            dead = self._entry(status, name)
            is_replaced = status["quorum"] and status["leader"] != dead["address"] and not dead["addresses"]
            is_reported = any("unreachable" in problem["text"] for problem in status["problems"])
            return None if is_replaced and is_reported and status["impact"] != "not_served" else json.dumps(status)

        until(missing, STARTS_WITHIN_S, pause_s=0.5)
        log.info("without %s:\n%s", name, self.ctl(survivor, "status", old=False))
        self.assert_serving()
        with self.programs(old=name not in self.upgraded):
            self.start(name)
        self.await_healthy()

    def make_leader(self, name: str) -> None:
        self.ctl(name, "cluster", "transfer", self.addresses[name])

    def await_healthy(self) -> None:
        """Wait until the present gale-ctl finds no problem at any load balancer, and sees the right versions.

        The lab has no router to probe, so an address that has moved may need a new connection to count as serving.
        """

        def missing(asked: str) -> str | None:
            status = self.status(asked)
            if any(node["phase"] != "routing" for node in status["nodes"]):
                return f"{asked}: {status['nodes']}"
            if status["verdict"].startswith("Ready with no problems"):
                self.assert_serving()
            if status["problems"] or not status["verdict"].startswith("Serving"):
                return f"{asked}: {status['verdict']} {status['problems']}"
            return self._wrong_version(status)

        for name in self.addresses:
            until(lambda name=name: missing(name), STARTS_WITHIN_S, pause_s=0.5)

    def compare_statuses(self) -> None:
        """Check that both versions of gale-ctl show the cluster, at the first and at the last load balancer."""
        first, *_, last = self.addresses
        for name in (first, last):
            new = self.ctl(name, "status", "--details", old=False)
            old = self.ctl(name, "cluster", "status", old=True)
            log.info("at %s, with %s upgraded:\n%s\n%s", name, sorted(self.upgraded), new, old)
            assert all(address in table for address in self.addresses.values() for table in (new, old))
            until(lambda name=name: self._wrong_version(self.status(name, old=True)), STARTS_WITHIN_S, pause_s=0.5)

    def status(self, name: str, old: bool = False) -> Any:
        return json.loads(self.ctl(name, "cluster", "status", "-o", "json", old=old))

    def ctl(self, name: str, *words: str, old: bool | None = None) -> str:
        """Run gale-ctl until it succeeds, and return its output. By default it has the version of its machine."""
        results = []

        def failure() -> str | None:
            with self.programs(old=name not in self.upgraded if old is None else old):
                results.append(result := self.ctl_of(name).run("", *words, code=None))
            assert "Traceback" not in result.stderr
            if not result.returncode:
                return None
            log.info("%s: gale-ctl %s: %s", name, " ".join(words), result.stderr.strip())
            return f"{name}: gale-ctl {' '.join(words)}: {result.stdout}{result.stderr}"

        until(failure, STARTS_WITHIN_S, pause_s=0.5)
        return results[-1].stdout

    @contextmanager
    def programs(self, old: bool) -> Iterator[None]:
        """With `old`, the programs that start in this block are those of the release, in any directory."""
        with patch.dict(os.environ, {"PYTHONPATH": self.pythonpath, "PYTHONSAFEPATH": "1"} if old else {}):
            yield

    def _entry(self, status: Any, name: str) -> Any:
        return next(lb for lb in status["load_balancers"] if host_of(lb["address"]) == self.addresses[name])

    def _wrong_version(self, status: Any) -> str | None:
        wanted = {name: gale.__version__ if name in self.upgraded else self.version for name in self.addresses}
        shown = {name: self._entry(status, name)["version"] for name in self.addresses}
        return None if shown == wanted else f"the versions are {shown}, and not {wanted}"
