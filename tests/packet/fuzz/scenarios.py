"""Define the fuzzer's scenarios, and generate configurations and events for them from a seed.

There are services of every mode, and nodes with every kind of next hop.
"""

import socket
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from random import Random

from gale.core.config.limits import CONNECTIONS_MAX, Limits
from gale.core.config.networks import AccessList
from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.settings import DataplaneSettings, Splicing
from gale.dataplane.settings import Listener as Setting
from tests.packet.fuzz.hellos import LONGEST_NAME
from tests.packet.oracle import Hop, Listener, Node, World, packed
from tests.packet.oracle.access import Access
from tests.packet.oracle.floating import Address, Floating, LeaseState
from tests.packet.oracle.parse import TCP, UDP
from tests.packet.oracle.pinned import LEARNING_S
from tests.packet.oracle.world import USUAL_OPTIONS, Dispatcher, ServerOptions

SLOTS = 64
NODES = 11
FLOWS = 1 << 12
SOURCE, SOURCE6 = "10.0.0.1", "fd00::1"
LINK = 2
"""This is the index in `links` of the interface to all nodes. The interface to the clients has index 1."""
OWN_MAC = bytes.fromhex("020000000201")
ROUTER_MACS = bytes.fromhex("020000000102") + bytes.fromhex("020000000101")
"""Frames from clients start with these two MAC addresses."""
PUBLIC_MACS = frozenset({ROUTER_MACS[:6], bytes.fromhex("00005e000133")})
"""These are the public interface's own MAC address and a virtual one."""
PRIVATE_MACS = frozenset({OWN_MAC, bytes(6)})
"""The zero address belongs to `lo`, on which test runs of TC programs arrive."""
PROTOCOLS = {"tcp": TCP, "udp": UDP}
INTERN_DENIES = ("128.0.0.0/1", "8000::/1")
START_NS = 1_800_000_000 * 10**9
"""A scenario with splicing starts at this time of day."""


def _listeners() -> tuple[Setting, ...]:
    """Return listeners for TCP and UDP and for both IP versions, including every pairing of inner and outer version."""
    rows = [
        ("web", "192.0.2.80", 80, "l4", 8080, 4),
        ("web", "192.0.2.81", 80, "l4", 8080, 4),
        ("web", "2001:db8::80", 80, "l4", 8080, 4),
        ("same", "192.0.2.80", 443, "l4", 443, 4),
        ("near", "192.0.2.82", 80, "l2", 80, 4),
        ("near", "2001:db8::82", 80, "l2", 80, 4),
        ("far", "192.0.2.83", 80, "l3", 80, 4),
        ("far", "2001:db8::83", 80, "l3", 80, 4),
        ("farther", "192.0.2.84", 80, "l3", 80, 6),
        ("farther", "2001:db8::84", 80, "l3", 80, 6),
    ]
    return tuple(
        Setting(service, address, port, protocol, target, mode, tunnel)
        for service, address, port, mode, target, tunnel in rows
        for protocol in ("tcp", "udp")
    )


def _ranges() -> tuple[Setting, ...]:
    """Return services with port ranges. They have more listeners than the directory declares as structs."""
    return tuple(
        Setting(mode, address, port, protocol, port, mode, 4, affinity=mode == "l4")
        for mode in ("l2", "l3", "l4")
        for address in (f"192.0.2.9{mode[1]}", f"2001:db8::9{mode[1]}")
        for port in range(10_000, 10_030)
        for protocol in ("tcp", "udp")
    )


def _spliced() -> tuple[Setting, ...]:
    """Return a shared port with a service for the rest, one without, and a service with SYN cookies."""
    shared = [
        ("shop", 8443, ("shop.example.com", "*.shop.example.com")),
        ("wild", 9443, ("*.example.com", LONGEST_NAME)),
        ("mail", 443, ("mail.example.org", "down.example.org")),
        ("intern", 8443, ("intern.example.org",)),
        ("rest", 4430, ()),
    ]
    named_only = [("second", 8443, ("shop.example.com", "*.org")), ("intern", 8443, ("*.example.com",))]
    lists = {"intern": AccessList.of((), INTERN_DENIES)}
    named = (
        Setting(service, address, 443, "tcp", target, access=lists.get(service), server_names=names)
        for rows, addresses in ((shared, ("192.0.2.70", "2001:db8::70")), (named_only, ("192.0.2.71",)))
        for service, target, names in rows
        for address in addresses
    )
    guarded = (
        Setting("guarded", address, 80, "tcp", 8080, cookies=Splicing.COOKIES_ALWAYS)
        for address in ("192.0.2.70", "2001:db8::70")
    )
    return *named, *guarded


LIMITED_SERVERS = {
    ("192.0.2.71", 443): ServerOptions(1360, 1152, sack=False, timestamps=True, scaling=True),
    ("2001:db8::70", 80): ServerOptions(1220, 8000, sack=True, timestamps=False, scaling=False),
}
"""The servers behind these destinations have fewer TCP options than gale."""


def _at_one_destination(entries: Sequence[Setting]) -> Listener:
    """Return the model's listener for the settings that share an address, a port and a protocol."""
    first = entries[0]
    destination = packed(first.address), first.port, PROTOCOLS[first.protocol], first.mode
    listeners = {
        entry.server_names: Listener(
            entry.service, *destination, entry.target_port, entry.tunnel, entry.affinity, bool(entry.limits)
        )
        for entry in entries
    }
    names = {name: listener for names, listener in listeners.items() for name in names}
    if not names and not first.cookies:
        return listeners[()]
    servers = LIMITED_SERVERS.get((first.address, first.port), USUAL_OPTIONS)
    return Dispatcher("", *destination, 0, names=names, rest=listeners.get(()), servers=servers)


@dataclass(frozen=True)
class Scenario:
    """A Scenario is a load balancer's configuration. If it is `crowded`, its tables are so small that flows get
    evicted.
    """

    settings: DataplaneSettings
    crowded: bool = False
    access: Access = field(default_factory=Access)

    @cached_property
    def listeners(self) -> tuple[Listener, ...]:
        """Return the model's listener for each destination."""
        sharing: dict[tuple[str, int, str], list[Setting]] = {}
        for entry in self.settings.listeners:
            sharing.setdefault(entry.key, []).append(entry)
        return tuple(map(_at_one_destination, sharing.values()))

    @cached_property
    def splices(self) -> bool:
        return any(isinstance(listener, Dispatcher) for listener in self.listeners)

    def world(self, rng: Random) -> World:
        """Generate a world in which some nodes are missing, and each service's slots belong to a few nodes or to
        none."""
        present = nodes()
        for number in rng.sample(sorted(present), rng.randrange(3)):
            del present[number]
        world = World(self.listeners, socket.inet_aton(SOURCE), packed(SOURCE6), PUBLIC_MACS, PRIVATE_MACS)
        world.access, world.tunnel_sources = self.access, self.settings.tunnel_sources
        world.now_ns = START_NS * self.splices
        world.floating = Floating(
            [
                Address(tuple(map(packed, address.public)), tuple(map(packed, address.source)))
                for address in self.settings.floating
            ],
            routed=any(address.routed for address in self.settings.floating),
        )
        for number, node in present.items():
            world.set_node(number, node)
        for service in self.settings.services:
            world.slots[service] = slots(rng)
        # The IPv6 clients of one l4 service have a table of their own, which events leave alone.
        for service in sorted(
            {to.service for to in world.listeners if to.mode == "l4" and len(to.address) == 16} - {""}
        )[:1]:
            world.slots[f"{service}/IPv6"] = world.slots[service][::-1]
        return world


FLOATING = (
    FloatingAddress(("192.0.2.80", "2001:db8::80"), ("10.0.0.50", "fd00::50")),
    FloatingAddress(("192.0.2.83",)),
)
ROUTED = (
    replace(FLOATING[0], routed=True),
    FloatingAddress(("192.0.2.83",), ("10.0.0.51", "fd00::51"), routed=True),
)


def _scenario(
    flows: int = FLOWS,
    modes: Sequence[str] = ("l2", "l3", "l4"),
    versions: str = "46",
    floating: tuple[FloatingAddress, ...] = (),
    affinity: Sequence[str] = (),
    more: tuple[Setting, ...] = (),
    tunnel_sources: tuple[str, ...] = (),
) -> Scenario:
    """Return a scenario with the listeners of these modes and IP versions. `affinity` names services that have it."""
    served = tuple(
        replace(entry, affinity=entry.service in affinity)
        for entry in _listeners()
        if entry.mode in modes and ("6" if ":" in entry.address else "4") in versions
    )
    settings = DataplaneSettings("lo", "lo", SOURCE, SOURCE6, served + more, SLOTS, flows, floating=floating)
    return Scenario(replace(settings, tunnel_sources=tunnel_sources), flows < FLOWS)


def _with_lists() -> Scenario:
    """Return a scenario with bans and access lists. The networks are large, because clients have random addresses."""
    allow, deny = ("0.0.0.0/1", "192.0.0.0/3", "72.0.0.0/5", "::/1", "c000::/3"), ("64.0.0.0/3", "4000::/3")
    access = Access(
        ("32.0.0.0/4", "2000::/4", "0.0.0.6", "::6"),
        dict.fromkeys(("web", "near"), allow),
        dict.fromkeys(("web", "far"), deny),
    )
    lists = {"web": AccessList.of(allow, deny), "near": AccessList.of(allow), "far": AccessList.of((), deny)}
    listeners = tuple(replace(listener, access=lists.get(listener.service)) for listener in _listeners())
    return Scenario(replace(_scenario().settings, listeners=listeners), access=access)


def _with_limits() -> Scenario:
    """Return a scenario whose limits must change no result: they are out of reach, or strict but only reported."""
    limits = dict.fromkeys(("web", "near"), Limits(CONNECTIONS_MAX, 100, CONNECTIONS_MAX, True, None, is_enforced=True))
    limits |= dict.fromkeys(("same", "far"), Limits(1, 1_000, 1, True, None, is_enforced=False))
    return _scenario(modes=(), more=tuple(replace(entry, limits=limits.get(entry.service)) for entry in _listeners()))


def _with_splicing() -> Scenario:
    """Return a scenario with server names and SYN cookies. It has no UDP, whose flows would expire as time passes."""
    plain = tuple(entry for entry in _listeners() if (entry.mode, entry.protocol) == ("l4", "tcp"))
    return replace(_scenario(modes=(), more=plain + _spliced()), access=Access(deny={"intern": INTERN_DENIES}))


SCENARIOS = {
    "all": _scenario(tunnel_sources=("10.9.0.64/26", "fd09::100/120")),
    "crowded": _scenario(flows=8),
    "floating": _scenario(floating=FLOATING),
    "routed": _scenario(floating=ROUTED),
    "affinity": _scenario(affinity=("web", "near", "farther"), tunnel_sources=("10.9.0.0/24",)),
    "ranges": _scenario(more=_ranges()),
    "access": _with_lists(),
    "limits": _with_limits(),
    "splicing": _with_splicing(),
    "l2": _scenario(modes=["l2"]),
    "l3": _scenario(modes=["l3"]),
    "l4": _scenario(modes=["l4"]),
    "IPv4": _scenario(versions="4"),
    "IPv6": _scenario(versions="6"),
}
"""The scenarios cover every build, and various load-time constants, table sizes and listeners."""

LISTENERS = SCENARIOS["all"].listeners


def _mac(number: int, version: int) -> bytes:
    return bytes((2, 0, 0, 0, 0x10 + version, number)) + OWN_MAC


def _node(number: int) -> Node:
    addresses = socket.inet_aton(f"10.0.0.{10 + number}"), packed(f"fd00::{10 + number}")
    return Node(*addresses, Hop(_mac(number, 4)), Hop(_mac(number, 6)), accepts_prefix=number % 3 > 0)


NOWHERE = Hop(b"")


def nodes() -> dict[int, Node]:
    """Return the nodes by number. Nodes 1 to 4 are easy to reach, and each of the others has its own obstacle."""
    plain = {number: _node(number) for number in range(1, NODES + 1)}
    plain[2] = replace(plain[2], hop4=replace(plain[2].hop4, by_tc=True), hop6=replace(plain[2].hop6, by_tc=True))
    plain[5] = replace(plain[5], hop4=NOWHERE, hop6=NOWHERE)
    plain[6] = replace(plain[6], hop4=replace(plain[6].hop4, on_link=False), hop6=replace(plain[6].hop6, on_link=False))
    plain[7] = replace(plain[7], hop4=replace(plain[7].hop4, vlan=7), hop6=replace(plain[7].hop6, vlan=0x6FFF))
    plain[8] = replace(plain[8], hop4=replace(plain[8].hop4, mtu=600), hop6=replace(plain[8].hop6, mtu=1280))
    plain[9] = replace(plain[9], address6=b"", hop6=NOWHERE)
    plain[10] = replace(plain[10], hop4=NOWHERE)
    plain[11] = replace(plain[11], hop6=NOWHERE)
    return plain


Change = tuple[str, str | int]
"""A Change says what an event has changed.

It is ("slots", service), ("node", number), ("floating", 0), ("seconds", count) if only time has passed, or
("clock", 0) if a clock that stands still has been advanced.
"""


def event(rng: Random, now: World) -> Change:
    """Make a random change to the world, and return it.

    Slots or floating addresses may move, time may pass, a node may go or come, or its number may go to another node.
    """
    if now.now_ns and rng.random() < 0.85:
        now.now_ns += rng.choice((60, 60, 120, 120, 120, 120, 600, 600, 1200, 10_020, 35_000)) * 10**6
        return "clock", 0
    if now.floating.addresses and rng.random() < 0.5:
        for address in now.floating.addresses:
            address.state = rng.choice(list(LeaseState))
        now.floating.opens_with, now.floating.awaited = rng.randrange(len(now.floating.addresses)), rng.random() < 0.3
        return "floating", 0
    roll = rng.random()
    if roll < 0.4:
        service = rng.choice(sorted(name for name in now.slots if "/" not in name))
        now.set_slots(service, slots(rng))
        return "slots", service
    if roll < 0.5:
        seconds = rng.choice((10, LEARNING_S + 1))
        now.moves.now_s += seconds
        return "seconds", seconds
    number = rng.randrange(1, NODES + 1)
    there = now.nodes.pop(number, None)
    if there is None or rng.random() < 0.5:
        now.set_node(number, _successor(number) if there and rng.random() < 0.7 else nodes()[number])
    return "node", number


def _successor(number: int) -> Node:
    """Return a different node that takes over this number."""
    addresses = socket.inet_aton(f"10.0.1.{10 + number}"), packed(f"fd00::1:{10 + number}")
    return Node(*addresses, Hop(_mac(number, 14)), Hop(_mac(number, 16)))


def slots(rng: Random) -> list[int]:
    """Return a random slot table that prefers the easy nodes.

    It may name a missing node. That never happens in production, but the programs must cope with it.
    """
    owners = [rng.choice((1, 2, 3, 4, 1, 2, 3, 4, *range(NODES + 1))) for _ in range(rng.choice((1, 3, 8)))]
    return [rng.choice(owners) for _ in range(SLOTS)]
