"""Holds floating addresses: tells the packet path for how long, and the neighbours on both sides where they are.

Neighbours learn it from announcements: gratuitous ARP packets and unsolicited neighbour advertisements. These are
repeated for as long as the address is held, because switches and routers lose and forget them.
"""

import asyncio
import socket
import struct
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from gale.core.shared import FloatingAddress
from gale.dataplane.address import packed, version
from gale.dataplane.floating.public_routes import PublicRoutes
from gale.dataplane.floating.sources import numbers_of
from gale.dataplane.packets import announcements, probe, solicited_node
from gale.dataplane.settings import ROUTED, DataplaneSettings
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink.interfaces import interface_index
from gale.linux.netlink.offloads import look_at

AFTER_S = (0.0, 0.02, 0.1, 0.3, 1.0, 3.0)
"""When an address is announced, after it came here."""
EVERY_S = 10.0
"""And from then on."""

_LEASE = struct.Struct("=2Q")
"""struct lease of bpf/abi.h."""
_ROUTING = struct.Struct("=QI4x")
"""struct routing."""
_AWAITED_NS = 60 * 1_000_000_000
"""Flows may be missing for so long after a source has moved."""
_NS_PER_MS = 1_000_000
_MAC_SIZE = 6

Frames = Callable[[bytes, str], tuple[bytes, ...]]
"""From the interface's MAC address and a floating address."""


def comes_here(floating: int, leases: BpfMap | None) -> bool:
    """Whether packets for an address come here. `floating`: the number that the packet path has for it."""
    if floating in (0, ROUTED):
        return True
    lease = leases.lookup(floating) if leases else None
    return lease is not None and time.monotonic_ns() < _LEASE.unpack(lease)[0]


def pause_s(announced: int) -> float:
    """From one announcement to the next, after so many."""
    return AFTER_S[announced] - AFTER_S[announced - 1] if announced < len(AFTER_S) else EVERY_S


class AddressAnnouncer:
    """Of one data plane. `begin` comes after its programs are attached: until then nothing is announced."""

    def __init__(self, settings: DataplaneSettings, maps: Mapping[str, BpfMap]) -> None:
        self._floating, self._leases, self._holders = settings.floating, maps["leases"], maps["holders"]
        self._routing, self._source = maps.get("routing"), 0
        self._sources = numbers_of(self._floating, maps.get("sources"))
        self._awaited_until_ns = time.monotonic_ns() + _AWAITED_NS
        self.routes = PublicRoutes(address for each in self._floating if each.routed for address in each.public)
        maps["floating_addresses"].update_many(_whose(settings))
        self._has_l4 = settings.has_l4
        self._until_ns = [0] * len(self._floating)
        self._since_ns = [0] * len(self._floating)
        self._timers: dict[int, asyncio.TimerHandle] = {}
        """Of the next announcement, or question, by number."""
        self._begun = False
        self._public, self._private = (
            _sockets(name) for name in (settings.public_interface, settings.private_interface)
        )
        self._groups = [
            _joined(interface, addresses)
            for interface, addresses in (
                (settings.public_interface, [address for each in self._floating for address in _answered(each)]),
                (settings.private_interface, [address for each in self._floating for address in each.source]),
            )
        ]
        self.announced = 0
        """How often an address was announced."""

    def close(self) -> None:
        self._begun = False
        for timer in self._timers.values():
            timer.cancel()
        for each in (*self._public, *self._private, *self._groups):
            each.close()
        self.routes.close()

    def serve(self, number: int, until_ms: int) -> None:
        """Hold the address until this time of the monotonic clock. 0: give it up at once. Raises DataplaneError."""
        now_ns, until_ns = time.monotonic_ns(), until_ms * _NS_PER_MS
        comes, goes = until_ns > now_ns >= self._until_ns[number], until_ns <= now_ns < self._until_ns[number]
        if comes:
            self._since_ns[number] = now_ns
            self._holders.update(number + 1, 0)
        self._leases.update(number + 1, _LEASE.pack(until_ns, self._since_ns[number]))
        self._until_ns[number] = until_ns
        if comes or goes:
            self._route()
        if self._begun and (comes or goes):
            self._tell(number, 0)

    def await_flows(self) -> None:
        self._awaited_until_ns = time.monotonic_ns() + _AWAITED_NS
        self._route()

    def _route(self) -> None:
        """Tell the packet path which source new flows get."""
        if self._routing is None:
            return
        now_ns = time.monotonic_ns()
        held = [number for place, number in self._sources.items() if self._until_ns[place] > now_ns]
        self._source = min(held, default=self._source)  # the packet path knows when a lease has ended
        self._routing.update(0, _ROUTING.pack(self._awaited_until_ns, self._source))

    def find_holders(self) -> frozenset[int]:
        """Ask on the public side who else answers for the addresses, and return those that somebody has answered for
        since the last call."""
        places = range(len(self._floating))
        heard = frozenset(number for number in places if any(self._holders.lookup(number + 1) or b""))
        for number in places:
            if number in heard:
                self._holders.update(number + 1, 0)
            self._ask(number)
        return heard

    def begin(self) -> None:
        """Announce what is held, and ask for the holders of the rest."""
        self._begun = True
        for number in range(len(self._floating)):
            self._tell(number, 0)

    def _tell(self, number: int, told: int) -> None:
        """Announce an address, or ask where it is. `told`: how often that was done since it came or went."""
        if timer := self._timers.pop(number, None):
            timer.cancel()
        if time.monotonic_ns() < self._until_ns[number]:
            self._announce(number)
            again_s = pause_s(told + 1)
        else:
            if self._has_l4:
                self._ask(number)
            told, again_s = -1, EVERY_S  # a lease that is renewed too late begins anew in `serve`
        with suppress(RuntimeError):  # without a loop it is told once
            loop = asyncio.get_running_loop()
            self._timers[number] = loop.call_later(again_s, self._tell, number, told + 1)

    def _announce(self, number: int) -> None:
        """On the private side first: a client's next packet may be answered by a node at once."""
        floating = self._floating[number]
        for out, addresses in ((self._private, floating.source), (self._public, _answered(floating))):
            for address in addresses:
                _send(out, announcements, address)
        self.announced += 1

    def _ask(self, number: int) -> None:
        """The answer tells the packet path (bpf/floating.c) who the holder is; the question tells the others that
        this is a load balancer."""
        floating = self._floating[number]
        out, addresses = (self._private, floating.source) if floating.routed else (self._public, floating.public)
        for address in addresses:
            _send(out, probe, address)


def _whose(settings: DataplaneSettings) -> dict[bytes, bytes]:
    """The map `floating_addresses`: address -> number, side, and whether its announcements tell who holds it."""
    return {
        packed(address): bytes((number, side, each.routed or side == 0))
        for number, each in enumerate(settings.floating, 1)
        for side, addresses in enumerate((_answered(each), each.source))
        for address in addresses
    }


def _answered(floating: FloatingAddress) -> tuple[str, ...]:
    """The public addresses that one load balancer at a time answers for."""
    return () if floating.routed else floating.public


def _sockets(interface: str) -> tuple[socket.socket, ...]:
    """Of the interface, and of the VLANs on it: the packet path answers questions there, too."""
    known = look_at(interface)
    vlans = known[interface].vlans if interface in known else ()
    return tuple(_socket(name) for name in (interface, *vlans))


def _socket(interface: str) -> socket.socket:
    out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
    out.bind((interface, 0))
    out.setblocking(False)
    return out


def _joined(interface: str, addresses: Iterable[str]) -> socket.socket:
    """A member of the groups that solicitations for these addresses go to. Network cards and switches filter others."""
    member, index = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC), interface_index(interface)
    for address in addresses:
        if version(address) == 6:  # EINVAL: the interface has no IPv6, or no groups
            with suppress(OSError):
                group = struct.pack("=16sI", solicited_node(address), index)
                member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group)
    return member


def _send(outs: Iterable[socket.socket], frames: Frames, address: str) -> None:
    """An interface that is busy or down gets the next ones: `Upkeep` reports one that stays down."""
    for out in outs:
        with suppress(OSError):
            mac = out.getsockname()[4]
            if len(mac) == _MAC_SIZE:  # a tunnel has no neighbours to tell
                for frame in frames(mac, address):
                    out.send(frame)
