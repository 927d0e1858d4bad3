"""The data plane of one load balancer: writes the committed state to the BPF maps, and keeps it forwarding.

`BpfDataplane` performs the writes of a plan (gale/core/plan.py) for one set of programs.
"""

import asyncio
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

import structlog

from gale.core.plan import ClearNode, ClearSlots, LoadList, SetBans, SetNode, SetSlots, Write, WrittenView
from gale.core.shared_config import FloatingAddress
from gale.core.unanswered import HandshakeCounts
from gale.dataplane.counters import counters, verdicts
from gale.dataplane.ejections import Ejections
from gale.dataplane.explain import egress_interface, explain, explain_unserved, explainers
from gale.dataplane.floating.announcement_socket import AnnouncementSocket
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.flows.admin import FlowAdmin
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pending_headers import PendingHeaders
from gale.dataplane.flows.pinned_connections import PinnedConnections, PinnedConnectionSweeper
from gale.dataplane.flows.retired_listeners import RetiredListeners
from gale.dataplane.flows.sharing import flow_sharing
from gale.dataplane.listeners import Directory, changed_services
from gale.dataplane.loads import ConnectionCounts
from gale.dataplane.local_addresses import LocalMacs
from gale.dataplane.next_hops.client_routes import ClientRoutes
from gale.dataplane.nodes import NodeEntries
from gale.dataplane.openings import HandshakeCounters
from gale.dataplane.programs.program import Program
from gale.dataplane.replacing.attachment_monitor import AttachmentMonitor, MonitorResult
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings, Listener, needs
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import jiffies
from gale.linux.netlink.attach import Attachment
from gale.linux.netlink.events import Event, EverythingChanged, LinkChanged
from gale.linux.netlink.interfaces import interface_index, local_addresses
from gale.types import Counters, Explanation, PacketQuery

log = structlog.get_logger()

PAUSE_S = 0.003  # between two slices of work, so that the event loop can do other things
IN_PLACE_MAX = 4_096  # listeners in one change; more would hold the event loop


class BpfDataplane:
    """Loads programs on construction, and forwards from `attach` on. Raises HostError or DataplaneError.

    The maps start empty. So perform the writes for the present view before `attach`. That method also starts to follow
    kernel events, in the event loop that it is called in.
    """

    def __init__(self, settings: DataplaneSettings) -> None:
        self._settings = settings
        self._started = HotRestart(settings)
        self._maps, self._program, self.secrets = self._started.maps, self._started.program, self._started.secrets
        self._public = interface_index(settings.public_interface)
        self._openings = HandshakeCounters(self._program.maps)
        self.nodes = NodeEntries(self._started, settings)
        self.marks, self.loads = Ejections(self._program.maps), ConnectionCounts(self._program)
        self.hairpin = self._started.hairpin
        self.awaits_nodes = self._started.awaits_nodes
        self.written = WrittenView()
        self.loaded_for = needs(settings.listeners)
        self._retired = RetiredListeners(self._maps, self._program.maps)
        private = interface_index(settings.private_interface)
        self._local = LocalMacs(self._program.maps, self._public, private, self._program.private_fd is not None)
        self._headers = PendingHeaders(self._program.maps)
        self._local.renew()
        self._explainers: Program | None = None
        self._explaining = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._next: asyncio.TimerHandle | None = None
        self._upkeep: AttachmentMonitor | None = None
        self.floating: AddressAnnouncer | None = None
        if settings.floating:
            self.floating = AddressAnnouncer(settings, self._program.maps, lambda: self._maps.directory)
        self._places = {address.name: place for place, address in enumerate(settings.floating)}
        self._outlet = AnnouncementSocket(settings.public_interface)
        self.attachment: Attachment | None = None
        self.is_replaced = False
        """New programs take over the listeners' numbers, which therefore stay as they are."""
        self._client_routes: ClientRoutes | None = None
        if "l4" in self._maps.directory.modes:
            self._client_routes = ClientRoutes(self._program.maps, self._public, lambda: self._maps.directory)
        self._pinned = PinnedConnections(self._program.maps["strays"], self._maps, self.nodes.birth)
        self._sweeper = PinnedConnectionSweeper(self._pinned, self._maps)
        self.sharing = flow_sharing(self._program, self._maps, self._pinned, settings)
        tables = FlowTables(self._program, self._maps, settings, lambda: self.written.view)
        self.flows = FlowAdmin(tables, self._pinned)
        self._has_successor = False

    def close(self) -> None:
        """The programs stay attached and go on forwarding."""
        if self.attachment is None:
            with suppress(DataplaneError, HostError):
                self._started.handover.end()
        if self._next:
            self._next.cancel()
        if self._loop:
            for descriptor in self.nodes.filenos():
                self._loop.remove_reader(descriptor)
            self._loop = None
        self._outlet.close()
        if not self._has_successor:
            self.flows.ender.close()
        for part in (self.floating, self.nodes, self._local, self._upkeep, self._client_routes):
            if part:
                part.close()

    def release(self) -> None:
        """Free programs and maps after `close`, once another data plane of this process has replaced this one."""
        self._started.release()
        self._explainers = None

    def attach(self) -> None:
        """Attach the programs, or replace those of an earlier gale-lb without a gap. Sets `attachment`."""
        self.put_on()
        self.follow()

    def put_on(self) -> None:
        """The part of `attach` that may run in any thread."""
        self.attachment = self._started.attach()
        self._upkeep = self._upkeep or AttachmentMonitor(self._started, self._settings)
        self._upkeep.seen = MonitorResult(attached=self.attachment.interfaces)

    def follow(self, replaced: "BpfDataplane | None" = None) -> None:
        """The rest of `attach`: follow kernel events in the running loop, if there is one.

        `replaced` is the data plane of this process that forwarded until now. This one goes on ending its flows.
        """
        self._pinned.attached_at = jiffies.now()
        self.nodes.tracker.set_native(self.attachment is not None and self.attachment.public_mode == "native")
        if replaced:
            self.flows.ender, replaced._has_successor = replaced.flows.ender, True
        self.flows.ender.start(self.flows.tables, {} if replaced else self._started.left_behind())
        if self.floating:
            self.floating.begin()
        try:
            self._loop = asyncio.get_running_loop()
        except RuntimeError:
            return  # without a loop `refresh_neighbours` does all the work
        for descriptor in self.nodes.filenos():
            self._loop.add_reader(descriptor, self._heard)
        self._turn()

    def missing_preparation(self, heard: Container[str]) -> str:
        """What to wait for before `attach`, while programs of an earlier start forward. Empty: nothing.

        `heard`: addresses of the nodes that have checked in.
        """
        if not self._started.replaces:
            return ""
        if self.nodes.unreachable:
            return f"{len(self.nodes.unreachable)} nodes cannot be reached"
        missing = [address for address, _ in self.nodes.addresses.values() if address not in heard]
        return f"{len(missing)} nodes have not checked in" if self._started.nodes_prepare and missing else ""

    @property
    def listeners(self) -> tuple[Listener, ...]:
        """The listeners that nodes must prepare for. Earlier ones count while their connections go on."""
        return self._settings.listeners + self._maps.directory.direct()

    @property
    def directory(self) -> Directory:
        return self._maps.directory

    @property
    def attachments(self) -> Mapping[str, str]:
        """Interface -> "native", "generic" or "tc", for the programs that are attached now."""
        return self._upkeep.seen.attached if self._upkeep else {}

    def look(self) -> tuple[str, ...]:
        """Check that the programs are attached, and repair it. Returns a line for each repair.

        Raises DataplaneError if something prevents clients from getting answers.
        """
        return self._upkeep.look() if self._upkeep else ()

    @property
    def looks(self) -> int:
        """How often the interfaces were checked. `look` only does so when something may have changed."""
        return self._upkeep.looks if self._upkeep else 0

    @property
    def interface_recreated(self) -> bool:
        """An interface was deleted and created again since these programs were loaded."""
        return self._upkeep is not None and self._upkeep.seen.interface_recreated

    def perform(self, write: Write) -> None:
        """Perform one write of a plan. Raises DataplaneError; then nothing has changed."""
        before = self._maps.node(write.number) if isinstance(write, SetNode | ClearNode) else None
        match write:
            case SetNode(number, address, address6, port):
                self.nodes.put(number, address, address6, port)
            case SetSlots(service, owners):
                self._maps.set_slots(service, owners)
            case LoadList(access, upto):
                self._maps.access.load(access, upto)
            case SetBans(number, shard):
                self._maps.access.set_bans(number, shard.bans.keys())
                self._later()
            case ClearSlots(service):
                self._maps.clear_slots(service)
            case ClearNode(number):
                self._maps.clear_node(number)
                self.nodes.tracker.clear(number)
        self.written.take(write)
        if isinstance(write, SetNode | ClearNode):
            self.flows.ender.node_changed(write.number, before)
        elif isinstance(write, SetSlots):
            self.flows.ender.slots_changed()

    def serve(self, settings: DataplaneSettings) -> bool:
        """Change services by writes to the maps. False if that takes new programs. Raises DataplaneError."""
        before, after, old = self._settings.by_service, settings.by_service, self._maps.directory
        changed = [name for name in {**after, **before} if before.get(name) != after.get(name)]
        coming = [each for name in changed for each in after.get(name, ())]
        count = max(len(coming), sum(len(before.get(name, ())) for name in changed))
        if count > IN_PLACE_MAX or needs(coming) - self.loaded_for or not settings.has_same_programs(self._settings):
            return False
        if changed:
            directory = changed_services(old, settings, changed, jiffies.now(), self._maps.learning)
            if directory.reclaimed or directory.awaits_nodes(old):
                return False
            self._started.serve(settings, directory)
            self.nodes.serve(settings)
            if self.floating:
                self.floating.follow_ranges(settings.ranged)
            self._later()
            awaited = (each.access.digest for each in self.written.view.services if each.access)
            self._maps.access.keep_only({*self._maps.directory.lists.values(), *awaited})
            self.flows.ender.listeners_changed(old)
        self._settings = settings
        return True

    def place_of(self, address: FloatingAddress) -> int | None:
        """The number of a floating address in these programs, if they have it."""
        place = self._places.get(address.name)
        return place if place is not None and address.same(self._settings.floating[place]) else None

    def find_holders(self) -> frozenset[int]:
        return self.floating.find_holders() if self.floating else frozenset()

    def serve_address(self, number: int, until_ms: int) -> None:
        """As gale.contracts.Dataplane. Raises DataplaneError."""
        if self.floating is None:
            raise DataplaneError(f"floating address {number}: the settings have none")
        self.floating.serve(number, until_ms)

    def verdicts(self) -> Mapping[str, int]:
        return verdicts(self._program.maps)

    async def counters(self) -> Counters:
        counted = await counters(self._program.maps, self._maps.directory.services, self.nodes.addresses)
        return replace(counted, moved=self._maps.moved_slots())

    def openings(self, service: str) -> Mapping[str, HandshakeCounts]:
        """What became of a service's new flows since the last call."""
        number = self._maps.directory.numbers.get(service)
        return {} if number is None else self._openings.take(number)

    async def explain(self, question: PacketQuery) -> Explanation:
        """Run the packet path on such a packet, without any effect on the maps. The first call takes seconds, because
        it loads programs. Raises DataplaneError if it cannot run."""
        version = 6 if ":" in question.source else 4
        own = any(question.source in addresses for addresses in local_addresses(version).values())
        if answer := explain_unserved(question, own, self._settings, self.nodes.tracker.leads_to(question.source)):
            return answer
        async with self._explaining:
            if self._explainers is None:
                self._explainers = await asyncio.to_thread(explainers, self._program)
        answer = explain(
            self._explainers, self._settings, question, self.nodes.own_mac() + bytes(6), self._maps.directory.services
        )
        ways = self.nodes.tracker.ways(answer.node) if answer.node is not None else ()
        return replace(answer, interface=egress_interface(answer, self._settings.public_interface, ways))

    def verify(self) -> tuple[str, ...]:
        """Compare the kernel's maps and programs with what they should be, and repair them. A line per difference."""
        if self.attachment:
            self.nodes.tidy()
        return self._started.verify()

    def refresh_neighbours(self) -> tuple[object, ...]:
        """Resolve the next hops of some nodes again, and make the kernel verify their MAC addresses. Returns what has
        changed since the last call."""
        self._take(self.nodes.tracker.listen(), now=True)
        self.nodes.read_mtu_reports()
        self.nodes.tracker.sweep()
        self._headers.repeat()
        self._work()
        return self.nodes.changes()

    # Called by the event loop

    def _heard(self) -> None:
        with suppress(DataplaneError):  # as in `_turn`
            self._take(self.nodes.tracker.listen())
        self.nodes.read_mtu_reports()
        self._turn()

    def _take(self, events: Iterable[Event], now: bool = False) -> None:
        """Update what depends on the public side. `now`: even without an event, as happens once a second."""
        links = any(isinstance(event, LinkChanged | EverythingChanged) for event in events)
        ways = self._client_routes
        concerned = sum(ways.heard(event) for event in events) if ways else 0
        with suppress(OSError):
            if now or links:
                self._local.renew()
            if self.floating and (changed := {event.index for event in events if isinstance(event, LinkChanged)}):
                self.floating.follow_links(changed)
            if now and self._loop and (self.floating or set(self._maps.directory.modes) != {"l4"}):
                self._outlet.keep_alive()
            if ways and (now or concerned):
                ways.renew(soon=not now)

    def _turn(self) -> None:
        self._next = None
        with suppress(DataplaneError):  # `refresh_neighbours` raises it again within a second, to its caller
            self._work()

    def _work(self) -> None:
        """Do a slice of the work. The event loop continues it."""
        left = self.nodes.tracker.work() | self._sweeper.work() | self._maps.access.work()
        self.flows.ender.poll()
        if self.attachment and not self.is_replaced:
            left |= self._retired.work()
        if left:
            self._later()

    def _later(self) -> None:
        if self._loop and not self._next:
            self._next = self._loop.call_later(PAUSE_S, self._turn)
