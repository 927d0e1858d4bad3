"""Runs gale as the manual recommends: three machines with TLS, a floating address and replication."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from bench.capacity import cores
from bench.capacity.cases import Case
from bench.capacity.contestant import Contestant
from bench.capacity.machines import LINKS, Machine
from bench.capacity.reflector import Reflector, Side
from bench.clusters import WITHIN_S, GaleCluster
from gale.core.floating.flow_sharing import NEVER_MS
from gale.errors import LabError
from gale.linux.bpf.headers import Action, verdicts
from gale.linux.netlink.attach import xdp_program_id
from gale_lab import netns

MACHINES = 3
SETTLED_WITHIN_S = 20.0
LOOK_S = 0.3
QUIET_CORES = 0.25
"""A daemon that uses more than this share of a core is still working off earlier traffic."""
CURRENT_MS = 1_500
"""A standby is up to date if its delay is at most this long."""


class Gale(Contestant):
    """Gale is the whole cluster. Its `machine` is the one that held the floating address when that was last checked."""

    def __init__(self, cluster: GaleCluster, reflector: Reflector) -> None:
        self.cluster = cluster
        self.lab = lab = cluster.lab
        cluster.start_all()
        lab.wait_routing(WITHIN_S)
        self.machines = [Machine(lab.topology, host.instance, reflector) for host in cluster.hosts.values()]
        for machine in self.machines:
            machine.daemons = [lab.running(machine.name)["lb"].pid]
            machine.leave_test_core()
        super().__init__(self.machines[0])
        self._wait_until_settled(WITHIN_S, look_s=2.0)  # A new cluster loads its programs twice.
        self._held_since = self._address()["since"]

    @property
    def standbys(self) -> list[Machine]:
        return [machine for machine in self.machines if machine is not self.machine]

    def addresses(self, version: int) -> tuple[str, str]:
        topology = self.lab.topology
        sources = dict(zip(topology.layout.versions, topology.sources, strict=True))
        return dict(self.machine.instance.serves)[version], sources[version]

    def port(self, case: Case) -> int:
        return self.lab.options.service(case.mode).port

    def sends_xdp_frames(self, towards: Side) -> bool:
        """Look at the link on which the packets arrive, because the hook depends on gale's version and settings."""
        return netns.inside(self.machine.namespace, partial(xdp_program_id, LINKS[1 - towards])) is not None

    def settle(self) -> None:
        self._wait_until_settled(SETTLED_WITHIN_S, LOOK_S)

    @contextmanager
    def watched(self, case: Case) -> Iterator[list[str]]:
        """Report dropped packets, and every move of the address since the previous turn."""
        incidents: list[str] = []
        before = self._drops()
        yield incidents
        incidents += [f"it dropped {count:,} packets as `{name}`" for name, count in (self._drops() - before).items()]
        held_since = self._address()["since"]
        if held_since != self._held_since:
            incidents.append("the address moved")
        self._held_since = held_since

    def delay_s(self) -> float | None:
        """Return replication's delay to the slowest standby, or None if a standby's is unknown."""
        delays_ms = [copy["delay_ms"] for copy in self._address()["replication"].values()]
        return max(delays_ms) / 1_000 if len(delays_ms) == len(self.standbys) and max(delays_ms) < NEVER_MS else None

    def cut_power(self) -> None:
        """Switch the holder off, and wait for its successor. Raises LabError if there is none."""
        self.cluster.power_off(self.machine.name)
        self.machines.remove(self.machine)
        self.machine.daemons = []
        self.machine = self.machines[0]
        deadline_s = time.monotonic() + SETTLED_WITHIN_S
        while not (holder := self._holder(self._address())):
            if time.monotonic() > deadline_s:
                raise LabError(f"gale: nobody holds the address {SETTLED_WITHIN_S:.0f} s after a power cut")
            time.sleep(0.05)
        self.machine = holder

    def _wait_until_settled(self, within_s: float, look_s: float) -> None:
        """Wait for a holder with current standbys, and for quiet daemons. Raises LabError after `within_s`."""
        deadline_s = time.monotonic() + within_s
        while missing := self._missing(look_s):
            if time.monotonic() > deadline_s:
                raise LabError(f"gale has not settled within {within_s:.0f} s: {missing}")

    def _missing(self, look_s: float) -> str | None:
        before = [cores.cpu_s(machine.daemons) for machine in self.machines]
        time.sleep(look_s)
        for machine, before_s in zip(self.machines, before, strict=True):
            if cores.cpu_s(machine.daemons) - before_s > QUIET_CORES * look_s:
                return f"the daemon of {machine.name} is busy"
        address = self._address()
        if not (holder := self._holder(address)):
            return "nobody holds the address"
        self.machine = holder
        copies = address["replication"].values()
        if sum(copy["mirrored"] and copy["delay_ms"] <= CURRENT_MS for copy in copies) < len(self.standbys):
            return f"a standby is behind: {address['replication']}"
        return None

    def _holder(self, address: Any) -> Machine | None:
        answering = [server.rpartition(":")[0] for server in address["answering"]]
        return next((machine for machine in self.machines if machine.instance.private in answering), None)

    def _address(self) -> Any:
        addresses = self._ask("address list")
        return addresses[0] if isinstance(addresses, list) else {"answering": [], "replication": {}, "since": None}

    def _drops(self) -> Counter[str]:
        """Return how many packets the holder has dropped, by verdict. Raises LabError if it does not answer.

        The standbys are left out, because they routinely drop the holder's announcements of the address.
        """
        dropping = {verdict.name for verdict in verdicts() if verdict.action is Action.DROP}
        for reading in self._ask("counters").get("load_balancers", []):
            if reading["address"].rpartition(":")[0] == self.machine.instance.private and not reading["error"]:
                return Counter({name: row["packets"] for name, row in reading["verdicts"].items() if name in dropping})
        raise LabError(f"gale: {self.machine.name} does not report its counters")

    def _ask(self, command: str) -> Any:
        return self.cluster.hosts[self.machine.name].api.json(command, code=None) or {}
