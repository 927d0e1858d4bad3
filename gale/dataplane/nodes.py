"""Writes each node's entry together with its next hops, and writes it again whenever those change.

The packet path asks the kernel for nothing, so a node's entry must hold everything that is needed to send a frame to
it: the interface, the MAC addresses, the VLAN and the MTU. next_hops/ finds these out, and this module translates them
for the maps.
"""

from collections.abc import Mapping

from gale.core.conditions import Condition, Severity
from gale.core.config.tunnel_sources import sources_in
from gale.core.machine.interface_checks import REDIRECTED
from gale.dataplane.encoding.links import LINKS, MACS, NO_HOP, NO_LINK, VIA_TC, Hop, LinkSlots
from gale.dataplane.next_hops.egress import EgressTargets
from gale.dataplane.next_hops.path_mtu import PathMtuListener, required_mtus
from gale.dataplane.next_hops.resolver import NextHop, Resolver, describe_next_hop
from gale.dataplane.next_hops.tracker import NextHopTracker
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.netlink.attach import PASS_PROGRAM
from gale.linux.netlink.cards import outgoing_card
from gale.linux.netlink.interfaces import EgressInterface
from gale.runtime.conditions import ConditionTracker
from gale.types import NextHopStatus

NEIGHBOUR_TABLE_FULL = Condition(
    "neighbour table",
    "the kernel has no room for more neighbours: raise net.ipv4.neigh.default.gc_thresh3 above the number of nodes, and"
    " likewise for IPv6",
    severity=Severity.NOTICE,
)
MTU_TOO_SMALL = Condition("path MTU", severity=Severity.NOTICE)
TOO_MANY_INTERFACES = Condition("interfaces to nodes", severity=Severity.NOTICE)

CHANGES_MAX = 20
_MTU_MAX = 0xFFFF
_TUNNEL_HEADER = 40  # The outer header of an l3 tunnel has at most this many bytes.


class NodeEntries:
    """NodeEntries keeps the nodes in one set of maps in line with the kernel's routes and neighbours."""

    def __init__(self, takeover: HotRestart, settings: DataplaneSettings) -> None:
        self._takeover = takeover
        self._maps = takeover.maps
        self._program = takeover.program
        self._settings = settings
        self._public = takeover.indexes[0]
        self._required_mtus = required_mtus(settings.listeners)
        self.targets = EgressTargets(
            self._public,
            takeover.pins,
            self._program.fds[PASS_PROGRAM],
            self._reread_link,
            takeover.hook.why_handover,
            self._may_reset,
        )
        self.targets.native = takeover.hook.expects_native
        self.targets.without_program = takeover.replies.without_program  # Both attach the same program.
        own = tuple(filter(None, (settings.source_address, settings.source_address6)))
        self.tracker = NextHopTracker(
            self._write_node, resolver=Resolver(self.targets, settings.private_interface, own)
        )
        self._link_slots = LinkSlots(
            self._public, self._maps.set_link, lambda index: self.tracker.link(index) is not None
        )
        self.addresses: dict[int, tuple[str, str]] = {}
        self._ports: dict[int, int] = {}
        self._conditions = ConditionTracker()
        self._tunnels = "l3" in self._maps.directory.modes | settings.features
        self.accept_prefix = frozenset[str]()  # The nodes at these addresses accept `tunnel_sources`.
        own += sources_in(settings.tunnel_sources, 4) + sources_in(settings.tunnel_sources, 6)
        self._errors = PathMtuListener(own if self._tunnels else (), self._is_tunnelled)
        self.why_replies_through_tc = ""
        self.choose_reply_path()

    def close(self) -> None:
        self.tracker.close()
        self._errors.close()

    def filenos(self) -> tuple[int, ...]:
        """Return the descriptors that become readable when a kernel event or an ICMP message arrives."""
        return self.tracker.monitor.fileno(), *self._errors.filenos()

    def use_settings(self, settings: DataplaneSettings) -> None:
        self._settings = settings
        self._required_mtus = required_mtus(settings.listeners)

    def put(self, number: int, address: str, address6: str, port: int) -> None:
        """Add or change a node. If it raises DataplaneError, nothing has changed."""
        before = self._ports.get(number, 0)
        self._ports[number] = port
        try:
            self.tracker.put(number, "" if address == address6 else address, address6)
        except DataplaneError:
            self._ports[number] = before
            raise
        self.addresses[number] = address, address6

    def spread_tunnels(self, addresses: frozenset[str]) -> None:
        """Take the tunnels' sources from the prefixes for the nodes at these addresses. Raises DataplaneError."""
        before, self.accept_prefix = self.accept_prefix, addresses
        try:
            for address in () if addresses is before else addresses ^ before:
                self.tracker.write_again(address)
        except DataplaneError:
            self.accept_prefix = before  # The next call writes them again.
            raise

    def tunnel_sources(self, number: int, version: int) -> tuple[str, ...]:
        """Return the sources of the tunnels of an IP version to a node, or nothing if it uses no prefix."""
        uses_prefix = number in self.addresses and self._uses_prefix(self.addresses[number][0], *self.next_hops(number))
        return sources_in(self._settings.tunnel_sources, version) if uses_prefix else ()

    def _uses_prefix(self, address: str, *next_hops: NextHop) -> bool:
        """Return whether a node gets tunnels from the prefixes. WireGuard, which has no MACs, would drop those."""
        return address in self.accept_prefix and all(next_hop.mac != b"" for next_hop in next_hops)

    def set_native(self, native: bool) -> None:
        """Choose the path of all frames again. `native` says whether XDP runs in the public interface's driver."""
        self.tracker.set_native(native)
        self.choose_reply_path()

    def fall_back(self, refusing: Mapping[str, str]) -> None:
        """Send through TC to these interfaces, each for its reason, and no longer to any others."""
        if refusing != self.targets.refusing:
            self.targets.refusing = self._takeover.replies.refusing = refusing
            self._takeover.replies.update()
            self.set_native(self.targets.native)

    def choose_reply_path(self) -> None:
        """Make gale's own replies to clients leave through TC while XDP_TX does not work on the public interface."""
        public = self.tracker.link(self._public)
        reason = self.targets.obstacle(public) if public else ""
        if reason:
            self._takeover.filters.require_handover()
        self._maps.send_replies_through_tc(bool(reason))
        self.why_replies_through_tc = reason

    def detach_unused(self) -> None:
        """Detach gale's programs from the interfaces that no longer lead to any node."""
        redirected = [name for name, handover in self.tracker.interfaces().items() if not handover]
        self.targets.detach_unused([*redirected, self._takeover.replies.card])
        self._takeover.filters.keep_answers(self.tracker.other_interfaces())

    @property
    def node_interfaces(self) -> Mapping[str, str]:
        """Return each interface that leads to nodes, with a text that says whether packets get there by XDP or through
        TC.
        """
        handovers = sorted(self.tracker.interfaces().items())
        return {name: f"through TC: {reason}" if reason else REDIRECTED for name, reason in handovers}

    def next_hops(self, number: int) -> tuple[NextHop, ...]:
        """Return a node's next hops for IPv4 and for IPv6, as far as it has such addresses."""
        return self.tracker.next_hops(number)

    def reached(self, number: int) -> tuple[NextHopStatus, ...]:
        """Describe for operators how each address of a node is reached. The result is empty for an unknown node."""
        next_hops = zip(self.tracker.addresses(number), self.tracker.next_hops(number), strict=True)
        return tuple(describe_next_hop(address, next_hop) for address, next_hop in next_hops)

    @property
    def unreachable(self) -> tuple[int, ...]:
        """Return the numbers of the nodes that have an address that cannot be reached."""
        return tuple(self.tracker.unreachable)

    @property
    def no_route_reason(self) -> str:
        return self.tracker.no_route_reason

    def changes(self) -> tuple[object, ...]:
        """Return the changes of next hops since the last call. Those after the first CHANGES_MAX are only counted."""
        if self.tracker.neighbours_full:
            self._conditions.report(NEIGHBOUR_TABLE_FULL)
        else:
            self._conditions.clear(NEIGHBOUR_TABLE_FULL)
        changes = self.tracker.changes()
        rest = len(changes) - CHANGES_MAX
        return (*changes[:CHANGES_MAX], f"and {rest} more") if rest > 0 else changes

    def read_mtu_reports(self) -> None:
        """Lower the path MTUs that routers have reported by ICMP since the last call."""
        for address, mtu in self._errors.read():
            self.tracker.lower_mtu(address, mtu)

    def _is_tunnelled(self, address: str) -> bool:
        return any(entry.mode == "l3" and entry.address == address for entry in self._maps.directory.entries.values())

    def _may_reset(self, name: str) -> bool:
        """Allow a reset before the first programs forward, but not of the private card, which already carries Raft."""
        private = outgoing_card(self._settings.private_interface) if self._takeover.hook.is_first_start else None
        return private is not None and private.name != name

    def _reread_link(self, index: int) -> EgressInterface | None:
        """Read an interface from the kernel again, after a program was attached to it."""
        return self.tracker.reread_link(index)

    def _write_node(self, number: int, address: str, address6: str, next_hop: NextHop, next_hop6: NextHop) -> None:
        """Write a node's entry for the tracker, and warn if a path to the node is too small for IPv6."""
        hops = self._hop(next_hop), self._hop(next_hop6)
        uses_prefix = self._uses_prefix(address or address6, next_hop, next_hop6)
        self._maps.set_node(number, address or address6, address6, *hops, self._ports[number], uses_prefix)
        for node_address, hop, needed in zip(
            (address, address6), (next_hop, next_hop6), self._required_mtus, strict=True
        ):
            message = ""
            if hop.is_reachable and hop.mtu < needed:
                message = (
                    f"node {number}, {node_address}: the path MTU is {hop.mtu} bytes, but IPv6 packets may need"
                    f" {needed}: larger ones are dropped (too_narrow)"
                )
            self._conditions.report(MTU_TOO_SMALL.because(message, subject=node_address))

    def _hop(self, next_hop: NextHop) -> Hop:
        """Translate a next hop for the maps, and attach the TC filters that it needs."""
        if next_hop.can_receive_replies(self._settings):
            self._takeover.filters.expect_answers(next_hop.other_interface)
        if not next_hop.is_reachable or next_hop.mac is None:
            return NO_HOP
        if next_hop.handover:
            self._takeover.filters.require_handover()
            macs = next_hop.mac + next_hop.interface_mac if next_hop.mac else bytes(MACS)
            on_link = next_hop.on_link and bool(next_hop.mac)
            return Hop(macs, VIA_TC, 0, min(next_hop.mtu, _MTU_MAX), on_link, next_hop.out)
        link = self._link_slots.slot_of(next_hop.out)
        if link == NO_LINK:
            message = (
                f"{next_hop.interface}: nodes behind it cannot be reached, because gale can send through at most"
                f" {LINKS - 1} interfaces"
            )
            self._conditions.report(TOO_MANY_INTERFACES.because(message, subject=next_hop.interface))
            return NO_HOP
        self._conditions.clear(TOO_MANY_INTERFACES, next_hop.interface)
        fragmenting_interface = 0
        if self._may_need_fragments(next_hop):
            self._takeover.filters.require_handover()
            fragmenting_interface = next_hop.out
        macs = next_hop.mac + next_hop.interface_mac
        return Hop(macs, link, next_hop.vlan, min(next_hop.mtu, _MTU_MAX), next_hop.on_link, fragmenting_interface)

    def _may_need_fragments(self, next_hop: NextHop) -> bool:
        """Tell whether packets can exceed the MTU towards a node. TC then fragments them (ip_fragmentation.c)."""
        public = self.tracker.link(self._public)
        needed = _TUNNEL_HEADER if self._tunnels else 0
        return public is not None and next_hop.mtu < public.mtu + needed

    def generation(self, number: int) -> int | None:
        """Return the generation of the node that has this number in the kernel's map, or None if there is none."""
        entry = self._program.maps["nodes"][number]
        return int(entry.birth) if entry.address else None

    def own_mac(self) -> bytes:
        """Return the MAC address of the public interface, or zeroes if it has none."""
        link = self.tracker.link(self._public)
        return link.mac if link and link.mac else bytes(6)
