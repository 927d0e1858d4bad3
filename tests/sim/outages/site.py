"""Simulates a site: load balancers with one floating address, two servers, and clients behind a router.

The case seeds whatever it leaves open: the order of the list, the leader, the phases of all timers, whether the load
balancers have a route through the router, and whether it answers pings.
"""

import asyncio
import math
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import permutations
from types import SimpleNamespace
from unittest import mock

from gale.core.checks.tally import CheckTarget
from gale.core.services.service import read_service
from gale.core.shared_config import FloatingAddress, HealthPolicy, SharedConfig
from gale.core.state import NodeInfo
from gale.core.status.verdict import Verdict
from gale.errors import RemoteError
from gale.rpc.management.cluster_verdict import cluster_verdict
from gale.rpc.management.status import local_status
from tests.sim.loop import VirtualLoop, World, monotonic_s
from tests.sim.network import Network
from tests.sim.outages.faults import HOLDER, ROLES, SERVERS, Case, Fault, Kind, Paths
from tests.sim.outages.ideal_log import NOTICED_S, TICK_S, IdealLog
from tests.sim.outages.load_balancer import ADDRESS, ROUTER, SOURCE, LoadBalancer
from tests.sim.trace import Trace

TIMEOUT_S = HealthPolicy().checks_timeout_ms / 1_000
ANNOUNCE_S = 10.0
BUSY_S, RARE_S = 0.2, 11.0  # the time between two clients


class Site:
    """A Site runs one case, on the real Raft or on the ideal log."""

    def __init__(self, case: Case, real_raft: bool = False, seed: int = 0, check: dict | None = None) -> None:
        self.case = case
        self.rng = rng = random.Random(f"{seed} {case}")
        self.world, self.trace, self.paths = World(), Trace(), Paths()
        self.world.after_turn = _raise_failures
        self.outside = self.world.make_loop("site")
        self.network = Network(self.world, rng, 0.001, 1e9)
        self.log = None if real_raft else IdealLog()
        self.has_route, self.answers_pings = rng.random() < 0.7, rng.random() < 0.7
        self.splices = random.Random(f"{seed} {case} splices").random() < 0.5  # gale then answers handshakes itself.
        self.neighbour_entries: dict[str, LoadBalancer] = {}  # where the router and the servers send floating addresses
        self.holders: list[tuple[float, str]] = []  # when the address arrived where
        self.members = tuple(f"10.0.0.{number + 1}:9090" for number in range(case.size))
        addresses = rng.sample(self.members, case.size)
        nodes = {} if case.agents else {"nodes": list(SERVERS)}
        service = read_service(
            {"name": "web", "port": 80, "addresses": [ADDRESS], **nodes, **({"check": check} if check else {})}
        )
        floating = FloatingAddress((ADDRESS,), (SOURCE,), prefer=addresses[0].partition(":")[0])
        self.shared = SharedConfig(HealthPolicy(), (service,), (floating,))
        self.lbs = {role: LoadBalancer(self, role, address) for role, address in zip(ROLES, addresses, strict=False)}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the cluster, and let it settle."""

        async def probe(check, timeout_s, address, source, proxy_version):
            lb = asyncio.get_running_loop().lb
            return await lb.probe_server(CheckTarget(address, check, source.address), timeout_s)

        async def probe_program(check, timeout_s, proxy_version):
            return asyncio.get_running_loop().lb.probe_program()

        patches = {
            "pysyncobj.syncobj.monotonicTime": monotonic_s,
            "pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED": False,
            "pysyncobj.syncobj.createPoller": lambda kind: SimpleNamespace(poll=lambda timeout_s: None),
            "gale.core.apply.SLOTS": 7,
            "gale.runner.SLICE_S": math.inf,  # The real clock must not decide anything.
            "gale.lb.checks.prober.probe": probe,
            "gale.net.prober.probe": probe_program,
            **({"gale.lb.controller.STEP_S": 2 * TICK_S, "tests.sim.loop.TURN_S": 0.0005} if self.log else {}),
        }
        random.seed(self.rng.random())
        self.trace.install()
        with ExitStack() as stack:
            for name, value in patches.items():
                stack.enter_context(mock.patch(name, value))
            stack.callback(lambda: [self.world.kill(loop) for loop in self.world.loops[:]])
            self.wait(0.01)
            self._reconnect(0)
            for server in SERVERS if self.case.agents else ():
                self.outside.call_later(self.rng.uniform(0, TIMEOUT_S / 3), self._send_heartbeats, server)
            self.outside.call_later(self.rng.uniform(0, BUSY_S if self.case.busy else RARE_S), self._connect_client)
            self.wait(self.rng.uniform(7, 8.7))
            assert self.forwarder() is self.lbs[HOLDER], "the site does not start"
            assert self.usable_servers() == set(SERVERS), "the servers do not join"
            assert not self.warnings(), "a healthy site has warnings"
            yield

    def wait(self, seconds: float) -> None:
        self.world.run_until(self.world.now_s + seconds)
        for lb in self.lbs.values():
            if lb.is_running and lb.kernel.answers and self.world.now_s >= lb.kernel.announced_s + ANNOUNCE_S:
                lb.kernel.announce()

    # Faults.

    def inject(self, fault: Fault) -> None:
        self.trace.add(f"FAULT: {fault.role} {fault.kind.description}", self.world.now_s)
        self.paths = Paths((*self.paths.faults, fault))
        lb = self.lbs.get(fault.role)
        if fault.kind is Kind.STOPPED and lb.is_running:
            lb.stopping = lb.loop.create_task(lb.stop())
        elif fault.kind in (Kind.POWER, Kind.FROZEN):
            self.end_process(lb, silently=True)
            lb.host.powered = lb.host.powered or not self.paths.has(fault.role, Kind.POWER)
        if fault.kind is Kind.POWER:
            lb.kernel.until_s = -math.inf
        self._reconnect(NOTICED_S)

    def repair(self) -> None:
        """End all faults. This does not start any gale-lb again."""
        self.trace.add("REPAIR", self.world.now_s)
        self.paths = Paths()
        self.network.heal()
        self._reconnect(NOTICED_S)

    def end_process(self, lb: LoadBalancer, silently: bool) -> None:
        lb.is_running = False
        lb.loop.pause(math.inf)
        self.network.detach(lb.host, silently)
        self._reconnect(NOTICED_S if silently else 0)

    def _reconnect(self, noticed_s: float) -> None:
        pairs = permutations(self.lbs.values(), 2)
        self.network.block(*((a.ip, b.ip) for a, b in pairs if not self.paths.private_peers(a.role, b.role)))
        if self.log:
            for lb in self.lbs.values():
                lb.consensus.reached = frozenset(other.address for other in self._private_peers(lb))
            self.outside.call_later(noticed_s, self.log.elect, self.rng.choice(self.members))

    def _private_peers(self, lb: LoadBalancer) -> list[LoadBalancer]:
        running = (other for other in self.lbs.values() if other.is_running and lb.is_running)
        return [other for other in running if other is lb or self.paths.private_peers(lb.role, other.role)]

    # Servers and clients.

    def _send_heartbeats(self, server: str) -> None:
        info = NodeInfo(f"web-{server[-1]}", server, reports_to=self.case.size)
        for lb in self.lbs.values():
            if lb.is_running and self.paths.server(lb.role, server, from_source=False):
                lb.loop.call_soon(lb.heartbeats.check, info, True)
        self.outside.call_later(TIMEOUT_S / 3, self._send_heartbeats, server)

    def _connect_client(self) -> None:
        if self.forwarder() if self.splices else self.usable_servers():
            self.forwarder().public.handshakes += 1
        self.outside.call_later(BUSY_S if self.case.busy else RARE_S, self._connect_client)

    def note_holder(self, lb: LoadBalancer) -> None:
        if not self.holders or self.holders[-1][1] != lb.role:
            self.holders.append((self.world.now_s, lb.role))

    def forwarder(self) -> LoadBalancer | None:
        """Return the load balancer that would open the flow of a client now."""
        lb = self.neighbour_entries.get(ROUTER)
        return lb if lb and self.paths.clients(lb.role) and lb.kernel.opens_flows else None

    def usable_servers(self) -> set[str]:
        """Return the servers from which a client would get an answer now."""
        lb = self.forwarder()
        in_use = lb.servers_in_use() if lb else ()
        return {s for s in in_use if self.paths.server(lb.role, s, True) and self.neighbour_entries.get(s) is lb}

    def warnings(self) -> list[str]:
        running = (lb for lb in self.lbs.values() if lb.is_running)
        return [warning for lb in running for warning in lb.loop.ask(lb.controller.local_status).warnings]

    def verdicts(self) -> dict[str, Verdict]:
        """Return what `gale-ctl status` says on each load balancer that runs."""
        statuses = {lb: lb.loop.ask(lb.controller.local_status) for lb in self.lbs.values() if lb.is_running}
        verdicts = {}
        for lb, own in statuses.items():
            others = dict.fromkeys(set(self.members) - {lb.address}, RemoteError("it does not answer"))
            others |= {peer.address: local_status(statuses[peer]) for peer in self._private_peers(lb) if peer is not lb}
            verdicts[lb.role] = cluster_verdict(lb.controller.state, own, others)
        return verdicts


def _raise_failures(loop: VirtualLoop) -> None:
    assert not loop.failures, loop.failures[0]
