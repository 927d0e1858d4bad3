"""Lets the kernel forward packets for the floating addresses, when this machine is the router of a VPN or a network.

The addresses are on the loopback interface, so the kernel would keep these packets. Rules in front of the rule `local`
route them to the public interface instead. The firewall and NAT then treat them like packets for any other machine:

    iif wg0 to ADDRESS ipproto tcp dport 80 lookup SERVICES    its route passes them to bpf/entry/hairpin.c
    iif wg0 to ADDRESS lookup SERVICES+1                       it has a route while another machine holds the address

The reverse path filter follows the same rules, so it accepts the replies. Rules and routes have the protocol `kernel`,
which network managers leave alone. The numbers of the tables identify them, so they need no record in the undo log.
"""

import errno
import struct
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from socket import AF_INET, AF_INET6, if_nametoindex, inet_ntop

from gale.core.config.ports import PORT_MAX, ranges, span
from gale.dataplane.address import plain
from gale.dataplane.settings import PROTOCOLS, DataplaneSettings
from gale.linux.bpf.relays import route_to_loopback
from gale.linux.host.sysctls import read_sysctl
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket, change
from gale.linux.netlink.messages import attribute, number

Attributes = dict[int, bytes]

RULES_MAX = 400  # for each IP version. A change rewrites all of them, on the event loop.
_TABLES = range(0x6700_0000, 0x6720_0000)

# linux/fib_rules.h, rtnetlink.h, lwtunnel.h
_HEAD = struct.Struct("=BBxxxBBB4x")  # family, prefix length, protocol, scope, and type or action
_PROTOCOL, _IP_PROTO, _DPORT_RANGE, _DPORT_MASK = 21, 22, 24, 29
_ENCAP_TYPE, _ENCAP, _ENCAP_BPF, _XMIT, _PROGRAM_FD, _PROGRAM_NAME = 21, 22, 6, 3, 1, 2
_IMPLIED = (_PROTOCOL, _DPORT_MASK, nl.FRA_SUPPRESS_PREFIXLEN)
_u32 = struct.Struct("=I").pack
_LOCAL_RULE = {nl.RTA_TABLE: _u32(nl.RT_TABLE_LOCAL)}


def route_transit(settings: DataplaneSettings, interfaces: Sequence[str], held: Collection[str]) -> None:
    """Write the rules and routes for those of the interfaces that forward packets. Raises OSError."""
    public = settings.public_interface
    services, others = _tables(public)
    floating = [address for entry in settings.floating if not entry.routed for address in entry.public]
    routes, is_too_many = [], False
    for family, sysctl in ((AF_INET, "net/ipv4/conf/{}/forwarding"), (AF_INET6, "net/ipv6/conf/all/forwarding")):
        names = [name.encode() + b"\0" for name in interfaces if read_sysctl(sysctl.format(name))]
        addresses = [address for address in floating if names and (":" in address) == (family == AF_INET6)]
        rules = [rule for address in addresses for rule in _rules_for(plain(address), settings)]
        fitting = names[: RULES_MAX // len(rules)] if rules else names
        is_too_many |= fitting != names
        wanted = _set_rules(family, public, [rule | {nl.FRA_IIFNAME: name} for name in fitting for rule in rules])
        routes += [(table == services, family, table, address) for table, address in _routes_of(wanted)]
    for is_service, family, table, address in sorted(routes):  # Those that a kernel may not support come last.
        further = "" if is_service else settings.place_of(inet_ntop(family, address)).interface
        with suppress(*[OSError] if further else []):  # That interface may be down, which is reported elsewhere.
            route = {nl.RTA_OIF: _u32(if_nametoindex(further or public))} | (_into_hairpin() if is_service else {})
            _set_route(family, table, address, {} if table == others and address in map(plain, held) else route)
    if is_too_many:
        raise OSError(errno.E2BIG, f"over {RULES_MAX} are needed: list the last interfaces in net_interface_public")


def remove_transit(public: str) -> None:
    """Remove the rules and routes of the gale-lb with this public interface. Raises OSError."""
    for family in (AF_INET, AF_INET6):
        _set_rules(family, public, [])


def _tables(public: str) -> tuple[bytes, bytes]:
    first = _TABLES.start + 2 * (zlib.crc32(public.encode()) >> 12)
    return _u32(first), _u32(first + 1)


def _rules_for(address: bytes, settings: DataplaneSettings) -> Iterator[Attributes]:
    services, others = _tables(settings.public_interface)
    ports = defaultdict[int, list[int]](list)
    for listener in settings.listeners:  # The kernel refuses a rule for the last port.
        is_translated = listener.mode == "l4" and not listener.bypass
        if is_translated and listener.port < PORT_MAX and plain(listener.address) == address:
            ports[PROTOCOLS[listener.protocol]].append(listener.port)
    for protocol in sorted(ports):
        for run in map(span, ranges(ports[protocol])):
            selector = {_IP_PROTO: bytes([protocol]), _DPORT_RANGE: struct.pack("=2H", run[0], run[-1])}
            yield {nl.RTA_DST: address, nl.RTA_TABLE: services, **selector}
    yield {nl.RTA_DST: address, nl.RTA_TABLE: others}


def _routes_of(rules: list[Attributes]) -> set[tuple[bytes, bytes]]:
    return {(rule[nl.RTA_TABLE], rule[nl.RTA_DST]) for rule in rules}


def _set_rules(family: int, public: str, wanted: list[Attributes]) -> list[Attributes]:
    """Replace gale's rules without a gap, remove the routes that only the previous ones used, and return the new ones.

    No priority is better than that of the rule `local`. But the kernel adds a rule behind those of the same priority,
    and deletes the first one that matches. So `local` moves to the back if it is added again and then deleted. It is
    added as often as it is deleted, so that it survives even if another gale-lb does the same at this moment.
    """
    existing = _read_rules(family)
    present = [_selectors(rule) for rule in existing if not _priority(rule)]
    own = [rule for rule in present if rule[nl.RTA_TABLE] in _tables(public)]
    if _LOCAL_RULE in present:
        behind = existing[present.index(_LOCAL_RULE) + 1 : len(present)]
        behind = [rule for rule in behind if _selectors(rule) != _LOCAL_RULE]
    else:  # It has another priority. Beside gale's rules, one that is added without any would come before it.
        behind, wanted = [], []
    foreign = [rule for rule in behind if number(rule.attributes[nl.RTA_TABLE]) not in _TABLES]
    if own:
        _renumber(foreign, min(filter(None, map(_priority, existing)), default=1))
    if own == wanted and not (own and behind):
        return wanted
    local = [rule for rule in present if wanted and rule[nl.RTA_TABLE] == _LOCAL_RULE[nl.RTA_TABLE]]
    if (foreign and not own) or any(rule != _LOCAL_RULE for rule in local):
        raise OSError(errno.EEXIST, "another routing rule has priority 0: give it a higher number")
    for kind, rules in ((nl.RTM_NEWRULE, wanted + local), (nl.RTM_DELRULE, local + own)):
        for rule in rules:
            head = _HEAD.pack(family, 8 * len(rule.get(nl.RTA_DST, b"")), 0, 0, nl.FR_ACT_TO_TBL)
            origin = {_PROTOCOL: bytes([nl.RTPROT_KERNEL])} if kind == nl.RTM_NEWRULE else {}
            change(NetlinkRequest(kind, head, {nl.RTA_PRIORITY: _u32(0), **rule, **origin}))
    for table, address in _routes_of(own) - _routes_of(wanted):
        _set_route(family, table, address, {})
    return wanted


def _renumber(rules: list[NetlinkReply], next_priority: int) -> None:
    """Give rules that were added without a priority the one that they would have got without gale's rules.

    The kernel counts down from the priority of its second rule. If that is 0, they all get 0, in the reverse order.
    """
    for count, rule in enumerate(rules, 1):
        for kind, priority in ((nl.RTM_NEWRULE, max(1, next_priority - count)), (nl.RTM_DELRULE, 0)):
            change(NetlinkRequest(kind, rule.head, {**rule.attributes, nl.RTA_PRIORITY: _u32(priority)}))


def _read_rules(family: int) -> list[NetlinkReply]:
    """Return the rules in order. If others are added meanwhile, Linux 6.1 repeats the last ones without saying so."""
    with closing(NetlinkSocket()) as kernel, suppress(OSError):  # The kernel may have no policy routing, or no IPv6.
        rules = kernel.read_list(NetlinkRequest(nl.RTM_GETRULE, _HEAD.pack(family, 0, 0, 0, 0), {}), _HEAD.size)[0]
        highest = accumulate(map(_priority, rules), max)
        return [rule for rule, priority in zip(rules, highest, strict=True) if _priority(rule) == priority]
    return []


def _priority(rule: NetlinkReply) -> int:
    return number(rule.attributes.get(nl.RTA_PRIORITY, b""))


def _selectors(rule: NetlinkReply) -> Attributes:
    return {kind: value for kind, value in rule.attributes.items() if kind not in _IMPLIED}


def _into_hairpin() -> Attributes:
    program = attribute(_PROGRAM_FD, _u32(route_to_loopback())) + attribute(_PROGRAM_NAME, b"gale_transit\0")
    return {_ENCAP_TYPE: struct.pack("=H", _ENCAP_BPF), _ENCAP: attribute(_XMIT, program)}


def _set_route(family: int, table: bytes, address: bytes, route: Attributes) -> None:
    """Add a host route unless it exists, or delete it if `route` is empty."""
    head = _HEAD.pack(family, 8 * len(address), nl.RTPROT_KERNEL, nl.RT_SCOPE_LINK, nl.RTN_UNICAST)
    values = {nl.RTA_TABLE: table, nl.RTA_DST: address, **route}
    if route:
        change(NetlinkRequest(nl.RTM_NEWROUTE, head, values, nl.NLM_F_CREATE | nl.NLM_F_EXCL), errno.EEXIST)
    else:
        change(NetlinkRequest(nl.RTM_DELROUTE, head, values), errno.ESRCH)
