"""Simulates servers that fail in every way that health checks can detect, and checks which of them get traffic.

The load balancers run the real health tracker and the real probe scheduler. Only the answers to probes are made up.
Each run breaks the servers of SERVERS at random times, while the load balancers suffer one of three disturbances:

partition  The load balancers cannot reach each other, so there is no quorum. One of them reaches no server either.
blind      One load balancer reaches no server, and the other two must outvote it.
restart    One load balancer, often the leader, is killed or paused.

These invariants are checked on the slot tables of every load balancer:

no false removal  A healthy member keeps its slots, also if it loses single probes or fail-open protects it.
timely removal    A broken member has no slots after the time that its mechanism may take.
own fault         A load balancer that has no quorum and reaches no server removes none of them.
graceful stop     A member that closes its port or answers wrongly keeps its connections, and a dead one does not.
own opinion       In the end, the tracker of each undisturbed load balancer has exactly the broken members down.
quiet log         Once the failures are known, no more health reports are committed.
recovery          Soon after the repair, every member has slots again.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import pairwise

from gale.core.config.keys import from_table
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import read_service
from gale.core.config.shared_config import HealthPolicy, SharedConfig
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.tally import MACHINE, CheckTarget
from gale.core.state.cluster_state import DOWN, ClusterState, NodeInfo, Phase
from gale.net.probe import Result
from tests.sim.machine import Machine
from tests.sim.nemesis import links_between
from tests.sim.network import Network
from tests.sim.trace import Trace, Violation

TIMEOUT_S = 1.0  # `checks_timeout`
FAIL_OPEN_HOLD_S = 2.0
DATA_PATH_GRACE_S = 5.0
SLACK_S = 1.5  # for an election, a commit and the map writes
ONSET_S = 0.5  # All faults begin within this time.
EPISODE_S = ONSET_S + DATA_PATH_GRACE_S + SLACK_S + 0.3
SAMPLE_S = 0.05
DISTURBANCES = ("partition", "blind", "restart")


class Fault(Enum):
    """A Fault is what happens to one server during the episode."""

    NONE = auto()
    DEAD = auto()
    FLAKY = auto()  # It loses every fourth probe.
    NOT_SERVING = auto()  # Its gale-node says so.
    SSH_BROKEN = auto()  # Its gale-node sends heartbeats, but the second check at port 22 fails.
    MAIL_CLOSED = auto()  # Its mail server stops gracefully.
    IPV6_FILTERED = auto()  # It answers checks, but not the packets of clients.
    HTTP_ERROR = auto()  # It accepts connections, and answers with status 500.


@dataclass(frozen=True)
class Server:
    """A Server is one simulated node, with the services that it is a member of."""

    name: str
    number: int
    services: tuple[str, ...]
    fault: Fault = Fault.NONE
    has_agent: bool = False

    @property
    def address(self) -> str:
        return f"10.4.0.{self.number}"

    @property
    def address6(self) -> str:
        return f"fd04::{self.number}"


SERVERS = (
    Server("agent-1", 1, ("agents",), has_agent=True),
    Server("agent-2", 2, ("agents",), Fault.DEAD, has_agent=True),
    Server("agent-3", 3, ("agents",), Fault.NOT_SERVING, has_agent=True),
    Server("agent-4", 4, ("agents",), Fault.SSH_BROKEN, has_agent=True),
    Server("machine-1", 5, ("machines",), Fault.FLAKY),
    Server("machine-2", 6, ("machines",), Fault.DEAD),
    Server("host-1", 7, ("web", "mail")),
    Server("host-2", 8, ("web", "mail"), Fault.MAIL_CLOSED),
    Server("six-1", 9, ("six",)),
    Server("six-2", 10, ("six",), Fault.IPV6_FILTERED),
    Server("api-1", 11, ("api",), Fault.HTTP_ERROR),
    Server("api-2", 12, ("api",), Fault.HTTP_ERROR),
    Server("api-3", 13, ("api",), Fault.DEAD),
)
SERVICE_KEYS: dict[str, dict[str, object]] = {
    "agents": {"port": 1001},
    "machines": {"port": 1002},
    "web": {"port": 80},
    "mail": {"port": 25},
    "six": {"port": 1003, "addresses": ["2001:db8::6"]},
    "api": {"port": 1004, "check": {"http": "/health"}},
}
BY_ADDRESS = {address: server for server in SERVERS for address in (server.address, server.address6)}
MEMBERS = [(server, service) for server in SERVERS for service in server.services]


def _listed_node(server: Server) -> ListedNode | None:
    """Return the server's [[node]] entry, if it has one."""
    ssh = {"check": {"tcp": 22}}
    if server.has_agent:
        return from_table(ListedNode, {"name": server.name, **ssh}) if server.fault is Fault.SSH_BROKEN else None
    keys: dict[str, object] = {"name": server.name, "address": server.address, "services": list(server.services)}
    if "machines" in server.services:
        keys |= ssh
    if "six" in server.services:
        keys["address6"] = server.address6
    return from_table(ListedNode, keys)


class Servers:
    """Servers answers the probes of all load balancers, plays one episode of faults, and checks the invariants.

    Six consecutive seeds cover each disturbance with and without fail-open.
    """

    def __init__(self, seed: int, machines: list[Machine], network: Network, rng: random.Random, trace: Trace) -> None:
        self._disturbance = DISTURBANCES[(seed - 1) % len(DISTURBANCES)]
        self._fail_open = seed % 2 == 1
        self._machines = machines
        self._network = network
        self._rng = rng
        self._trace = trace
        self._broken_from_s: dict[str, float] = {}  # by the name of a server; empty outside of the episode
        self._blind: Machine | None = None
        self._restarted: Machine | None = None
        self._probe_counts = Counter[tuple[str, CheckTarget]]()

    def add_to(self, shared: SharedConfig) -> SharedConfig:
        """Return the configuration with the simulated servers and their services added."""
        services = []
        for name, keys in SERVICE_KEYS.items():
            nodes = [server.name for server in SERVERS if name in server.services]
            services.append(read_service({"name": name, "nodes": nodes, **keys}))
        policy = HealthPolicy(2, round(1_000 * TIMEOUT_S), black_list_after_fails=-1, fail_open=self._fail_open)
        listed = tuple(filter(None, map(_listed_node, SERVERS)))
        return replace(shared, health=policy, services=(*shared.services, *services), nodes=listed)

    # What the load balancers observe.

    @staticmethod
    def sources(machine: Machine) -> OwnSources:
        return OwnSources(machine.ip, f"fd00::{machine.ip.rpartition('.')[2]}")

    async def answer(self, machine: Machine, target: CheckTarget, timeout_s: float) -> Result:
        """Return the result of one probe that `machine` sends."""
        await asyncio.sleep(0.001)
        fault, port = self._fault_of(BY_ADDRESS[target.address]), target.check.probed_port
        self._probe_counts[machine.address, target] += 1
        if (
            machine is self._blind
            or fault is Fault.DEAD
            or (fault is Fault.FLAKY and self._probe_counts[machine.address, target] % 4 == 0)
            or (fault is Fault.SSH_BROKEN and port == 22)
            or (fault is Fault.IPV6_FILTERED and ":" in target.address)
        ):
            await asyncio.sleep(timeout_s)
            return Result(f"no answer within {timeout_s:.3g} s")
        if fault is Fault.MAIL_CLOSED and port == 25:
            return Result("Connection refused")
        if fault is Fault.HTTP_ERROR and target.check.http:
            return Result("the answer is 500")
        return Result()

    async def send_heartbeats(self) -> None:
        """Send the heartbeats of all servers that run gale-node, until the simulation ends."""
        while True:
            for server in SERVERS:
                fault = self._fault_of(server)
                if not server.has_agent or fault is Fault.DEAD:
                    continue
                info = NodeInfo(server.name, server.address, services=server.services, reports_to=len(self._machines))
                for machine in self._machines:
                    if machine.process and machine is not self._blind:
                        machine.process.loop.call_soon(machine.receive_heartbeat, info, fault is not Fault.NOT_SERVING)
            await asyncio.sleep(TIMEOUT_S / 3)

    def _fault_of(self, server: Server) -> Fault:
        broken = asyncio.get_running_loop().time() >= self._broken_from_s.get(server.name, float("inf"))
        return server.fault if broken else Fault.NONE

    # The episode.

    async def play_episode(self) -> None:
        """Break the servers, disturb the load balancers, and check the slot tables until everything is repaired."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        self._trace.add(f"the servers fail; disturbance: {self._disturbance}, fail-open: {self._fail_open}")
        self._broken_from_s = {server.name: started_s + self._rng.uniform(0.0, ONSET_S) for server in SERVERS}
        self._disturb(self._rng.choice(self._machines))
        while loop.time() < started_s + EPISODE_S - SLACK_S / 3:
            await self._sample()
        settled = [self._votes(machine) for machine in self._machines]
        while loop.time() < started_s + EPISODE_S:
            await self._sample()
        with self._trace.deferring_violations():
            if self._disturbance != "restart" and settled != [self._votes(machine) for machine in self._machines]:
                raise Violation("health reports are still committed although nothing changes")
            for machine in self._machines:
                if machine not in (self._blind, self._restarted):
                    self._check_tracker(machine)
        self._trace.add("the servers are repaired")
        self._broken_from_s = {}
        self._blind = None

    def _disturb(self, victim: Machine) -> None:
        loop = asyncio.get_running_loop()
        if self._disturbance == "restart":
            self._restarted = victim
            at_s, for_s = self._rng.uniform(0.0, 1.5), self._rng.uniform(0.3, 2.0)
            if victim.process and self._rng.random() < 0.3:
                loop.call_later(at_s, victim.process.loop.pause, loop.time() + at_s + for_s)
            else:
                loop.call_later(at_s, victim.kill)
                loop.call_later(at_s + for_s, victim.boot)
            return
        self._blind = victim
        if self._disturbance == "partition":  # The nemesis heals the network when the run's faults end.
            for index, machine in enumerate(self._machines):
                self._network.block(*links_between(machine, self._machines[:index]))

    @staticmethod
    def _votes(machine: Machine) -> list[object]:
        nodes = machine.consensus.state.nodes
        return [nodes[server.name] for server in SERVERS]

    # The invariants.

    async def _sample(self) -> None:
        await asyncio.sleep(SAMPLE_S)
        with self._trace.deferring_violations():
            for machine in self._machines:
                if machine.process and machine.process.controller and machine.process.controller.programmed.attached:
                    self._check_slots(machine, asyncio.get_running_loop().time())

    def _check_slots(self, machine: Machine, now_s: float) -> None:
        isolated = machine is self._blind and self._disturbance == "partition"
        in_use = _members_with_slots(machine)
        for server, service in MEMBERS:
            limit_s = None if isolated else self._removal_limit_s(server, service)
            broken_for_s = now_s - self._broken_from_s[server.name]
            if (server.address, service) not in in_use:
                if limit_s is None or broken_for_s < 0:
                    raise Violation(f"{machine.address} has removed {server.name} from {service} without cause")
            elif limit_s is not None and broken_for_s > limit_s and machine is not self._restarted:
                raise Violation(
                    f"{machine.address} still uses {server.name} for {service} after {limit_s:g} s: {server.fault.name}"
                )

    def _check_tracker(self, machine: Machine) -> None:
        assert machine.process
        assert machine.process.controller
        tracker, state = machine.process.controller.health, machine.consensus.state
        for server, service in MEMBERS:
            (member,) = (
                m for m in state.members_of(state.shared.by_name[service]) if m.node is state.nodes[server.name]
            )
            subjects = (server.name, MACHINE), (server.name, member.key)
            opinions = [tracker.health_of(subject, machine.clock.monotonic_ms()) for subject in subjects]
            is_down = any(health.status == DOWN for health in opinions)
            if is_down != (self._removal_limit_s(server, service) is not None):
                raise Violation(f"the tracker of {machine.address} says of {server.name} in {service}: {opinions}")

    def _removal_limit_s(self, server: Server, service: str) -> float | None:
        """Return the time within which a member must lose its slots, or None if it must keep them."""
        fault = server.fault
        if fault in (Fault.NONE, Fault.FLAKY) or (fault is Fault.MAIL_CLOSED and service != "mail"):
            return None
        if fault is Fault.HTTP_ERROR and self._fail_open:
            return None
        if fault is Fault.IPV6_FILTERED:
            return DATA_PATH_GRACE_S + SLACK_S
        limit_s = TIMEOUT_S + SLACK_S
        if self._fail_open and (fault is Fault.SSH_BROKEN or not server.has_agent):
            limit_s += FAIL_OPEN_HOLD_S
        if fault is Fault.SSH_BROKEN:
            limit_s += TIMEOUT_S  # The silence begins only when the second check has failed.
        return limit_s

    def all_have_slots(self) -> bool:
        return not self.without_slots()

    def without_slots(self) -> str:
        """Name the members that have no slots on some load balancer."""
        missing = []
        for machine in self._machines:
            in_use = _members_with_slots(machine)
            for server, service in MEMBERS:
                if (server.address, service) not in in_use:
                    missing.append(f"{server.name} in {service} at {machine.address}")
        return ", ".join(missing)

    @staticmethod
    def check_log(states: Iterable[ClusterState]) -> None:
        """Raise Violation if any committed state resets a member whose machine answers, or spares a dead one."""
        for before, state in pairwise(states):
            view = state.view()
            for server, service in MEMBERS:
                node = state.nodes.get(server.name)
                if node and server.fault is Fault.MAIL_CLOSED and node.number in view.failed.get(service, ()):
                    raise Violation(f"the connections of {server.name} are reset although it only closed its port")
                if node and node.phase is Phase.FAILED and not node.keeps_flows and server.fault is not Fault.DEAD:
                    raise Violation(f"the connections of {server.name} are reset although its machine answers")
            for node in state.nodes.values():
                # A silent member whose clients have waited for it may get the flag later, when it answers again.
                has_just_failed = node.keeps_flows and before.nodes[node.info.id].phase.forwards
                if has_just_failed and BY_ADDRESS[node.info.address].fault is Fault.DEAD:
                    raise Violation(f"{node.info.id} keeps its connections although it is dead")


def _members_with_slots(machine: Machine) -> set[tuple[str, str]]:
    """Return the address and the service of each member that the machine's maps give new flows."""
    if machine.process is None:
        return set()
    view = machine.process.dataplane.view
    services = SERVICE_KEYS.keys() & view.slots.keys()
    return {(view.nodes[number].address, service) for service in services for number in view.owners(service)}
