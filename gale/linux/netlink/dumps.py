"""Lists the interfaces, addresses, qdiscs and TC filters of this network namespace."""

import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from gale.errors import HostError
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket, open_socket
from gale.linux.netlink.messages import (
    IFADDRMSG,
    IFINFOMSG,
    NLM_F_DUMP,
    NLM_F_DUMP_INTR,
    NLM_F_REQUEST,
    NLMSG_DONE,
    NLMSG_ERROR,
    RTM_GETADDR,
    RTM_GETLINK,
    RTM_GETQDISC,
    RTM_GETTFILTER,
    TCMSG,
    attribute,
    attributes,
    messages,
    number,
    pack_message,
)

# linux/if_link.h, if_addr.h, rtnetlink.h, pkt_cls.h
_IFNAME, _MTU, _BELOW, _MASTER, _LINKINFO, _ALIAS, _EXT_MASK, _BELOW_NETNS, _XDP = 3, 4, 5, 10, 18, 20, 29, 37, 43
_SKIP_STATISTICS = 1 << 3
_INFO_KIND = 1
_XDP_IDS = {"native": 5, "generic": 6}
_IFA_ADDRESS, _IFA_LOCAL, _IFA_FLAGS = 1, 2, 8
_TEMPORARY, _DEPRECATED, _TENTATIVE, _TAKEN = 0x01, 0x20, 0x40, 0x08
_TCA_KIND, _TCA_OPTIONS = 1, 2
_TCA_BPF_NAME, _TCA_BPF_ID = 7, 11

_TRIES = 10
_DATAGRAM_MAX = 1 << 16
_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Interface:
    """An Interface is a network interface as the kernel lists it."""

    index: int
    name: str
    flags: int
    mtu: int
    kind: str = ""
    """This is the kind of a virtual interface, such as "vlan" or "veth". It is empty for a NIC."""
    below: int = 0
    """This is the index of the interface that it is stacked on, or 0 if there is none in this network namespace."""
    xdp: Mapping[str, int] = field(default_factory=dict)
    """This holds the ID of the attached XDP program for each mode: "native" or "generic"."""
    alias: str = ""
    master: int = 0
    """This is the index of the bridge or bond that it is a port of, or 0."""
    hardware_type: int = 0
    """This is one of the ARPHRD_* numbers of linux/if_arp.h."""


@dataclass(frozen=True, slots=True)
class Address:
    """An Address is an IP address on the interface with the index `interface`."""

    interface: int
    address: str
    scope: int
    flags: int
    """These are the IFA_F_* flags of linux/if_addr.h."""
    prefix: int = 0
    """This is the prefix length of its network."""

    @property
    def version(self) -> int:
        return 6 if ":" in self.address else 4

    @property
    def is_stable(self) -> bool:
        """Return whether other machines can rely on it: it is not temporary (RFC 8981), deprecated or tentative."""
        return self.version == 4 or not self.flags & (_TEMPORARY | _DEPRECATED | _TENTATIVE | _TAKEN)

    @property
    def taken(self) -> bool:
        """Return whether duplicate address detection has found this IPv6 address on another machine."""
        return self.version == 6 and bool(self.flags & _TAKEN)


@dataclass(frozen=True, slots=True)
class Filter:
    """A Filter is a TC filter as the kernel lists it."""

    handle: int
    priority: int
    kind: str
    """This is "bpf" if the filter runs a program."""
    name: str
    """This is the name that the filter's owner has given to the program."""
    program: int
    """This is the ID of the program."""


def interfaces() -> dict[int, Interface]:
    """Return all interfaces by index. Raises HostError."""
    options = attribute(_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
    bodies = dump(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0) + options)
    listed = (_interface(body[: IFINFOMSG.size], attributes(body, IFINFOMSG.size)) for body in bodies)
    return {link.index: link for link in listed}


def interface(name: str, kernel: NetlinkSocket) -> Interface | None:
    """Return the interface with this name, or None if there is none."""
    options = {_IFNAME: name.encode() + b"\0", _EXT_MASK: struct.pack("=I", _SKIP_STATISTICS)}
    (reply,) = kernel.ask(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0), options))
    return None if reply.error else _interface(reply.head, reply.attributes)


def addresses() -> list[Address]:
    """Return all addresses, in the order in which they were added to their interfaces. Raises HostError."""
    listed = (_address(body) for body in dump(RTM_GETADDR, IFADDRMSG.pack(0, 0, 0, 0, 0)))
    return list(dict.fromkeys(address for address in listed if address))


def qdiscs() -> set[tuple[int, str]]:
    """Return the interface index and the kind, such as "clsact", of each qdisc. Raises HostError."""
    listed = set()
    for body in dump(RTM_GETQDISC, TCMSG.pack(0, 0, 0, 0, 0)):
        _, index, *_ = TCMSG.unpack_from(body)
        kind = attributes(body, TCMSG.size).get(_TCA_KIND, b"")
        listed.add((int(index), kind.rstrip(b"\0").decode()))
    return listed


def filters(index: int, parent: int) -> list[Filter]:
    """Return an interface's TC filters for one direction, in the order in which they run. Raises HostError."""
    entries = (_filter(body) for body in dump(RTM_GETTFILTER, TCMSG.pack(0, index, 0, parent, 0)))
    return [entry for entry in entries if entry]


def dump(kind: int, request: bytes, kernel: socket.socket | None = None) -> list[bytes]:
    """Return the body of every entry of a dump. `kernel` is an open socket to use. Raises HostError.

    The kernel sends a long list in several parts, and marks it as interrupted if something was added or removed between
    two of them. Such a list may lack entries that were there all the time, so it is requested again. If every attempt
    is interrupted, the entries of all attempts are returned together.
    """
    if kernel is None:
        with open_socket() as own:
            own.settimeout(_TIMEOUT_S)
            return dump(kind, request, own)
    all_entries: list[bytes] = []
    for sequence in range(1, _TRIES + 1):
        kernel.send(pack_message(kind, NLM_F_REQUEST | NLM_F_DUMP, sequence, request))
        entries, interrupted = _read_list(kernel)
        if not interrupted:
            return entries
        all_entries += entries
    return all_entries


def _read_list(kernel: socket.socket) -> tuple[list[bytes], bool]:
    """Read one dump to its end, and return its entries and whether it was interrupted."""
    entries: list[bytes] = []
    interrupted = False
    while True:
        datagram = kernel.recv(_DATAGRAM_MAX)
        for message in messages(datagram):
            if message.kind == NLMSG_ERROR:
                raise HostError("the kernel refuses to list its interfaces, addresses, qdiscs or filters")
            interrupted |= bool(message.flags & NLM_F_DUMP_INTR)
            if message.kind == NLMSG_DONE:
                return entries, interrupted
            entries.append(datagram[message.begin : message.end])


def _interface(head: bytes, own: Mapping[int, bytes]) -> Interface:
    _, hardware_type, index, flags, _ = IFINFOMSG.unpack(head)
    kind = attributes(own.get(_LINKINFO, b"")).get(_INFO_KIND, b"")
    programs = attributes(own.get(_XDP, b""))
    return Interface(
        index,
        own.get(_IFNAME, b"").rstrip(b"\0").decode(errors="replace"),
        flags,
        number(own.get(_MTU, b"")),
        kind.rstrip(b"\0").decode(),
        0 if _BELOW_NETNS in own else number(own.get(_BELOW, b"")),
        {mode: number(programs[name]) for mode, name in _XDP_IDS.items() if name in programs},
        own.get(_ALIAS, b"").rstrip(b"\0").decode(errors="replace"),
        number(own.get(_MASTER, b"")),
        hardware_type,
    )


def _address(body: bytes) -> Address | None:
    """Parse an address message. Return None if it is not about an IP address."""
    family, prefix, flags, scope, index = IFADDRMSG.unpack_from(body)
    own = attributes(body, IFADDRMSG.size)
    raw = own.get(_IFA_LOCAL) or own.get(_IFA_ADDRESS, b"")
    if family not in (socket.AF_INET, socket.AF_INET6) or not raw:
        return None
    return Address(index, str(ip_address(raw)), scope, number(own.get(_IFA_FLAGS, b"")) or flags, prefix)


def _filter(body: bytes) -> Filter | None:
    """Parse a filter message. Return None for the head of a chain of filters, which has no options."""
    _, _, handle, _, priority_and_protocol = TCMSG.unpack_from(body)
    values = attributes(body, TCMSG.size)
    if _TCA_OPTIONS not in values or not handle:
        return None
    options = attributes(values[_TCA_OPTIONS])
    kind = values[_TCA_KIND].rstrip(b"\0").decode()
    name, program = "", 0
    if kind == "bpf":
        name = options.get(_TCA_BPF_NAME, b"").rstrip(b"\0").decode()
        program = number(options.get(_TCA_BPF_ID, b""))
    return Filter(handle, priority_and_protocol >> 16, kind, name, program)
