"""Lets the kernel forward packets for the floating addresses, when this machine is the router of a VPN or a network.

The addresses are on the loopback interface, so the kernel would keep these packets. These rules route them to the
public interface instead. The firewall and NAT then treat them like packets for any other machine:

    0: not iif wg0 to PREFIX lookup local                       it replaces the rule `local`, and lets them pass
    N: iif wg0 to ADDRESS ipproto tcp dport 80 lookup SERVICES  its route passes them to bpf/entry/hairpin.c
    N: iif wg0 to ADDRESS lookup SERVICES+1                     it has a route while another machine holds the address
    N: to PREFIX lookup local                                   N is just below the priorities of all other rules

The kernel gives a rule without a priority one less than the second rule, so only one rule can stay before those of
other programs. That must be `local`, which therefore lets gale's packets pass on to rules with an ordinary priority.
The cost is that `local` can name only one prefix and one interface, and that a newer rule can take those packets while
gale-lb is stopped. Removing the rules at a stop would break connections at every restart, and not help after a crash.

The reverse path filter follows the same rules, so it accepts the replies. Rules and routes have the protocol `kernel`,
which network managers leave alone. The numbers of the tables identify them, so they need no record in the undo log.
"""

import errno
import struct
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from socket import AF_INET, AF_INET6, if_nametoindex, inet_ntop

from gale.core.config.ports import PORT_MAX, ranges, span
from gale.core.machine.local_networks import exclusive_prefix
from gale.dataplane.encoding.address import plain
from gale.dataplane.settings import PROTOCOLS, DataplaneSettings
from gale.linux.bpf.relays import route_to_loopback
from gale.linux.host.sysctls import read_sysctl
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkReply, NetlinkRequest, NetlinkSocket, change
from gale.linux.netlink.messages import attribute, number

Attributes = dict[int, bytes]
Rule = tuple[int, int, Attributes]  # priority, prefix length, and selectors with the table

RULES_MAX = 400  # for each IP version. A change rewrites all of them, on the event loop.
_TABLES = range(0x6700_0000, 0x6720_0000)

# linux/fib_rules.h, rtnetlink.h, lwtunnel.h
_HEAD = struct.Struct("=BBxxxBBBI")  # family, prefix length, protocol, scope, type or action, and flags
_PROTOCOL, _IP_PROTO, _DPORT_RANGE, _DPORT_MASK = 21, 22, 24, 29
_ENCAP_TYPE, _ENCAP, _ENCAP_BPF, _XMIT, _PROGRAM_FD, _PROGRAM_NAME = 21, 22, 6, 3, 1, 2
_IMPLIED = (_PROTOCOL, _DPORT_MASK, nl.FRA_SUPPRESS_PREFIXLEN, nl.RTA_PRIORITY)
_u32 = struct.Struct("=I").pack
_LOCAL = _u32(nl.RT_TABLE_LOCAL)
_LOCAL_RULE: Rule = (0, 0, {nl.RTA_TABLE: _LOCAL})


def route_transit(settings: DataplaneSettings, interfaces: Sequence[str], held: Collection[str]) -> None:
    """Write the rules and routes for the interfaces that forward packets. Raises OSError or HostError."""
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


def _routes_of(rules: Iterable[Attributes]) -> set[tuple[bytes, bytes]]:
    return {(rule[nl.RTA_TABLE], rule[nl.RTA_DST]) for rule in rules if rule[nl.RTA_TABLE] != _LOCAL}


def _arrange(wanted: list[Attributes], priority: int) -> tuple[Rule, list[Rule]]:
    """Return the rule `local` and gale's rules, which get priority 0 if `local` cannot let their packets pass."""
    floating, interfaces = ({rule[kind] for rule in wanted} for kind in (nl.RTA_DST, nl.FRA_IIFNAME))
    others = {plain(entry.address) for entry in dumps.addresses()} - floating if len(interfaces) > 1 else ()
    bits = exclusive_prefix(floating, others) if wanted and priority else 0
    rules = [(priority if bits else 0, 8 * len(rule[nl.RTA_DST]), rule) for rule in wanted]
    if not bits:
        return _LOCAL_RULE, rules
    last = {nl.RTA_TABLE: _LOCAL, nl.RTA_DST: min(floating)}  # The host part shows whose rule this is.
    first = last if len(interfaces) > 1 else last | {nl.FRA_IIFNAME: interfaces.pop()}
    return (0, bits, first), [*rules, (priority, bits, last)]


def _set_rules(family: int, public: str, wanted: list[Attributes]) -> list[Attributes]:
    """Replace gale's rules without a gap, remove the routes that only the previous ones used, and return the new ones.

    The kernel adds a rule behind those of the same priority, and deletes the first one that matches. `local` is added
    as often as it is deleted, so that it survives even if another gale-lb does the same at this moment.
    """
    own, local, others, present = list[Rule](), list[Rule](), list[NetlinkReply](), list[Rule]()
    tables, is_shared = _tables(public), False
    for reply in _read_rules(family):
        selectors = {kind: value for kind, value in reply.attributes.items() if kind not in _IMPLIED}
        priority, table, flags = _priority(reply), selectors[nl.RTA_TABLE], _HEAD.unpack(reply.head)[-1]
        is_local = table == _LOCAL and not priority and (len(selectors) == 1 or flags & nl.FIB_RULE_INVERT)
        places = ((own_priority, rule[nl.RTA_DST]) for own_priority, _, rule in own)
        if is_local or table in tables or (table == _LOCAL and (priority, selectors.get(nl.RTA_DST, b"")) in places):
            present.append((priority, reply.head[1], selectors))
            (local if is_local else own).append(present[-1])
        elif number(table) in _TABLES:
            is_shared = True  # `local` cannot let the packets of two gale-lb pass.
        elif priority or local or table == _LOCAL:
            others.append(reply)
    behind = [reply for reply in others if local and not _priority(reply)]  # These must stay behind `local`.
    lowest = min(filter(None, map(_priority, others)), default=1)
    if behind and own and not own[0][0]:  # The kernel gave them priority 0 because of gale's, which reversed them.
        _move(behind, (max(1, lowest - count) for count in range(1, len(behind) + 1)))
        return _set_rules(family, public, wanted)
    wanted = wanted if local else []  # Otherwise another program has moved `local`.
    if behind and wanted and not own:
        raise OSError(errno.EEXIST, "another routing rule has priority 0: give it a higher number")
    first, rules = _arrange(wanted, 0 if is_shared or len(local) > 1 else lowest - 1)
    rules += [first] * len(local)
    if (own or wanted or not is_shared) and present != sorted(rules, key=lambda rule: rule[0]):
        _write(nl.RTM_NEWRULE, family, rules)
        _move(behind, [0] * len(behind))
        _write(nl.RTM_DELRULE, family, [_LOCAL_RULE] * len(local) + own[::-1])  # The widest rules go first.
    for table, address in _routes_of(selectors for *_, selectors in own) - _routes_of(wanted):
        _set_route(family, table, address, {})
    return wanted


def _write(kind: int, family: int, rules: list[Rule]) -> None:
    origin = {_PROTOCOL: bytes([nl.RTPROT_KERNEL])} if kind == nl.RTM_NEWRULE else {}
    for priority, bits, selectors in rules:
        is_inverted = bits and not priority and selectors[nl.RTA_TABLE] == _LOCAL
        head = _HEAD.pack(family, bits, 0, 0, nl.FR_ACT_TO_TBL, nl.FIB_RULE_INVERT if is_inverted else 0)
        values = {nl.RTA_PRIORITY: _u32(priority), **selectors, **origin}
        change(NetlinkRequest(kind, head, values), 0 if origin else errno.ENOENT)


def _move(rules: list[NetlinkReply], priorities: Iterable[int]) -> None:
    for rule, new in zip(rules, priorities, strict=True):
        for kind, priority in ((nl.RTM_NEWRULE, new), (nl.RTM_DELRULE, 0)):
            change(NetlinkRequest(kind, rule.head, {**rule.attributes, nl.RTA_PRIORITY: _u32(priority)}))


def _read_rules(family: int) -> list[NetlinkReply]:
    """Return the rules in order. If others are added meanwhile, Linux 6.1 repeats the last ones without saying so."""
    with closing(NetlinkSocket()) as kernel, suppress(OSError):  # The kernel may have no policy routing, or no IPv6.
        rules = kernel.read_list(NetlinkRequest(nl.RTM_GETRULE, _HEAD.pack(family, *bytes(5)), {}), _HEAD.size)[0]
        highest = accumulate(map(_priority, rules), max)
        return [rule for rule, priority in zip(rules, highest, strict=True) if _priority(rule) == priority]
    return []


def _priority(rule: NetlinkReply) -> int:
    return number(rule.attributes.get(nl.RTA_PRIORITY, b""))


def _into_hairpin() -> Attributes:
    program = attribute(_PROGRAM_FD, _u32(route_to_loopback())) + attribute(_PROGRAM_NAME, b"gale_transit\0")
    return {_ENCAP_TYPE: struct.pack("=H", _ENCAP_BPF), _ENCAP: attribute(_XMIT, program)}


def _set_route(family: int, table: bytes, address: bytes, route: Attributes) -> None:
    """Add a host route unless it exists, or delete it if `route` is empty."""
    head = _HEAD.pack(family, 8 * len(address), nl.RTPROT_KERNEL, nl.RT_SCOPE_LINK, nl.RTN_UNICAST, 0)
    values = {nl.RTA_TABLE: table, nl.RTA_DST: address, **route}
    if route:
        change(NetlinkRequest(nl.RTM_NEWROUTE, head, values, nl.NLM_F_CREATE | nl.NLM_F_EXCL), errno.EEXIST)
    else:
        change(NetlinkRequest(nl.RTM_DELROUTE, head, values), errno.ESRCH)
