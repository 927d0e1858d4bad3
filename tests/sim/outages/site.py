"""Simulates a site: load balancers with one floating address, some servers, and clients behind a router.

The case seeds whatever it leaves open: the order of the list, the leader, the phases of all timers, whether the load
balancers have a route through the router, and whether it answers pings.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import permutations
from typing import Self
from unittest import mock

from gale.core.config.check import PROBE_REASON_PREFIX
from gale.core.config.service import read_service
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, SharedConfig
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Ban, BanClients, Command, Drain, Unban
from gale.core.state.outcome import Applied
from gale.core.status.verdict import Verdict
from gale.errors import RemoteError
from gale.rpc.management.cluster_verdict import cluster_verdict
from gale.rpc.management.status import local_status
from tests.sim.loop import VirtualLoop, World, in_virtual_time
from tests.sim.network import Network
from tests.sim.outages.faults import HOLDER, LOCAL_CLIENT, ROLES, ROUTER, SERVERS, Case, Fault, Kind, Paths
from tests.sim.outages.ideal_log import NOTICED_S, TICK_S, IdealLog
from tests.sim.outages.load_balancer import ADDRESS, SOURCE, LoadBalancer
from tests.sim.outages.servers import Servers
from tests.sim.outages.setups import ALL_SERVERS, NAMED_SERVERS, A, Setup
from tests.sim.outages.single import SingleLoadBalancer
from tests.sim.trace import Trace

TIMEOUT_S = HealthPolicy().checks_timeout_ms / 1_000
ANNOUNCE_S = 10.0
BUSY_S, RARE_S = 0.2, 11.0  # the time between two clients


class Site:
    """A Site runs one case, on the real Raft or on the ideal log.

    With a Setup in place of the case, it always uses the real Raft, and a single load balancer runs beside the cluster.
    """

    def __init__(self, case: Case | Setup, real_raft: bool = False, seed: int = 0, check: dict | None = None) -> None:
        self.case = case
        self.setup = case if isinstance(case, Setup) else Setup(case.size, case.agents)
        self.kernel_changed: Callable[[], None] = lambda: None  # It follows every write and every announcement.
        self._blocked: list[tuple[str, str]] = []
        self.rng = rng = random.Random(f"{seed} {case}")
        self.world, self.trace, self.paths = World(), Trace(), Paths()
        self.world.after_turn = _raise_failures
        self.outside = self.world.make_loop("site")
        self.network = Network(self.world, rng, 0.001, 1e9)
        self.log = None if real_raft or isinstance(case, Setup) else IdealLog()
        self.has_route, self.answers_pings = rng.random() < 0.7, rng.random() < 0.7
        self.admits_ping: Callable[[str], bool] = lambda source: True  # This is the router's firewall.
        self.has_new_clients, self.has_local_client = True, False
        self.splices = random.Random(f"{seed} {case} splices").random() < 0.5  # gale then answers handshakes itself.
        self.neighbour_entries: dict[str, LoadBalancer] = {}  # where the router and the servers send floating addresses
        self.holders: list[str] = []  # the roles that have had the address, in order
        self.moved_s = 0.0  # when it arrived at the last one
        self.members = tuple(f"10.0.0.{number + 1}:9090" for number in range(case.size))
        addresses = rng.sample(self.members, case.size)
        floating = FloatingAddress((ADDRESS,), (ADDRESS if self.setup.one_network else SOURCE,))
        if isinstance(case, Setup):
            self.servers = Servers((*ALL_SERVERS, *NAMED_SERVERS), case.off, named=NAMED_SERVERS[0])
            self.servers.primaries = {A}
            self.shared = SharedConfig(case.health, case.services(), (floating,))
            self.single = SingleLoadBalancer(self)
        else:
            keys = ({} if case.agents else {"nodes": list(SERVERS)}) | ({"check": check} if check else {})
            service = read_service({"name": "web", "port": 80, "addresses": [ADDRESS], **keys})
            floating = replace(floating, prefer=addresses[0].partition(":")[0])
            self.servers = Servers(SERVERS)
            self.shared = SharedConfig(HealthPolicy(), (service,), (floating,))
            self.single = None
        self.lbs = {role: LoadBalancer(self, role, address) for role, address in zip(ROLES, addresses, strict=False)}

    @contextmanager
    def running(self) -> Iterator[Self]:
        """Start the cluster, and let it settle."""

        async def probe(check, timeout_s, address, source, proxy_version):
            lb = asyncio.get_running_loop().lb
            return await lb.probe_server(CheckTarget(address, check, source.address), timeout_s)

        async def probe_program(check, timeout_s, proxy_version):
            return asyncio.get_running_loop().lb.probe_program()

        patches = {
            "gale.core.apply.SLOTS": 7,
            "gale.lb.checks.prober.probe": probe,
            "gale.net.prober.probe": probe_program,
            **({"gale.lb.loop.scheduler.STEP_S": 2 * TICK_S, "tests.sim.loop.TURN_S": 0.0005} if self.log else {}),
        }
        random.seed(self.rng.random())
        self.trace.install()
        with in_virtual_time(), ExitStack() as stack:
            for name, value in patches.items():
                stack.enter_context(mock.patch(name, value))
            stack.callback(lambda: [self.world.kill(loop) for loop in self.world.loops[:]])
            self.wait(0.01)
            self._reconnect(0)
            web_servers = ALL_SERVERS if self.single else SERVERS
            for server in web_servers if self.case.agents else ():
                self.outside.call_later(self.rng.uniform(0, TIMEOUT_S / 3), self._send_heartbeats, server)
            self.outside.call_later(self.rng.uniform(0, BUSY_S if self.case.busy else RARE_S), self._connect_client)
            self.wait(self.rng.uniform(7, 8.7))
            if self.single:
                self._name_roles()
            assert self.forwarder() is self.lbs[HOLDER], "the site does not start"
            regular = set(web_servers) - {*self.setup.off, *self.setup.backups}
            assert self.usable_servers() == regular, "the servers do not join"
            assert self.single or not self.warnings(), "a healthy site has warnings"
            yield self

    def _name_roles(self) -> None:
        """Give the role "holder" to the load balancer that the cluster has chosen."""
        self.lbs = dict(zip(ROLES, sorted(self.lbs.values(), key=lambda lb: lb is not self.forwarder()), strict=False))
        for role, lb in self.lbs.items():
            lb.role = lb.loop.name = role
        self.holders = [HOLDER]
        self.trace.last.clear()
        self._note(", ".join(f"the {role} is {lb.address}" for role, lb in self.lbs.items()))

    def _note(self, text: str) -> None:
        self.trace.add(f"SITE: {text}", self.world.now_s)

    def wait(self, seconds: float) -> None:
        self.world.run_until(self.world.now_s + seconds)
        for lb in self.lbs.values():
            is_due = self.world.now_s >= lb.kernel.announced_s + ANNOUNCE_S and not lb.kernel.is_quiet
            if lb.is_running and lb.kernel.answers and is_due:
                lb.kernel.announce()

    # Faults.

    def inject(self, fault: Fault) -> None:
        self.trace.add(f"FAULT: {fault.role} {fault.kind.description}", self.world.now_s)
        self.paths = Paths((*self.paths.faults, fault), self.paths.group)
        lb = self.lbs.get(fault.role)
        if fault.kind is Kind.STOPPED and lb.is_running:
            lb.stopping = lb.loop.create_task(lb.stop())
        elif fault.kind is Kind.FROZEN:
            lb.is_running = False
            lb.loop.pause(math.inf)
            self._reconnect(NOTICED_S)
        elif fault.kind is Kind.POWER:
            self.end_process(lb, silently=True)
            lb.kernel.until_s = -math.inf
        self._reconnect(NOTICED_S)

    def repair(self, *faults: Fault) -> None:
        """End these faults, or all. On the real Raft, that also boots a machine, and starts or thaws a gale-lb."""
        faults = faults or self.paths.faults
        self.trace.add(f"REPAIR: {', '.join(map(str, faults))}", self.world.now_s)
        ended = Paths(faults)
        for role, lb in self.lbs.items():
            while ended.has(role, Kind.STOPPED) and lb.is_running:  # Like systemd, wait until it has stopped.
                self.wait(0.05)
        self.paths = Paths((fault for fault in self.paths.faults if fault not in faults), self.paths.group)
        for role, lb in () if self.log else self.lbs.items():
            if ended.has(role, Kind.POWER):
                lb.boot()
            elif ended.has(role, Kind.STOPPED):
                lb.start()
            elif ended.has(role, Kind.FROZEN):
                lb.is_running = True
                lb.loop.resume()
        self._reconnect(NOTICED_S)
        self.world.run_until(self.world.now_s)  # A new gale-lb builds its parts in its first turn.

    def cut_off(self, *group: str) -> None:
        """Cut a group of machines off from all others. Without any, repair the uplink."""
        self._note(f"{', '.join(group) or 'nobody'} is cut off")
        self.paths = Paths(self.paths.faults, group)
        self._reconnect(NOTICED_S)

    def cut_power(self, role: str) -> None:
        self.inject(Fault(Kind.POWER, role))

    def boot(self, role: str) -> None:
        self.repair(Fault(Kind.POWER, role))

    def end_process(self, lb: LoadBalancer, silently: bool) -> None:
        lb.is_running = False
        lb.loop.pause(math.inf)
        self.network.detach(lb.host, silently)
        self._reconnect(NOTICED_S if silently else 0)

    def _reconnect(self, noticed_s: float) -> None:
        pairs = permutations(self.lbs.values(), 2)
        blocked = [(a.ip, b.ip) for a, b in pairs if not self.paths.private_peers(a.role, b.role)]
        self.network.block(*blocked)
        self.network.unblock(*self._blocked)  # The network counts the blocks of each link.
        self._blocked = blocked
        if self.log:
            for lb in self.lbs.values():
                lb.consensus.reached = frozenset(other.address for other in self._private_peers(lb))
            self.outside.call_later(noticed_s, self.log.elect, self.rng.choice(self.members))

    def _private_peers(self, lb: LoadBalancer) -> list[LoadBalancer]:
        running = (other for other in self.lbs.values() if other.is_running and lb.is_running)
        return [other for other in running if other is lb or self.paths.private_peers(lb.role, other.role)]

    # Changes of the servers.

    def kill_server(self, server: str) -> None:
        self._note(f"{server} loses power")
        self.servers.off.add(server)

    def crash_web_server(self, server: str) -> None:
        self._note(f"the web server on {server} crashes")
        self.servers.crashed.add(server)

    def stop_agent(self, server: str) -> None:
        self._note(f"the agent on {server} says goodbye")
        self.servers.without_agent.add(server)
        for lb, info in self._agent_contacts(server):
            lb.loop.create_task(lb.heartbeats.goodbye(info))

    def revive_server(self, server: str) -> None:
        """Start whatever does not run on a server. Its database keeps its role."""
        self._note(f"{server} works again")
        for broken in (self.servers.off, self.servers.crashed, self.servers.without_agent):
            broken.discard(server)

    def set_primaries(self, *servers: str) -> None:
        """Let these databases claim to be the primary, and make the others replicas."""
        self._note(f"the primary is {' and '.join(servers)}")
        self.servers.primaries = set(servers)

    def move_host_name(self, server: str) -> None:
        self._note(f"the host name moves to {server}")
        self.servers.named = server

    # Operators' commands. They need a quorum, and also go to the single load balancer.

    def ban(self, server: str, seconds: int = 0) -> None:
        self.command(Ban(0, self.setup.node(server), 1_000 * seconds))

    def unban(self, server: str) -> None:
        self.command(Unban(0, self.setup.node(server)))

    def drain(self, server: str, on: bool = True) -> None:
        self.command(Drain(0, self.setup.node(server), on))

    def ban_client(self, client: str, seconds: int = 0) -> None:
        self.command(BanClients(0, (client,), True, 1_000 * seconds))

    def command(self, command: Command) -> None:
        self._note(f"an operator sends {command}")
        member = next(lb for lb in self.lbs.values() if lb.has_quorum())
        command = replace(command, time_ms=member.clock.wall_ms())
        tasks = [lb.loop.create_task(lb.consensus.propose(command)) for lb in (member, self.single) if lb]
        while not all(task.done() for task in tasks):
            self.wait(0.05)
        assert all(isinstance(task.result(), Applied) for task in tasks), [task.result() for task in tasks]

    # Agents and clients.

    def _agent_contacts(self, server: str) -> Iterator[tuple[LoadBalancer | SingleLoadBalancer, NodeInfo]]:
        info = NodeInfo(self.setup.node(server), server, reports_to=self.case.size, backup=server in self.setup.backups)
        for lb in self.lbs.values():
            if lb.is_running and self.paths.server(lb.role, server, from_source=False):
                yield lb, info
        if self.single:
            yield self.single, replace(info, reports_to=1)

    def _send_heartbeats(self, server: str) -> None:
        if server not in self.servers.off | self.servers.without_agent:
            reason = f"{PROBE_REASON_PREFIX}Connection refused" if server in self.servers.crashed else ""
            for lb, info in self._agent_contacts(server):
                lb.loop.call_soon(lb.heartbeats.check, info, not reason, reason)
        self.outside.call_later(TIMEOUT_S / 3, self._send_heartbeats, server)

    def _connect_client(self) -> None:
        if self.has_new_clients and (self.forwarder() if self.splices else self.usable_servers()):
            self.forwarder().public.handshakes += 1
        neighbours = [ROUTER] * self.has_new_clients + [LOCAL_CLIENT] * self.has_local_client
        for neighbour, lb in ((neighbour, self.forwarder(neighbour)) for neighbour in neighbours):
            if lb:
                is_answered = any(self.usable_servers(name, neighbour) for name in self.shared.by_name)
                lb.kernel.counted.verdicts.update(forwarded=1, returned=int(is_answered))
        self.outside.call_later(BUSY_S if self.case.busy else RARE_S, self._connect_client)

    def note_holder(self, lb: LoadBalancer) -> None:
        if not self.holders or self.holders[-1] != lb.role:
            self.holders.append(lb.role)
            self.moved_s = self.world.now_s

    def forwarder(self, neighbour: str = ROUTER) -> LoadBalancer | None:
        """Return the load balancer that would open the flow of a client now."""
        lb = self.neighbour_entries.get(neighbour)
        has_path = lb and (
            self.paths.clients(lb.role) if neighbour == ROUTER else self.paths.together(lb.role, neighbour)
        )
        return lb if has_path and lb.kernel.opens_flows else None

    def usable_servers(self, service: str = "web", neighbour: str = ROUTER) -> set[str]:
        """Return the servers from which a client would get an answer now."""
        lb = self.forwarder(neighbour)
        in_use = lb.servers_in_use(service) - self.servers.off if lb else ()
        return {s for s in in_use if self.paths.server(lb.role, s, True) and self.neighbour_entries.get(s) is lb}

    def problem_codes(self) -> set[str]:
        return {problem.code for verdict in self.verdicts().values() for problem in verdict.problems}

    def story(self) -> str:
        """Return the last lines of the trace, for the message of a failed assertion."""
        return "\n".join(line[:190] for line in self.trace.last)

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


@contextmanager
def busy_site(size: int, seed: int = 0, settle_s: float = 0) -> Iterator[Site]:
    """Run a site with listed servers, many clients and the real Raft."""
    with Site(Case(size, agents=False, busy=True, faults=()), real_raft=True, seed=seed).running() as site:
        if settle_s:
            site.wait(settle_s)
        yield site


def _raise_failures(loop: VirtualLoop) -> None:
    assert not loop.failures, loop.failures[0]
