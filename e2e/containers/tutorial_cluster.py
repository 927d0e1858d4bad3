"""Builds the cluster of GETTING-STARTED.md from the Debian package, and watches its clients during a procedure.

Commands are typed on a terminal, by an ordinary user who may use sudo.
"""

import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from e2e.containers.base import make_base
from e2e.containers.doc_commands import GETTING_STARTED, blocks
from e2e.containers.machines import NAMESPACE, OPERATOR, Machine, alike_machines
from e2e.containers.procedures import Procedure
from gale_lab.clients import server
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from tests.support.clients import FlowFeed, wait_for_round
from tests.support.waiting import STARTS_WITHIN_S, until

NUMBERS = {"lb-0": 2, "lb-1": 3, "lb-2": 4, "web-1": 21, "web-2": 22, "web-3": 23}
SERVERS = {"web-1", "web-2", "web-3"}
ADDRESS = "192.168.1.50"
FLOWS = 40
REQUESTS = TrafficPlan((f"{ADDRESS}:80",), concurrency=40, rate=20, interval_s=0.5, duration_s=5400)
AUTHORITY_KEY = "/etc/gale/tls/lb/ca.key"
WEB_UNIT = "[Service]\nExecStart=/usr/lib/gale/bin/python3 /srv/server.py --name %H\n"


class TutorialCluster:
    """A TutorialCluster has three load balancers, two plain servers, one server with the agent, and a busy client."""

    def __init__(self, machines: dict[str, Machine], requests: TrafficFeed, log: Path) -> None:
        self.machines = machines
        self.load_balancers = [machines[name] for name in NUMBERS if name not in SERVERS]
        self.agent = machines["web-3"]
        self.token = self._spent = ""
        self._requests, self._log = requests, log
        self._typed = ""
        self._excused = 0  # So many requests have failed in the outages that the present procedure announces.
        self._authority_keys: set[str] = set()

    def type(self, machine: Machine, text: str, user: str = OPERATOR) -> str:
        """Type commands, with the token that was printed last in place of TOKEN, and return their output."""
        self._typed += text
        if re.search("cluster join .*--token TOKEN", text):
            if self.token == self._spent:  # Each load balancer needs a token of its own.
                self.type(self.load_balancers[0], "sudo gale-ctl cluster token create")
            self._spent = self.token
        try:
            printed = machine.type(text.replace("--token TOKEN", f"--token {self.token}"), user)
        except RuntimeError as error:
            error.add_note(machine.journal(lines=40))
            raise
        print(f"{machine.name}$ {text.strip()}\n{printed}")  # noqa: T201  pytest shows it after a failure
        if token := re.search(r"--token (?!TOKEN\b)(\S+)", printed):
            self.token = token[1]
        return printed

    def append(self, machine: Machine, path: str, text: str) -> None:
        self.type(machine, f"sudo tee -a {path} >/dev/null <<'END'\n{text}END\n")

    @contextmanager
    def following(self, title: str, keeps_connections: bool = True) -> Iterator[Procedure]:
        """Yield a procedure, and require that all its blocks are typed and that the cluster is healthy afterwards.

        No request may fail except in an `outage`, and no copy of an authority's key may be left behind.
        """
        procedure, failed, began_s = Procedure.named(title), self._failed(), time.monotonic()
        self._typed, self._excused = "", 0
        self._authority_keys.add(self.load_balancers[0].run(f"sed -n 2p {AUTHORITY_KEY}").strip())
        with self.open_connections() if keeps_connections else nullcontext():
            yield procedure
            self.await_health()
        failed, counts = self._failed() - failed, self._requests.between(began_s)
        print(f"{title}: {failed} requests failed, and {counts.ok} were answered")  # noqa: T201  pytest -s shows it
        assert failed == self._excused, "\n".join(
            [str(counts.listed), *(machine.journal(lines=40) for machine in self.load_balancers)]
        )
        assert not [block for block in procedure.blocks if block not in self._typed]
        for machine in self.machines.values():
            assert self.key_copies(machine) == ([AUTHORITY_KEY] if machine in self.load_balancers else [])
            assert not machine.run("systemctl list-units --failed --no-legend 'gale*'")
            assert "Traceback" not in machine.journal()

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Allow requests to fail inside this block, and until clients are served again without further commands."""
        failed = self._failed()
        yield
        ended_s, quiet_s = time.monotonic(), 2 * REQUESTS.answer_timeout_s

        def still_failing() -> str | None:
            since_s = time.monotonic() - quiet_s
            counts = self._requests.between(since_s)
            return None if since_s > ended_s and counts.ok and not counts.failed else f"{counts.failures}"

        until(still_failing, STARTS_WITHIN_S)
        self._excused += self._failed() - failed

    @contextmanager
    def open_connections(self) -> Iterator[None]:
        """Keep connections open and busy, and require that each stays with its server."""
        with FlowFeed(NAMESPACE, [f"--at={ADDRESS}:80", f"--flows={FLOWS}"], self._log) as kept:
            wait_for_round(kept, 0, STARTS_WITHIN_S)
            yield
            wait_for_round(kept, time.monotonic(), STARTS_WITHIN_S)
        assert (kept.broken, kept.last.alive, kept.last.crossed) == ([], FLOWS, 0)
        assert len(kept.last.nodes) > 1

    def await_health(self) -> None:
        """Wait until all three load balancers vote and report no problem, and every server answers clients."""

        def unhealthy() -> str | None:
            for machine in self.load_balancers:
                status = machine.run("gale-ctl status", check=False)
                waiting = re.findall(" (?:standby|follower)", status)  # Before 0.9, the table has Raft's roles.
                if not status.startswith("Serving 1 of 1 service, with no problems.") or len(waiting) != 2:
                    return f"{machine.name}: {status}"
            return None

        until(unhealthy, STARTS_WITHIN_S, pause_s=1)
        until(lambda: None if (servers := self.answering()) == SERVERS else f"only {servers}", STARTS_WITHIN_S)

    def answering(self) -> set[str]:
        """Return the servers that answer the next 50 requests."""
        since_s = time.monotonic()
        until(lambda: None if self._requests.between(since_s).ok >= 50 else "answers", STARTS_WITHIN_S)
        return set(self._requests.between(since_s).nodes)

    def key_copies(self, machine: Machine) -> list[str]:
        """Return the files that have the key of the present or an earlier authority. Only their owner may read them."""
        present = self.load_balancers[0].run(f"sed -n 2p {AUTHORITY_KEY}").strip()
        patterns = " ".join(f"-e {key}" for key in {present, *self._authority_keys})
        places = "/etc/gale /home /root /tmp /var/tmp /var/lib/gale* /var/cache/gale /run/gale*"
        found = machine.run(f"grep -rlsF {patterns} {places}", check=False).split()
        assert not [path for path in found if machine.run(f"stat -c %a {path}") != "600\n"]
        return found

    def save(self) -> dict[str, bytes]:
        """Make a backup as the guide says, take its two files off the machine, and return them by their paths."""
        first, saved = self.load_balancers[0], {}
        for block in Procedure.named("Making a backup").blocks:
            self.type(first, block)
        assert self.key_copies(first) == [AUTHORITY_KEY, "/root/etc-gale.tar"]
        for path in ("root/gale.backup", "root/etc-gale.tar"):
            saved[path] = (first.root / path).read_bytes()
            (first.root / path).unlink()
        return saved

    def rebuild(self, saved: dict[str, bytes]) -> str:
        """Start the first load balancer from saved files as the guide says, and return the command for the others."""
        first = self.load_balancers[0]
        unpack, init, join = Procedure.named("All load balancers are lost").blocks
        for path, content in saved.items():
            (first.root / path).write_bytes(content)
        self.type(first, unpack)
        assert "the saved authority is kept" in self.type(first, init)
        return join

    def start_over(self) -> None:
        first, *others = self.load_balancers
        backup, reset, init, join, token, delete = Procedure.named("Starting over").blocks
        self.type(first, backup)
        with self.outage():
            for machine in (*others, first):
                assert re.search(f"/var/lib/gale-old/.*{AUTHORITY_KEY}: is the key", self.type(machine, reset))
            assert "has restored the backup" in self.type(first, init)
        for machine in others:
            self.type(machine, join)
        self.type(self.agent, re.search("sudo gale-ctl node join .*", self.type(first, token))[0])
        for machine in self.load_balancers:
            self.type(machine, delete)

    def add(self, machine: Machine) -> None:
        self.type(self.load_balancers[0], "sudo gale-ctl cluster token create")
        self.type(machine, "sudo gale-ctl cluster join 192.168.1.2 --token TOKEN")

    def move_address_to(self, machine: Machine) -> None:
        """Make a machine the holder, which is the hardest case for a procedure on that machine."""
        machine.run(f"gale-ctl address move {ADDRESS} {self.ip(machine)} --timeout 60")

    def leader(self) -> Machine:
        status = json.loads(self.load_balancers[0].run("gale-ctl status --strong -o json", check=False))
        return next(machine for machine in self.load_balancers if status["leader"].startswith(f"{self.ip(machine)}:"))

    @staticmethod
    def ip(machine: Machine) -> str:
        return machine.addresses["eth0"]

    @staticmethod
    def deliver(package: Path, machine: Machine) -> None:
        """Put a package into the operator's home, in place of the previous one."""
        shutil.copy(package, machine.root / "home" / OPERATOR / "gale_package.deb")

    def _failed(self) -> int:
        assert self._requests.running
        return sum(counts.failed for counts in self._requests.totals.values())


def install_package(machine: Machine, package: Path) -> None:
    """Boot a machine, and give it an operator, gale's package, and the unit `web`, which answers with its name."""
    shutil.copy(server.__file__, machine.root / "srv")
    machine.write("/etc/systemd/system/web.service", WEB_UNIT)
    machine.boot()
    machine.add_operator()
    TutorialCluster.deliver(package, machine)
    machine.run(f"apt-get install --yes /home/{OPERATOR}/*.deb")


@contextmanager
def tutorial_cluster(suite: str, package: Path, folder: Path) -> Iterator[TutorialCluster]:
    """Boot the machines and create the cluster. At the end, the daemons' logs are saved in `folder`."""

    def install(first: Machine) -> None:
        install_package(first, package)
        first.run(f"adduser {OPERATOR} gale")

    log = folder / "clients.log"
    with (
        alike_machines(make_base(suite), install, NUMBERS) as machines,
        TrafficFeed(NAMESPACE, REQUESTS, log) as requests,
    ):
        cluster = TutorialCluster(machines, requests, log)
        for name in SERVERS:
            machines[name].run("systemctl start web")
        try:
            with cluster.outage():
                for block in blocks(GETTING_STARTED):
                    if re.search(r"init|join|token create|service set|member add", block.text):
                        for name in block.where:
                            cluster.type(machines[name], block.text)
            cluster.await_health()
            yield cluster
        finally:
            for machine in machines.values():
                with suppress(RuntimeError):  # A test that failed may have left it off.
                    (folder / f"{machine.name}.log").write_text(machine.journal())
