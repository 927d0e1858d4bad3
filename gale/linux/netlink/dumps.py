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
_IFNAME, _MTU, _BELOW, _LINKINFO, _ALIAS, _EXT_MASK, _BELOW_NETNS, _XDP = 3, 4, 5, 18, 20, 29, 37, 43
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
    index: int
    name: str
    flags: int
    mtu: int
    kind: str = ""
    """Such as "vlan" or "veth"; empty for a network card."""
    below: int = 0
    """Index of the interface that it is stacked on; 0 if there is none in this network namespace."""
    xdp: Mapping[str, int] = field(default_factory=dict)
    """Mode ("native" or "generic") -> id of the XDP program that is attached in it."""
    alias: str = ""


@dataclass(frozen=True, slots=True)
class Address:
    interface: int
    address: str
    scope: int
    flags: int
    """IFA_F_* of linux/if_addr.h."""
    prefix: int = 0
    """The length of its network's prefix."""

    @property
    def version(self) -> int:
        return 6 if ":" in self.address else 4

    @property
    def is_stable(self) -> bool:
        """Other machines can rely on it. An IPv6 address may be temporary (RFC 8981), deprecated or tentative."""
        return self.version == 4 or not self.flags & (_TEMPORARY | _DEPRECATED | _TENTATIVE | _TAKEN)

    @property
    def taken(self) -> bool:
        """Another machine has this IPv6 address."""
        return self.version == 6 and bool(self.flags & _TAKEN)


@dataclass(frozen=True, slots=True)
class Filter:
    """A TC filter."""

    handle: int
    priority: int
    kind: str
    """ "bpf" for a program."""
    name: str
    """The name that its owner gave the program."""
    program: int
    """The program's id."""


def interfaces() -> dict[int, Interface]:
    """Index -> interface. Raises HostError."""
    options = attribute(_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
    bodies = dump(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0) + options)
    listed = (_interface(body[: IFINFOMSG.size], attributes(body, IFINFOMSG.size)) for body in bodies)
    return {each.index: each for each in listed}


def interface(name: str, kernel: NetlinkSocket) -> Interface | None:
    """The interface with this name; None if there is none."""
    options = {_IFNAME: name.encode() + b"\0", _EXT_MASK: struct.pack("=I", _SKIP_STATISTICS)}
    (answer,) = kernel.ask(NetlinkRequest(RTM_GETLINK, IFINFOMSG.pack(0, 0, 0, 0, 0), options))
    return None if answer.error else _interface(answer.head, answer.attributes)


def addresses() -> list[Address]:
    """In the order in which they were added to their interfaces. Raises HostError."""
    listed = (_address(body) for body in dump(RTM_GETADDR, IFADDRMSG.pack(0, 0, 0, 0, 0)))
    return list(dict.fromkeys(each for each in listed if each))


def qdiscs() -> set[tuple[int, str]]:
    """Index of the interface and kind of each qdisc, such as "clsact". Raises HostError."""
    listed = set()
    for body in dump(RTM_GETQDISC, TCMSG.pack(0, 0, 0, 0, 0)):
        _, index, *_ = TCMSG.unpack_from(body)
        kind = attributes(body, TCMSG.size).get(_TCA_KIND, b"")
        listed.add((int(index), kind.rstrip(b"\0").decode()))
    return listed


def filters(index: int, parent: int) -> list[Filter]:
    """The TC filters of one direction of an interface, in the order in which packets meet them. Raises HostError."""
    entries = (_filter(body) for body in dump(RTM_GETTFILTER, TCMSG.pack(0, index, 0, parent, 0)))
    return [entry for entry in entries if entry]


def dump(kind: int, request: bytes, kernel: socket.socket | None = None) -> list[bytes]:
    """Every entry of a list, without its header. `kernel`: an open socket to use. Raises HostError.

    The kernel sends a long list in several parts, and marks it if something came or went between two of them. Then
    entries may be missing that were there all the time, so the list is requested again. If every try is marked, the
    lists of all tries are taken together.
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
    """The entries up to the message that ends the list, and whether it is marked as interrupted."""
    entries, interrupted = list[bytes](), False
    while True:
        datagram = kernel.recv(_DATAGRAM_MAX)
        for message in messages(datagram):
            if message.kind == NLMSG_ERROR:
                raise HostError("the kernel does not list its interfaces, addresses, qdiscs or filters")
            interrupted |= bool(message.flags & NLM_F_DUMP_INTR)
            if message.kind == NLMSG_DONE:
                return entries, interrupted
            entries.append(datagram[message.begin : message.end])


def _interface(head: bytes, own: Mapping[int, bytes]) -> Interface:
    _, _, index, flags, _ = IFINFOMSG.unpack(head)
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
    )


def _address(body: bytes) -> Address | None:
    """None for what is no IP address."""
    family, prefix, flags, scope, index = IFADDRMSG.unpack_from(body)
    own = attributes(body, IFADDRMSG.size)
    raw = own.get(_IFA_LOCAL) or own.get(_IFA_ADDRESS, b"")
    if family not in (socket.AF_INET, socket.AF_INET6) or not raw:
        return None
    return Address(index, str(ip_address(raw)), scope, number(own.get(_IFA_FLAGS, b"")) or flags, prefix)


def _filter(body: bytes) -> Filter | None:
    """None for the head of a chain of filters, which has no options."""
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
