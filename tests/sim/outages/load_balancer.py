"""Runs the real controller, health checks and floating addresses of one load balancer, on a model of its machine."""

import asyncio
import errno
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

import gale
from gale.codec.log import LogCodec
from gale.codec.verdicts import decode_verdicts, encode_verdicts
from gale.config.health import LocalProbe
from gale.core.cluster.handshake import Hello
from gale.core.config.check import Check
from gale.core.dns.tracking import Reply
from gale.core.floating.announcements import SEARCH_MS
from gale.core.floating.evidence.traffic import Sent
from gale.core.forwarding.plan import Write
from gale.core.forwarding.view import View
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.commands import Announce
from gale.lb.changes.hostnames import HostnameLookups
from gale.lb.checks.prober import Prober
from gale.lb.floating.leader_placement import LeaderPlacement
from gale.lb.floating.local_check import LocalCheck
from gale.lb.floating.partner_watch import PartnerWatch
from gale.lb.floating.public_link import PublicLink
from gale.lb.floating.reach_monitor import ReachMonitor
from gale.net.probe import Result
from gale.raft.consensus import RaftConsensus
from gale.runtime.log import Refusals
from gale.types import ConsensusStatus, Counters
from tests.sim.disk import Drive, SimDisk
from tests.sim.machine import SimClock
from tests.sim.outages.faults import FIRST_SERVER, LOCAL_CLIENT, ROUTER, Kind
from tests.sim.outages.ideal_log import IdealReplica
from tests.sim.outages.servers import ROUND_TRIP_S
from tests.support.control_loop import ControlLoop
from tests.support.fakes import MemoryDataplane

if TYPE_CHECKING:
    from tests.sim.outages.site import Site

ADDRESS, SOURCE = "203.0.113.50", "10.0.0.50"
GRACE_S = 2.0  # This is LEASE_GRACE in bpf/failover/floating.c.
LOCAL_CHECK = LocalProbe(Check(tcp=443))


class Kernel(MemoryDataplane):
    """A Kernel answers for the floating address as the packet path does, even after gale-lb has stopped."""

    def __init__(self, lb: "LoadBalancer") -> None:
        super().__init__()
        self._lb = lb
        self.until_s = self.announced_s = -math.inf
        self.known_holder: LoadBalancer | None = None
        self.counted = Counters(verdicts=Counter())
        self._searched_s, self._is_cut_off = -math.inf, False
        self._previous_view = View()

    @property
    def forwarding_view(self) -> View:
        """Return the view that packets meet. A new gale-lb fills its own maps, and then replaces the old programs."""
        return self.view if self.attachments else self._previous_view

    def load_programs(self) -> None:
        self._previous_view, self.view, self.attachments = self.forwarding_view, View(), {}

    def attach(self) -> None:
        super().attach()
        self.until_s = -math.inf  # New programs do not inherit the lease.
        self._lb.site.kernel_changed()

    def perform(self, write: Write) -> None:
        super().perform(write)
        self._lb.site.kernel_changed()

    @property
    def answers(self) -> bool:
        return self._lb.site.world.now_s < self.until_s

    @property
    def opens_flows(self) -> bool:
        return self.answers or (not self.known_holder and self._lb.site.world.now_s < self.until_s + GRACE_S)

    @property
    def is_quiet(self) -> bool:
        """Return whether it sends nothing that would draw neighbours to the address, as the scheduler decides it."""
        return self._is_cut_off and self._lb.site.world.now_s - self._searched_s <= SEARCH_MS / 1_000

    def serve_address(self, number: int, until_ms: int) -> None:
        answered = self.answers
        self.until_s = self._lb.clock.true_s(until_ms) if until_ms else -math.inf
        if self.answers and not answered:
            self.announce()

    def announce(self) -> None:
        lb, site = self._lb, self._lb.site
        self.known_holder, self.announced_s = None, site.world.now_s
        site.note_holder(lb)
        if site.paths.clients(lb.role):
            site.neighbour_entries[ROUTER] = lb
        if site.paths.together(lb.role, LOCAL_CLIENT):
            site.neighbour_entries[LOCAL_CLIENT] = lb
        site.neighbour_entries |= {s: lb for s in site.servers.addresses if site.paths.server(lb.role, s, True)}
        for peer in lb.public_peers() if site.paths.may_use_address(lb.role) else ():
            peer.kernel.known_holder = lb
        site.kernel_changed()

    def find_holders(self, is_cut_off: bool = False) -> set[int]:
        paths = self._lb.site.paths
        self._searched_s, self._is_cut_off = self._lb.site.world.now_s, is_cut_off
        return {0 for peer in self._lb.public_peers() if peer.kernel.answers and paths.may_use_address(peer.role)}


class VerdictsInMemory:
    """VerdictsInMemory stands in for the VerdictFile, whose threads cannot run in virtual time."""

    content = b""

    def read(self, committed):
        return decode_verdicts(self.content, committed) if self.content else None

    async def write(self, report, base) -> None:
        self.content = encode_verdicts(report, base) if report else b""


class PublicSide:
    """PublicSide stands in for the PublicNetwork and the BeaconSocket."""

    def __init__(self, lb: "LoadBalancer") -> None:
        self._lb = lb
        self._beacons: list[bytes] = []
        self.handshakes = 0
        self.sent: list[Sent] = []
        self._is_sampling = False

    def routers(self) -> Sequence[str]:
        return [ROUTER] if self._lb.site.has_route else []

    def links(self, floating: object) -> tuple[tuple, dict]:
        return (), {}

    def is_down(self) -> bool:
        return False  # The simulated links fall silent, but stay up.

    def askers(self) -> Sequence[str]:
        site = self._lb.site
        neighbours = ROUTER, *(site.servers.addresses if site.setup.one_network else ())
        asked = [neighbour for neighbour in neighbours if site.neighbour_entries.get(neighbour) is self._lb]
        return asked + [LOCAL_CLIENT] * (site.has_local_client and site.paths.together(self._lb.role, LOCAL_CLIENT))

    def load_balancers(self) -> Sequence[str]:
        return []

    def served_clients(self) -> Mapping[tuple[str, int], int]:
        return {(ADDRESS, 4): self.handshakes}

    def sample(self, interface: str, sources: Sequence[str]) -> list[Sent]:
        sample, self.sent = self.sent if self._is_sampling else [], []
        self._is_sampling = ADDRESS in sources
        return sample

    async def probe(self, neighbour: str, source: str, by_ping: bool, timeout_s: float) -> bool | None:
        lb, site, paths = self._lb, self._lb.site, self._lb.site.paths
        if paths.has(lb.role, Kind.LOCAL_ERROR) or (source and (lb.kernel.is_quiet or not lb.kernel.answers)):
            return None
        works = paths.router(lb.role) and (not by_ping or (site.answers_pings and site.admits_ping(source or lb.ip)))
        if neighbour != ROUTER:
            works = neighbour not in site.servers.off and paths.server(lb.role, neighbour, False)
        if source:
            works = works and paths.may_use_address(lb.role) and not paths.has(lb.role, Kind.ROUTER_IGNORES)
            works = works and (not by_ping or site.neighbour_entries.get(ROUTER) is lb)
            if works and not by_ping:  # A neighbour learns from the sender of an ARP request.
                site.neighbour_entries[neighbour] = lb
                site.kernel_changed()
        await asyncio.sleep(ROUND_TRIP_S if works else timeout_s)
        return None if source and not lb.kernel.answers else works

    def broadcast(self, interface: str, beacon: bytes) -> None:
        for peer in self._lb.public_peers():
            peer.public._beacons.append(beacon)

    def received(self) -> list[bytes]:
        beacons, self._beacons = self._beacons, []
        return beacons

    def close(self) -> None:
        pass


class LoadBalancer:
    """A LoadBalancer is one machine of a site."""

    def __init__(self, site: "Site", role: str, address: str) -> None:
        self.site, self.role, self.address = site, role, address
        self.ip = address.partition(":")[0]
        self.clock = SimClock(site.world)
        self.drive = Drive(site.rng)
        self.verdicts = VerdictsInMemory()
        self.boot()

    def boot(self) -> None:
        """Switch the machine on. Its disk has only what was safe from a power cut."""
        self.clock.on_s = self.site.world.now_s - self.site.rng.uniform(100, 101)
        if self.drive.names:
            self.drive.cut_power()
        self.kernel = Kernel(self)
        self.start()

    def start(self) -> None:
        """Start a new gale-lb. The loop of the previous one stays paused."""
        site = self.site
        self.loop = self.clock.loop = site.world.make_loop(self.role)
        self.loop.lb = self
        self.kernel.load_programs()
        self.public = PublicSide(self)
        self.is_running = True
        self.host = site.network.attach(self.address, self.loop)
        self.host.listed = site.members
        self._task = self.loop.create_task(self._run())

    def public_peers(self) -> list["LoadBalancer"]:
        others = (other for other in self.site.lbs.values() if other is not self)
        return [other for other in others if self.site.paths.public_peers(self.role, other.role)]

    def status(self) -> ConsensusStatus:
        return self.loop.ask(self.consensus.status)

    def has_quorum(self) -> bool:
        return self.is_running and self.status().quorum

    def servers_in_use(self, service: str = "web") -> set[str]:
        view = self.kernel.forwarding_view
        return {view.nodes[number].address for number in view.owners(service)}

    async def probe_server(self, target: CheckTarget, timeout_s: float) -> Result:
        """Answer a probe in place of the machine's sockets."""
        paths, from_source = self.site.paths, target.source in (SOURCE, ADDRESS)
        if paths.has(self.role, Kind.LOCAL_ERROR):
            return Result("Too many open files", error_number=errno.EMFILE)
        if from_source and paths.has(self.role, Kind.NO_LOOPBACK):
            return Result("Cannot assign requested address", error_number=errno.EADDRNOTAVAIL)
        gets_reply = not from_source or (
            self.kernel.answers and self.site.neighbour_entries.get(target.address) is self
        )
        hosts = [self.role, *(lb.role for lb in self.site.lbs.values() if lb.ip == target.address)]
        has_path = all(paths.server(role, target.address, from_source) for role in hosts)
        is_reached = target.address == self.ip or (gets_reply and has_path)
        return await self.site.servers.answer(target, timeout_s, is_reached)

    async def _look_up(self, name: str, versions: Collection[int]) -> Reply:
        """Ask the name server, which is on the servers' network."""
        return await self.site.servers.look_up(name, versions, self.site.paths.server(self.role, FIRST_SERVER, False))

    def probe_program(self) -> Result:
        if self.site.paths.has(self.role, Kind.LOCAL_ERROR):
            return Result("Too many open files", error_number=errno.EMFILE)
        return Result("" if self.site.paths.has_program(self.role) else "Connection refused")

    async def _run(self) -> None:
        site = self.site
        if site.log:
            self.consensus = IdealReplica(site.log, self)
        else:
            hello, disk = Hello(self.address, site.members, site.shared, False), SimDisk(self.drive, "/state")
            self.consensus = RaftConsensus(hello, disk, LogCodec(), self.host, self.clock, Refusals("refused"), False)
        me = Announce(0, self.address, f"{self.ip}:5555", gale.__version__, site.shared, False, False, site.members)
        controller = ControlLoop(me, self.consensus, self.kernel, self.clock, True, self.verdicts, lambda: self.public)
        self.controller, self.heartbeats = controller, controller.heartbeats
        lb, scheduler, health, exchange = controller.local, controller.scheduler, controller.health, controller.exchange
        link = PublicLink(lb, self.public)
        floating = controller.floating_addresses(partner_watch=PartnerWatch(lb, exchange, link.probe_last_neighbour))

        def sources() -> OwnSources:
            return OwnSources(self.ip, "", floating.leases().keys())

        probe = Prober(lb, health, sources).probe
        checks = controller.node_checks(sources, probe)
        parts = lb, scheduler, health, controller.programmed, controller.conditions
        monitor = ReachMonitor(*parts, floating, link, exchange, lambda: "eth0", probe)
        local_check = LocalCheck(lb, floating, monitor, lambda: LOCAL_CHECK)
        controller.features += [controller.configurator(), floating, checks, local_check, monitor]
        if not site.log:
            controller.features.append(LeaderPlacement(lb))
        if site.shared.hostnames:
            controller.features.append(HostnameLookups(lb, scheduler, health, self._look_up))
        await self.consensus.start(scheduler.wake, scheduler.hurry, floating.extend_leases, monitor.update_peers)
        await asyncio.gather(controller.run(), checks.run())

    async def stop(self) -> None:
        """Stop as gale-lb does at SIGTERM."""
        await self.controller.leave()
        await self.consensus.stop()
        self.site.outside.call_soon(self.site.end_process, self, False)
