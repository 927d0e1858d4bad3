"""Holds floating addresses: tells the packet path for how long, and the neighbours on both sides where they are.

Neighbours learn it from announcements: gratuitous ARP packets and unsolicited neighbour advertisements. The packet path
notes those of other machines. core/floating/announcements.py decides what to send, and when.
"""

import asyncio
import struct
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress

from gale.conditions import ConditionTracker
from gale.core.conditions import Condition, Severity
from gale.core.floating.announcements import AddressOnInterface, AnnouncementScheduler, slow_failover_warning
from gale.core.services.service import in_ranges
from gale.core.shared_config import FloatingAddress
from gale.core.steps import Steps
from gale.dataplane.address import canonical, packed, unpacked
from gale.dataplane.floating.announcement_socket import AnnouncementSocket
from gale.dataplane.floating.busy import active_addresses
from gale.dataplane.floating.public_routes import PublicRoutes
from gale.dataplane.flows.sources import numbers_of
from gale.dataplane.listeners import Directory
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink import dumps
from gale.linux.netlink.interfaces import interface_index
from gale.runner import run_slice

TURN_S, BUSY_TURN_S = 0.05, 0.02
SLICE_S = 0.005  # of long work, and the pause after it

_CLAIM = struct.Struct("=16s6s?x")
"""struct claim of bpf/abi.h."""
_LEASE = struct.Struct("=2Q")
"""struct lease of bpf/abi.h."""
_ROUTING = struct.Struct("=QI4x")
"""struct routing."""
_AWAITED_NS = 60 * 1_000_000_000
"""Flows may be missing for so long after a source has moved."""
_NS_PER_MS = 1_000_000
SLOW_FAILOVER = Condition("slow failover", severity=Severity.NOTICE, log_changes=False)


class AddressAnnouncer:
    """Of one data plane. `begin` comes after its programs are attached: until then nothing is announced."""

    def __init__(
        self, settings: DataplaneSettings, maps: Mapping[str, BpfMap], directory: Callable[[], Directory] | None = None
    ) -> None:
        self._floating, self._leases, self._holders = settings.floating, maps["leases"], maps["holders"]
        self._routing, self._source = maps.get("routing"), 0
        self._sources = numbers_of(self._floating, maps.get("sources"))
        self._awaited_until_ns = time.monotonic_ns() + _AWAITED_NS
        self.routes = PublicRoutes(address for each in self._floating if each.routed for address in each.public)
        self._addresses, self._ranged = maps["floating_addresses"], settings.ranged
        self._addresses.update_many(_whose(settings) | _whose_ranged(self._ranged.items()))
        self._arp_per_second = settings.arp_per_second
        self._conditions = ConditionTracker()
        self._returns, self._directory = maps["returns"], directory
        self._resetting, self._reset, self._reset_for = maps["ranged_addresses"], set[str](), Directory({})
        self._busy: Iterator[list[str]] = iter(())
        self._until_ns = [0] * len(self._floating)
        self._since_ns = [0] * len(self._floating)
        self._claims, self._announcing = maps["claims"], AnnouncementScheduler(settings.arp_per_second, _now_ms())
        self._load_balancers = maps["load_balancers"]
        self._sides = settings.public_interface, settings.private_interface
        self._outlets: dict[str, AnnouncementSocket] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._begun = False
        self._open(())
        while any(outlet.groups.change_one() for outlet in self._outlets.values()):
            pass

    def close(self) -> None:
        self._begun, self._busy = False, iter(())
        if self._timer:
            self._timer.cancel()
        for outlet in self._outlets.values():
            outlet.close()
        self.routes.close()

    def serve(self, number: int, until_ms: int) -> None:
        """Hold the address until this time of the monotonic clock. 0: give it up at once. Raises DataplaneError."""
        now_ns, until_ns = time.monotonic_ns(), until_ms * _NS_PER_MS
        comes, goes = until_ns > now_ns >= self._until_ns[number], until_ns <= now_ns < self._until_ns[number]
        if comes:
            self._read_claims()  # claims until now are no conflict
            self._announcing.hold(number, now_ns // _NS_PER_MS)
            self._since_ns[number] = now_ns
            self._holders.update(number + 1, 0)
            self._seek_busy()
        self._leases.update(number + 1, _LEASE.pack(until_ns, self._since_ns[number]))
        self._until_ns[number] = until_ns
        if comes or goes:
            self._write_routing()
            self._turn()

    def set_ranged_addresses(self, ranged: Mapping[str, int]) -> None:
        """Answer for these addresses inside ranges (DataplaneSettings.ranged). Raises DataplaneError."""
        if ranged != self._ranged:
            for address in self._ranged.keys() - ranged.keys():
                self._addresses.delete(packed(address))
            self._addresses.update_many(_whose_ranged(ranged.items() - self._ranged.items()))
            self._ranged = ranged
            self.on_links_changed(())

    def _follow_directory(self) -> None:
        """The directory keeps a removed listener for a minute or two. For so long its clients get resets."""
        if self._directory and (directory := self._directory()) is not self._reset_for:
            wanted = set(in_ranges(self._floating, (each.address for each in directory.entries.values())))
            with suppress(DataplaneError):  # the next turn tries again
                for address in self._reset - wanted:
                    self._resetting.delete(packed(address))
                self._resetting.update_many({packed(address): b"\1" for address in wanted - self._reset})
                self._reset, self._reset_for = wanted, directory

    def _seek_busy(self) -> None:
        if self._ranged and self._directory:
            self._busy = active_addresses(self._returns, self._directory())

    def expect_flow_updates(self) -> None:
        self._awaited_until_ns = time.monotonic_ns() + _AWAITED_NS
        self._write_routing()

    def _write_routing(self) -> None:
        """Tell the packet path which source new flows get."""
        if self._routing is None:
            return
        now_ns = time.monotonic_ns()
        held = [number for place, number in self._sources.items() if self._until_ns[place] > now_ns]
        self._source = min(held, default=self._source)  # the packet path knows when a lease has ended
        self._routing.update(0, _ROUTING.pack(self._awaited_until_ns, self._source))

    def find_holders(self) -> frozenset[int]:
        """As gale.contracts.Answering."""
        self._read_claims()
        found = self._announcing.search(_now_ms())
        self._turn()
        return found

    @property
    def conflicts(self) -> Mapping[str, str]:
        return self._announcing.conflicts

    def begin(self) -> None:
        """Announce what is held, and ask for the holders of the rest."""
        self._begun = True
        self._turn()

    def on_links_changed(self, changed: Container[int]) -> None:
        """Follow VLANs that come and go, and announce again on the interfaces with these indexes: they may have
        another MAC address or port now."""
        with suppress(HostError, OSError):  # an interface is going, and another event follows
            self._open(changed)
        self._turn()

    def _open(self, changed: Container[int]) -> None:
        if warning := slow_failover_warning(self._ranged, self._arp_per_second):
            self._conditions.report(SLOW_FAILOVER.because(warning))
        places = self._places()
        indexes = {name: interface_index(name) for name in {place.interface for place in places}}
        for name in [name for name, outlet in self._outlets.items() if indexes.get(name) != outlet.index]:
            self._outlets.pop(name).close()
        for name in indexes.keys() - self._outlets.keys():
            self._outlets[name] = AnnouncementSocket(name)
        for name, outlet in self._outlets.items():
            outlet.groups.want(place.address for place in places if place.interface == name)
            if outlet.index in changed:
                self._seek_busy()
        again = [name for name in indexes if indexes[name] in changed]
        new_mac = {name for name in again if self._outlets[name].has_new_mac()}
        self._announcing.set_addresses(places, again, _now_ms(), new_mac)

    def _places(self) -> list[AddressOnInterface]:
        """The private side first: a node may answer a client's next packet at once. The packet path answers in all
        VLANs of an interface."""
        public, private = self._sides
        links = dumps.interfaces()
        vlans = [
            (links[each.below].name, each.name)
            for each in links.values()
            if each.kind == "vlan" and each.below in links
        ]
        interfaces = {port: (port, *(name for below, name in vlans if below == port)) for port in self._sides}
        ranged: dict[int, list[str]] = {number: [] for number in range(len(self._floating))}
        for address, number in self._ranged.items():
            ranged[number].append(address)
        places = list[AddressOnInterface]()
        for number, each in enumerate(self._floating):
            # Load balancers ask for the holder at one address. Without `public`, that is the lowest one in use.
            asked = _answered(each) or ranged[number][:1]
            for port, addresses, tells, many in (
                (private, each.source, not asked, False),
                (public, asked, True, False),
                (public, ranged[number][0 if each.public else 1 :], False, True),
            ):
                places += (
                    AddressOnInterface(number, canonical(address), interface, port, tells, many)
                    for address in addresses
                    for interface in interfaces[port]
                )
        return places

    def _read_claims(self) -> None:
        """Take note of leases that have ended, and of other machines' claims."""
        now_ns = time.monotonic_ns()
        for number in [number for number in self._announcing.held if self._until_ns[number] <= now_ns]:
            self._announcing.release(number)
        with suppress(DataplaneError):  # claims are repeated
            for claim, _ in self._claims.items():
                self._claims.delete(claim)
                address, mac, of_load_balancer = _CLAIM.unpack(claim)
                # An entry outlasts its time, so a load balancer is recognised after a long outage too.
                was_one = self._load_balancers.lookup(_mac_number(mac)) is not None
                self._announcing.record_claim(
                    unpacked(address), mac.hex(":"), of_load_balancer, now_ns // _NS_PER_MS, was_one
                )

    def _turn(self) -> None:
        if not self._begun:
            return
        self._read_claims()
        self._follow_directory()
        unfinished = not run_slice(self._prepare(), SLICE_S).finished
        due = self._announcing.due(_now_ms())
        for place, message in due:
            if outlet := self._outlets.get(place.interface):
                outlet.send(message, place.address)
        if self._timer:
            self._timer.cancel()
        with suppress(RuntimeError):  # without a loop, only calls take a turn
            pause_s = SLICE_S if unfinished else BUSY_TURN_S if due else TURN_S
            self._timer = asyncio.get_running_loop().call_later(pause_s, self._turn)

    def _prepare(self) -> Steps[None]:
        """Join and leave multicast groups, and then search for the addresses that have clients."""
        while True:
            if not any(outlet.groups.change_one() for outlet in self._outlets.values()):
                if (busy := next(self._busy, None)) is None:
                    return
                self._announcing.prioritise(busy)
            yield


def _mac_number(mac: bytes) -> int:
    """Return a MAC address as mac_number() of bpf/packet.h does."""
    first, last = struct.unpack("=IH", mac)
    return int(first << 16 | last)


def _now_ms() -> int:
    return time.monotonic_ns() // _NS_PER_MS


def _whose(settings: DataplaneSettings) -> dict[bytes, bytes]:
    """The map `floating_addresses`: address -> number, side, and whether its announcements tell who holds it."""
    return {
        packed(address): bytes((number, side, each.routed or side == 0))
        for number, each in enumerate(settings.floating, 1)
        for side, addresses in enumerate((_answered(each), each.source))
        for address in addresses
    }


def _whose_ranged(ranged: Iterable[tuple[str, int]]) -> dict[bytes, bytes]:
    return {packed(address): bytes((place + 1, 0, True)) for address, place in ranged}


def _answered(floating: FloatingAddress) -> tuple[str, ...]:
    """The public addresses that one load balancer at a time answers for."""
    return () if floating.routed else floating.public
