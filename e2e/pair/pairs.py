"""Runs gale, or HAProxy with keepalived, on two machines with a floating address, and cuts their power."""

import re
import shutil
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from e2e.parity.pair import FIRST, INTERFACE, MACHINES, keepalived_command
from gale_lab import netns, processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import haproxy
from tests.support.connections import is_answered
from tests.support.listed_nodes import mismatch
from tests.support.machines import Machine, await_voters, create_token
from tests.support.waiting import STARTS_WITHIN_S, until

ADDRESS = "10.77.2.50"
ROUTER = "lb-0"
KEEPALIVED = f"""\
global_defs {{
    vrrp_version 3
}}
vrrp_instance clients {{
    state BACKUP
    interface {INTERFACE}
    virtual_router_id 7
    @lb-1 priority 150
    @lb-2 priority 100
    nopreempt
    advert_int 0.2
    virtual_ipaddress {{
        {ADDRESS}/24
    }}
}}
"""


class Pair:
    """A Pair is two machines that share ADDRESS. The first one holds it after `set_up`."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        self._faults = Faults(lab)
        for name in MACHINES:
            self.run(name, f"ip route replace default via {self.ip(ROUTER)}")
        self._by_mac = {self.run(name, f"ip -brief link show {INTERFACE}").split()[2]: name for name in MACHINES}

    def set_up(self, services: str) -> None:
        """Start the product on both machines, with this configuration in its own format."""
        raise NotImplementedError

    def await_redundancy(self) -> None:
        """Wait until either machine could take over from the other."""
        raise NotImplementedError

    def close(self) -> None:
        """End the programs that have to be waited for. All others end with the lab."""

    def _start(self, name: str) -> None:
        raise NotImplementedError

    def _clear_memory(self, name: str) -> None:
        """Remove whatever the product has left in the kernel and in /run."""
        raise NotImplementedError

    def ip(self, name: str) -> str:
        return str(self.lab.topology.instance(name).private)

    def namespace(self, name: str) -> str:
        return self.lab.topology.instance(name).namespace

    def run(self, name: str, line: str) -> str:
        return processes.run_command(self.lab.command(name, line.split()))

    def power_off(self, name: str) -> None:
        """Silence a machine, and kill all its programs. Its files stay intact."""
        self._faults.isolate(name)
        while left := processes.in_namespaces([self.namespace(name)]):
            processes.kill(left)

    def power_on(self, name: str) -> None:
        """Boot a machine without its former sockets and flows. The caller starts its servers."""
        self._clear_memory(name)
        self.run(name, "ss --kill --tcp --numeric")
        self.run(name, f"ip neighbour flush dev {INTERFACE}")
        self._faults.heal(name, INTERFACE)
        self._start(name)

    def holder(self) -> str | None:
        """Return the machine to which the client's ARP table sends the address."""
        table = netns.inside(self.namespace("client"), Path("/proc/thread-self/net/arp").read_text)
        macs = {row[0]: row[3] for row in map(str.split, table.splitlines())}
        return self._by_mac.get(macs.get(ADDRESS, ""))

    def await_holder(self, name: str) -> None:
        def missing() -> str | None:
            is_answered(self.lab, (ADDRESS, 1))  # This makes the client resolve the address.
            return mismatch(self.holder(), name)

        until(missing, STARTS_WITHIN_S, pause_s=0.2)

    @contextmanager
    def address_stays_on(self, name: str) -> Iterator[None]:
        """Fail if the client learns of any other holder during the block."""
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(0.02):
                assert (holder := self.holder()) == name, f"the address has moved from {name} to {holder}"

        with ThreadPoolExecutor(1) as thread:
            watching = thread.submit(watch)
            try:
                yield
            finally:
                is_over.set()
                watching.result()


class GalePair(Pair):
    """A GalePair is made with `gale-ctl cluster init` and `join`, so it has TLS and all of gale's defaults."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        super().__init__(lab, folder)
        self.machines = {name: Machine(lab, name, folder) for name in MACHINES}

    def set_up(self, services: str) -> None:
        first, second = self.machines.values()
        first.start(first.ctl(f"cluster init --address {ADDRESS}"))
        second.start(second.ctl(f"cluster join {first.ip} --token {create_token(first)}"))
        await_voters(first, first, second)
        file = self.folder / "services.toml"
        file.write_text(services)
        first.ctl("apply", file)
        self.await_holder(FIRST)

    def await_redundancy(self) -> None:
        for name, machine in self.machines.items():
            probe = ["curl", "--silent", "--show-error", "--fail-with-body", "http://127.0.0.1:5556/readyz"]

            def not_ready(name: str = name, probe: list[str] = probe) -> str | None:
                done = self.lab.run(name, probe)
                return f"{name}: {done.stdout}{done.stderr}" if done.returncode else None

            await_voters(machine, *self.machines.values())
            until(not_ready, STARTS_WITHIN_S, pause_s=0.3)

    def await_no_impact(self, name: str, *, quorum: bool) -> None:
        def wrong() -> str | None:
            ctl = self.machines[name].ctl
            status = ctl.json("status", code=(0, 1))
            return None if (status["impact"], status["quorum"]) == ("none", quorum) else ctl("status", code=None)

        until(wrong, within_s=10, pause_s=1)

    def assert_events(self, name: str, *stories: Sequence[str]) -> None:
        """Require that after the loss of the quorum, a machine's events match each story's patterns in order."""
        events = self.machines[name].ctl.json("events --last 0")
        lines = [f"{event['subject']}: {event['after']}: {event['cause']}" for event in events]
        for story in stories:
            later = iter(lines)
            for pattern in ("quorum: lost", *story):
                assert any(re.match(pattern, line) for line in later), "\n".join([f"{name} lacks {pattern}", *lines])

    @contextmanager
    def address_stays_on(self, name: str) -> Iterator[None]:
        """Also fail if the holder stops answering for a moment, which TCP would hide by retransmitting."""
        log = self.machines[name].log
        before = log.read_text()
        with super().address_stays_on(name):
            yield
        assert "no longer answers for an address" not in log.read_text().removeprefix(before)

    def close(self) -> None:
        for machine in self.machines.values():
            machine.kill()

    def _start(self, name: str) -> None:
        self.machines[name].boot()

    def _clear_memory(self, name: str) -> None:
        machine = self.machines[name]
        machine.kill()
        detached = machine.run([sys.executable, "-m", "gale.cli.lb", "--detach"])
        assert not detached.returncode, detached.stderr
        shutil.rmtree(machine.root / "run")
        (machine.root / "run").mkdir()


class HaproxyPair(Pair):
    """In a HaproxyPair, keepalived is as quick as in the benchmarks, and both programs have gale-lb's priority."""

    def set_up(self, services: str) -> None:
        self._services = services
        (self.folder / "keepalived.conf").write_text(KEEPALIVED)
        for name in MACHINES:
            self._start(name)
            self.await_holder(FIRST)

    def await_redundancy(self) -> None:
        logs = [self.lab.store.log(f"{name}-keepalived") for name in MACHINES]
        until(lambda: next((str(log) for log in logs if "BACKUP STATE" not in log.read_text()), None), STARTS_WITHIN_S)

    def _start(self, name: str) -> None:
        command, log = (
            keepalived_command(self.folder / "keepalived.conf", name),
            self.lab.store.log(f"{name}-keepalived"),
        )
        log.write_text("")
        processes.raise_priority(haproxy.start(self.lab, name, self._services).pid)
        processes.raise_priority(processes.spawn(self.namespace(name), command, log).pid)

    def _clear_memory(self, name: str) -> None:
        self.run(name, f"ip address flush dev {INTERFACE} to {ADDRESS}")
        for file in self.folder.glob(f"keepalived.conf.{name}.*"):
            file.unlink()
