"""Makes the TCP clients of a removed node or service reset their connections (l4).

A client that sends something gets a reset from bpf/reset.c, to which XDP passes packets of a removed node. A
client that only waits gets an old acknowledgement first. TCP answers it with an acknowledgement of its own (RFC 9293,
3.10.7.4), which gets the reset.

Another load balancer may have opened a flow and told it (sharing.py). Until its node has sent something here, its
return path has no sequence number, and there are two acknowledgements. Its way may be missing or old, so the kernel
sends them too, by its own routes.
"""

import errno
import socket
import struct
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gale.dataplane.flows.entry_state import birth_of, emptied, flags, flags_of
from gale.dataplane.hairpin.pair import VethPair
from gale.dataplane.links import hairpin_mac
from gale.dataplane.packets import ACK, PROTOCOL_TCP, TYPE_QINQ, TYPE_VLAN, frame, segment
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.struct_array import StructArray

SLICE_S = 0.004
_SLICE_ENTRIES = 8_192

_TAGS, _OUTER_8021AD = 3, 4  # bpf/abi.h
_TOLD_WAY = 8  # bpf/client_routes.c
_SEQUENCES = 1 << 32
_MACS, _ETHERNET = 12, 14  # bytes of a frame
_MAPPED = bytes(10) + b"\xff\xff"


@dataclass(frozen=True, slots=True)
class Destination:
    """What clients of a listener send to; the address has 16 bytes, as in the map."""

    address: bytes
    port: int


class ConnectionResetter:
    """Finds the clients in the table of return paths, and sends them old acknowledgements."""

    def __init__(
        self,
        returns: BpfMap,
        public_interface: str,
        birth: Callable[[int], int | None],
        destinations: Callable[[], Mapping[int, Destination]],
    ) -> None:
        """`birth`: of the node that has a number now, or None. `destinations`: of the listeners, by their numbers."""
        self._returns = returns
        self._birth = birth
        self._destinations = destinations
        self._out = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._out.bind((public_interface, 0))
        self._out.setblocking(False)
        self._interface = public_interface
        self._numbers: set[int] = set()
        """Numbers of removed nodes whose clients have not been looked for yet."""
        self._listeners: set[int] = set()
        """The same of removed listeners."""
        self._frames: Iterator[bytes | None] = iter(())
        self._unsent: bytes | None = None
        """A frame that found the interface busy."""
        self.sent = 0

    def close(self) -> None:
        self._out.close()

    def add(self, number: int) -> None:
        """The node with this number was removed. `work` looks for its clients."""
        self._numbers.add(number)

    def add_listeners(self, numbers: Iterable[int]) -> None:
        self._listeners.update(numbers)

    def send_stale_acks(self, path: Any, to: Destination) -> None:
        """To the client of one return path. Raises OSError: BlockingIOError while the interface is busy."""
        for each in stale_acks(path, to):
            self._send(each)

    def _send(self, sent: bytes) -> None:
        if sent[:4] == hairpin_mac(0)[:4]:
            with suppress(OSError):  # the hairpin is gone, and gale-lb is about to repair it
                self._out.sendto(sent, (VethPair(self._interface).far, 0))
        elif any(sent[:_MACS]):
            self._out.send(sent)
        else:
            send_by_route(sent[_ETHERNET:], self._interface)

    def work(self, slice_s: float | None = SLICE_S) -> bool:
        """Do a slice of the work, and return whether some is left. Raises OSError when nothing can be sent."""
        end = None if slice_s is None else time.monotonic() + slice_s
        while end is None or time.monotonic() < end:
            try:
                self._unsent = self._unsent or next(self._frames)
            except StopIteration:
                if self._numbers:
                    field, births, self._numbers = "number", {each: self._birth(each) for each in self._numbers}, set()
                elif self._listeners:
                    field, births, self._listeners = "listener", dict.fromkeys(self._listeners), set()
                else:
                    return False
                self._frames = self._walk(field, births, self._destinations())
                continue
            if self._unsent:
                try:
                    self._send(self._unsent)
                except BlockingIOError:  # the interface is busy
                    return True
                self.sent += 1
                self._unsent = None
        return True

    def _walk(
        self, field: str, births: Mapping[int, int | None], destinations: Mapping[int, Destination]
    ) -> Iterator[bytes | None]:
        """The frames to send, and None after each slice of the table, so that the caller can look at the clock.

        `births`: by the values of `field` that are sought, the birth of the node whose flows go on.
        """
        flag = flags()
        mask = flag["used"] | flag["locked"] | flag["established"] | flag["ended"]
        for part, indexes in entries_with(self._returns, field, births):
            for index in indexes:
                path = part.entry(index)
                is_established = flags_of(path.word) & mask == flag["used"] | flag["established"]
                is_orphan = births[getattr(path, field)] != birth_of(path.word) and path.listener in destinations
                if is_established and is_orphan and path.protocol == PROTOCOL_TCP:
                    yield from stale_acks(path, destinations[path.listener])
            yield None


def stale_acks(path: Any, to: Destination) -> tuple[bytes, ...]:
    """The frames with old acknowledgements, for the client of this return path, a `struct return_path`."""
    frame_head = bytes(path.macs)
    for index in range(path.tags & _TAGS):
        kind = TYPE_QINQ if not index and path.tags & _OUTER_8021AD else TYPE_VLAN
        frame_head += struct.pack("!H", kind) + bytes(path.vlan)[2 * index : 2 * index + 2]
    client, service = bytes(path.client), to.address
    if client.startswith(_MAPPED):
        client, service = client[len(_MAPPED) :], service[len(_MAPPED) :]
    ports = to.port, socket.ntohs(path.client_port)
    is_told = path.tags & ~(_TAGS | _OUTER_8021AD) == _TOLD_WAY
    return tuple(
        frame(head, service, client, PROTOCOL_TCP, segment(ports, sequence, 0, ACK))
        for head in ((frame_head, bytes(_MACS)) if is_told else (frame_head,))
        for sequence in old_sequences(path, 1)
    )


def old_sequences(path: Any, by: int) -> tuple[int, ...]:
    """The sequence number so many bytes before the node's first one.

    If that is unknown, two numbers: they are so far apart that no window has both.
    """
    sequence = (socket.ntohl(path.isn) - by) % _SEQUENCES
    return (sequence,) if path.isn else (sequence, (sequence + _SEQUENCES // 2) % _SEQUENCES)


def send_by_route(packet: bytes, interface: str) -> None:
    """Send an IP packet to the next hop that the kernel knows on this interface, if there is one. Raises OSError."""
    is_ipv4 = packet[0] >> 4 == 4
    family, destination = (socket.AF_INET, packet[16:20]) if is_ipv4 else (socket.AF_INET6, packet[24:40])
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as out:
        out.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        with suppress(OSError):  # for `ip rule`, if this machine has the address
            out.bind((socket.inet_ntop(family, packet[12:16] if is_ipv4 else packet[8:24]), 0))
        try:
            out.sendto(packet, (socket.inet_ntop(family, destination), 0))
        except OSError as error:
            if error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH):
                raise


def entries_with(table: BpfMap, field: str, wanted: Collection[int]) -> Iterator[tuple[StructArray, list[int]]]:
    """The table in slices, each with the indexes of the entries whose `field` is one of the wanted numbers.

    Only one slice is mapped at a time: to map all of a large table takes tens of milliseconds.
    """
    for first in range(0, table.max_entries, _SLICE_ENTRIES):
        part = table.mapped(first, min(_SLICE_ENTRIES, table.max_entries - first))
        yield part, part.find(field, wanted)


def forget(tables: Iterable[BpfMap], listeners: Collection[int]) -> Iterator[int]:
    """Empty every entry of these listeners. Yields how many there were in each slice of the tables.

    The listeners must not be served any more. Then the packet path writes to such an entry only to reuse its place.
    """
    for table in tables:
        for part, indexes in entries_with(table, "listener", listeners):
            words, count = part.column("word"), 0
            for index in indexes:
                count += bool(flags_of(words[index]) & flags()["used"])
                words[index] = emptied(words[index])
            yield count
