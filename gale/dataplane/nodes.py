"""Writes the entry of each node with its next hop (next_hops/), and keeps that current."""

from collections.abc import Mapping

import structlog

from gale.core.interface_checks import REDIRECTED
from gale.dataplane.links import LINKS, MACS, NO_HOP, NO_LINK, VIA_TC, Hop, LinkSlots
from gale.dataplane.next_hops.egress import EgressTargets
from gale.dataplane.next_hops.path_mtu import PathMtuListener, required_mtus
from gale.dataplane.next_hops.resolver import NextHop, Resolver, describe_next_hop
from gale.dataplane.next_hops.tracker import NextHopTracker
from gale.dataplane.replacing.takeover import HotRestart
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.netlink.interfaces import EgressInterface
from gale.types import Reached

log = structlog.get_logger()

CHANGES_MAX = 20
_MTU_MAX = 0xFFFF
_TUNNEL_HEADER = 40  # bytes, at most


class NodeEntries:
    def __init__(self, started: HotRestart, settings: DataplaneSettings) -> None:
        self._started, self._maps, self._program = started, started.maps, started.program
        self._settings = settings
        self._public, self._required_mtus = started.indexes[0], required_mtus(settings.listeners)
        self._targets = EgressTargets(self._public, self._started.pins, self._reread_link)
        self._targets.native = self._started.native
        own = tuple(filter(None, (settings.source_address, settings.source_address6)))
        self.tracker = NextHopTracker(
            self._write_node, resolver=Resolver(self._targets, settings.private_interface, own)
        )
        self._link_slots = LinkSlots(
            self._public, self._maps.set_link, lambda index: self.tracker.link(index) is not None
        )
        self.addresses: dict[int, tuple[str, str]] = {}
        self._ports: dict[int, int] = {}
        self._warned: set[str] = set()
        self._tunnels = "l3" in self._maps.directory.modes
        self._errors = PathMtuListener(own if self._tunnels else (), self._is_tunnelled)

    def close(self) -> None:
        self.tracker.close()
        self._errors.close()

    def filenos(self) -> tuple[int, ...]:
        return self.tracker.monitor.fileno(), *self._errors.filenos()

    def use_settings(self, settings: DataplaneSettings) -> None:
        self._settings, self._required_mtus = settings, required_mtus(settings.listeners)

    def put(self, number: int, address: str, address6: str, port: int) -> None:
        before, self._ports[number] = self._ports.get(number, 0), port
        try:
            self.tracker.put(number, address, address6)
        except DataplaneError:
            self._ports[number] = before
            raise
        self.addresses[number] = address, address6

    def detach_unused(self) -> None:
        """Take gale's programs off interfaces that lead to no node any more."""
        self._targets.detach_unused([name for name, handover in self.tracker.interfaces().items() if not handover])
        self._started.filters.keep_answers(self.tracker.other_interfaces())

    @property
    def node_interfaces(self) -> Mapping[str, str]:
        """Interface that nodes are reached by -> whether XDP redirects packets there, or why they go through TC."""
        by = sorted(self.tracker.interfaces().items())
        return {name: f"through TC: {why}" if why else REDIRECTED for name, why in by}

    def next_hops(self, number: int) -> tuple[NextHop, ...]:
        """The next hops of a node: by IPv4, and by IPv6 if it has such an address."""
        return self.tracker.next_hops(number)

    def reached(self, number: int) -> tuple[Reached, ...]:
        """How each address of a node is reached; empty if there is no such node."""
        next_hops = zip(self.tracker.addresses(number), self.tracker.next_hops(number), strict=True)
        return tuple(describe_next_hop(address, next_hop) for address, next_hop in next_hops)

    @property
    def unreachable(self) -> tuple[int, ...]:
        """Numbers of the nodes with an address that cannot be reached."""
        return tuple(self.tracker.unreachable)

    @property
    def no_route_reason(self) -> str:
        return self.tracker.no_route_reason

    def changes(self) -> tuple[object, ...]:
        """Since the last call. After the first CHANGES_MAX it only counts them."""
        self._warn_once(
            "no room for neighbours",
            self.tracker.neighbours_full,
            "the kernel has no room for more neighbours: raise net.ipv4.neigh.default.gc_thresh3 above the number of"
            " nodes, and likewise for IPv6",
        )
        changes = self.tracker.changes()
        rest = len(changes) - CHANGES_MAX
        return (*changes[:CHANGES_MAX], f"and {rest} more") if rest > 0 else changes

    def read_mtu_reports(self) -> None:
        for address, mtu in self._errors.read():
            self.tracker.lower_mtu(address, mtu)

    def _is_tunnelled(self, address: str) -> bool:
        return any(each.mode == "l3" and each.address == address for each in self._maps.directory.entries.values())

    def _reread_link(self, index: int) -> EgressInterface | None:
        """Read an interface from the kernel again, after a program was attached to it."""
        return self.tracker.reread_link(index)

    def _write_node(self, number: int, address: str, address6: str, next_hop: NextHop, next_hop6: NextHop) -> None:
        self._maps.set_node(number, address, address6, self._hop(next_hop), self._hop(next_hop6), self._ports[number])
        for each, used, needed in zip((address, address6), (next_hop, next_hop6), self._required_mtus, strict=True):
            text = f"node {number}, {each}: the way carries {used.mtu} bytes, packets of IPv6 may need {needed}"
            key = f"narrow way to {each}"
            self._warn_once(
                key, used.is_reachable and used.mtu < needed, f"{text}: larger ones are dropped (too_narrow)"
            )

    def _hop(self, next_hop: NextHop) -> Hop:
        if next_hop.can_receive_replies(self._settings):
            self._started.filters.expect_answers(next_hop.other_interface)
        if not next_hop.is_reachable or next_hop.mac is None:
            return NO_HOP
        if next_hop.handover:
            self._started.filters.require_handover()
            macs = next_hop.mac + next_hop.interface_mac if next_hop.mac else bytes(MACS)
            on_link = next_hop.on_link and bool(next_hop.mac)
            return Hop(macs, VIA_TC, 0, min(next_hop.mtu, _MTU_MAX), on_link, next_hop.out)
        place = self._link_slots.slot_of(next_hop.out)
        self._warn_once(
            f"no place for {next_hop.interface}",
            place == NO_LINK,
            f"{next_hop.interface}: nodes behind it cannot be reached: gale sends out of {LINKS - 1} interfaces"
            " at most",
        )
        if place == NO_LINK:
            return NO_HOP
        splits = self._may_split(next_hop)
        if splits:
            self._started.filters.require_handover()
        macs = next_hop.mac + next_hop.interface_mac
        return Hop(
            macs, place, next_hop.vlan, min(next_hop.mtu, _MTU_MAX), next_hop.on_link, next_hop.out if splits else 0
        )

    def _may_split(self, next_hop: NextHop) -> bool:
        """Whether packets can be larger than the MTU towards the node. TC then fragments them
        (bpf/ip_fragmentation.c)."""
        public = self.tracker.link(self._public)
        needed = _TUNNEL_HEADER if self._tunnels else 0
        return public is not None and next_hop.mtu < public.mtu + needed

    def generation(self, number: int) -> int | None:
        entry = self._program.maps["nodes"][number]
        return int(entry.birth) if entry.address else None

    def own_mac(self) -> bytes:
        link = self.tracker.link(self._public)
        return link.mac if link and link.mac else bytes(6)

    def _warn_once(self, what: str, is_so: bool, text: str) -> None:
        """Log a warning once, and again only after the problem was gone."""
        if not is_so:
            self._warned.discard(what)
        elif what not in self._warned:
            self._warned.add(what)
            log.warning(text)
