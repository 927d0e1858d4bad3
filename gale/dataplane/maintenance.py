"""Refreshes next hops and removes unused map entries in the background, for one set of BPF programs.

There are two kinds of work. The first follows the kernel: routes, neighbours and MAC addresses change without a commit,
so their copies in the maps are updated after each kernel event, and by polls. The second cleans up: it removes
access lists, pinned connections and listeners that nothing needs any more. Anything that may take long is a `Job`.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress

from gale.core.steps import Steps
from gale.dataplane.floating.announcement_socket import AnnouncementSocket
from gale.dataplane.floating.announcer import AddressAnnouncer
from gale.dataplane.floating.macvlans import Macvlans
from gale.dataplane.flows.cleanup import PinnedConnectionSweeper, RetiredListeners
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pending_cookies import PendingCookies
from gale.dataplane.flows.pending_headers import PendingHeaders
from gale.dataplane.flows.pinned_connections import PinnedConnections
from gale.dataplane.flows.stalled_connects import StalledConnects
from gale.dataplane.hairpin.hairpin import Hairpin
from gale.dataplane.listening.local_addresses import LocalMacs
from gale.dataplane.listening.own_ports import MachinePorts
from gale.dataplane.next_hops.client_routes import ClientRoutes
from gale.dataplane.next_hops.public_links import PublicLinks
from gale.dataplane.nodes import NodeEntries
from gale.dataplane.programs.program import follow_clock
from gale.errors import DataplaneError
from gale.linux.netlink.events import Event, EverythingChanged, LinkChanged
from gale.linux.netlink.interfaces import interface_index
from gale.runtime.runner import Job

NEXT_HOPS_SLICE_S = 0.005
SWEEP_INTERVAL_S = 60.0
"""The sweeps over pinned connections and retired listeners pause for this long between two runs."""


class Maintenance:
    """A Maintenance owns the background work of one data plane.

    Until `start`, work is only done inside `poll`. Afterwards the event loop also delivers kernel events and continues
    unfinished jobs.
    """

    def __init__(
        self,
        tables: FlowTables,
        nodes: NodeEntries,
        pinned: PinnedConnections,
        announcer: AddressAnnouncer | None,
        hairpin: Hairpin,
        is_being_replaced: Callable[[], bool],
    ) -> None:
        program, maps, settings = tables.program, tables.maps, tables.settings
        public = interface_index(settings.public_interface)
        private = interface_index(settings.private_interface)
        self._program = program
        self._maps = maps
        self._nodes = nodes
        self._announcer = announcer
        self._hairpin = hairpin
        self._floating = [address for entry in settings.floating for address in (*entry.public, *entry.source)]
        self._macvlans = Macvlans()
        if announcer:
            announcer.on_announcement = self._macvlans.announce
        self._local_macs = LocalMacs(program.maps, public, private, program.private_fd is not None)
        self._local_macs.renew()
        self._machine_ports = MachinePorts(program.maps)
        self._machine_ports.renew()
        self._public_socket = AnnouncementSocket(settings.public_interface)
        self._copies_routes = tables.has_l4
        self._client_routes = ClientRoutes(program.maps, public, lambda: maps.directory)
        self.public_links = PublicLinks(public, self._client_routes.gateways)
        self._headers = PendingHeaders(program.maps)
        self._stalled_connects = StalledConnects(tables)
        self._cookies = PendingCookies(tables)
        self._sweeper = PinnedConnectionSweeper(pinned, maps)
        self.retired = RetiredListeners(maps, program.maps)
        self._is_being_replaced = is_being_replaced
        self._is_attached = False
        self._loop: asyncio.AbstractEventLoop | None = None

        self._next_hops_job = Job(nodes.tracker.resolve_stale, slice_s=NEXT_HOPS_SLICE_S)
        self._access_job = Job(maps.access.clean_up)
        # The two sweeps are in no hurry, so they take a single step in each turn of the loop.
        self._pinned_job = Job(self._sweeper.sweep, slice_s=0)
        pinned.request_sweep = self._pinned_job.request
        self._retired_job = Job(self._sweep_retired, slice_s=0)
        self._jobs = (self._next_hops_job, self._pinned_job, self._access_job, self._retired_job)

    def start(self) -> None:
        """Follow kernel events and run jobs in the running event loop, if there is one. The programs are attached."""
        self._is_attached = True
        with suppress(OSError):  # The first announcements come before the first `poll`.
            self._macvlans.follow(self._hairpin.local, self._floating)
        try:
            self._loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        for descriptor in self._nodes.filenos():
            self._loop.add_reader(descriptor, self._on_readable)
        for job in self._jobs:
            job.start()
        with suppress(DataplaneError):  # The next `poll` tries again, and raises the error to its caller.
            self._advance_jobs()

    def close(self) -> None:
        for job in self._jobs:
            job.stop()
        if self._loop:
            for descriptor in self._nodes.filenos():
                self._loop.remove_reader(descriptor)
            self._loop = None
        self._stalled_connects.close()
        self._cookies.close()
        self._public_socket.close()
        self._local_macs.close()
        self._macvlans.close()
        self._client_routes.close()

    def poll(self) -> None:
        """Catch up with the kernel, and run one slice of each job that is due. Call this once a second.

        It raises DataplaneError if a map cannot be written or the kernel does not answer.
        """
        follow_clock(self._program)
        self._apply_events(self._nodes.tracker.read_events(), is_periodic=True)
        self._nodes.read_mtu_reports()
        self._nodes.tracker.sweep()
        self._machine_ports.renew()
        self._headers.repeat()
        self._stalled_connects.prompt()
        self._cookies.prompt()
        self._advance_jobs()

    def _advance_jobs(self) -> None:
        self._next_hops_job.request()
        self._access_job.request()
        if self._is_attached and self._sweeper.has_work:  # Connections are pinned only once these programs forward.
            self._pinned_job.repeat(SWEEP_INTERVAL_S)
        if self._is_attached and not self._is_being_replaced():
            self._retired_job.repeat(SWEEP_INTERVAL_S)
        for job in self._jobs:
            job.advance()

    def abandon_retired_sweep(self) -> None:
        """Make sure that a sweep in progress does not free numbers that are about to be reused."""
        self._retired_job.stop()
        self._retired_job.start()

    def _sweep_retired(self) -> Steps[None]:
        """Free the numbers of retired listeners, except while new programs are taking over those numbers."""
        if self._is_being_replaced():
            return
        for _ in self.retired.sweep():
            yield
            if self._is_being_replaced():
                return

    def _on_readable(self) -> None:
        """Handle kernel events and ICMP messages. After an error, the next `poll` tries again and raises it."""
        with suppress(DataplaneError):
            self._apply_events(self._nodes.tracker.read_events(), is_periodic=False)
        self._nodes.read_mtu_reports()
        self._next_hops_job.request()
        with suppress(DataplaneError):
            self._next_hops_job.advance()

    def _apply_events(self, events: Collection[Event], is_periodic: bool) -> None:
        """Update everything on the public side that these events concern. A periodic call updates all of it."""
        links_changed = any(isinstance(event, LinkChanged | EverythingChanged) for event in events)
        changed_indexes = {event.index for event in events if isinstance(event, LinkChanged)}
        routes_changed = False
        for event in events:
            routes_changed |= self._client_routes.on_event(event)
        if links_changed:
            self.public_links.forget()
        with suppress(OSError):
            if is_periodic or links_changed:
                self._local_macs.renew()
                self._macvlans.follow(self._hairpin.local, self._floating)
            if self._announcer and changed_indexes:
                self._announcer.on_links_changed(changed_indexes)
            # In mode l4 replies leave by the public interface, so switches remember its MAC address anyway.
            may_be_silent = self._announcer or self._maps.directory.modes != {"l4"}
            if is_periodic and self._loop and may_be_silent:
                self._public_socket.keep_alive()
            if self._copies_routes and (is_periodic or routes_changed):
                self._client_routes.renew(soon=not is_periodic)
