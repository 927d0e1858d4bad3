"""Gives the SNAT addresses their aliases for published ports, and routes those into the hairpin.

bpf/hairpin/published_ports.c explains them. The routes need no record in the undo log, because they disappear with the
veth pair.
"""

import errno
import socket
import struct
from collections import Counter
from collections.abc import Collection
from contextlib import closing
from functools import partial
from ipaddress import ip_address

from gale.core.machine.local_networks import ALIASES, assign_aliases
from gale.dataplane.encoding.address import packed, plain, unpacked
from gale.dataplane.hairpin.pair import is_far_end
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket, change
from gale.linux.netlink.messages import number
from gale.linux.netlink.routes import route_request

_RTMSG = struct.Struct("=BBxxBBBBI")  # family, prefix length, table, protocol, scope, type, flags


def update_aliases(
    table: BpfMap, sources: Collection[str], udp: Collection[tuple[str, int]], far_end: int
) -> list[str]:
    """Give exactly these addresses an alias with a route to an interface. Return the aliases that had lost their route.

    The map also gets the addresses of the local UDP servers in `udp`, by port. Raises DataplaneError or OSError.
    """
    stored = {unpacked(key): unpacked(value) for key, value in table.items()}
    present = {source: alias for source, alias in stored.items() if _is_alias(alias) and stored.get(alias) == source}
    aliases = assign_aliases(sources, present, partial(_is_taken, far_end))
    entries = aliases | {alias: source for source, alias in aliases.items()}
    entries.update(_by_port(udp)[: table.max_entries - len(entries)])
    for address in stored.keys() - entries.keys():
        table.delete(packed(address))
        if _is_alias(address):
            _route(nl.RTM_DELROUTE, address, far_end, already_done=errno.ESRCH)
    unrouted = [alias for alias in aliases.values() if _route_interface(alias) != far_end]
    for address, counterpart in entries.items() - stored.items():
        table.update(packed(address), packed(counterpart))
    for alias in sorted(unrouted, key=lambda alias: ":" in alias):  # IPv6 may be off on new interfaces.
        _route(nl.RTM_NEWROUTE, alias, far_end, nl.NLM_F_CREATE | nl.NLM_F_REPLACE)
    return [alias for alias in unrouted if alias in present.values()]


def _by_port(servers: Collection[tuple[str, int]]) -> list[tuple[str, str]]:
    """Return the entries for restore_reply_source(). A port with two addresses gets none, since a guess could send a
    reply to the wrong client."""
    entries = [(f"100::{6 if ':' in address else 4}:{port:x}", address) for address, port in sorted(servers)]
    counts = Counter(key for key, _ in entries)
    return [entry for entry in entries if counts[entry[0]] == 1]


def _route_interface(alias: str) -> int:
    with closing(NetlinkSocket()) as kernel:
        (route,) = kernel.ask(route_request(plain(alias)))
    return number(route.attributes.get(nl.RTA_OIF, b""))


def _is_taken(far_end: int, alias: str) -> bool:
    index = _route_interface(alias)
    return index not in (0, far_end) and is_far_end(socket.if_indextoname(index))


def _is_alias(address: str) -> bool:
    parsed = ip_address(address)
    return parsed in ALIASES[parsed.version]


def _route(kind: int, alias: str, interface: int, flags: int = 0, already_done: int = 0) -> None:
    address = plain(alias)
    family, scope = (socket.AF_INET6, nl.RT_SCOPE_UNIVERSE) if ":" in alias else (socket.AF_INET, nl.RT_SCOPE_LINK)
    head = _RTMSG.pack(family, 8 * len(address), nl.RT_TABLE_MAIN, nl.RTPROT_STATIC, scope, nl.RTN_UNICAST, 0)
    values = {nl.RTA_DST: address, nl.RTA_OIF: struct.pack("=I", interface)}
    change(NetlinkRequest(kind, head, values, flags), already_done)
