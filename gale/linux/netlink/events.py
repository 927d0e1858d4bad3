"""Receives the kernel's notifications about changes of neighbours, routes, interfaces and addresses."""

import asyncio
import errno
import select
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass

from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import open_socket
from gale.linux.netlink.messages import IFINFOMSG, MAC_KNOWN, NDMSG, RTMSG, Neighbour, attributes, messages
from gale.linux.netlink.socket_filter import Instruction, attach_filter

# linux/rtnetlink.h
_GROUPS = (1, 3, 5, 7, 8, 9, 11, 19, 32)
"""These groups report links and neighbours, the addresses, routes and rules of both IP versions, and next hops."""
_ALARM_GROUPS = (1, 4, 5, 8, 9, 19)
"""These groups report links, qdiscs with their filters, and the addresses and rules of both IP versions."""
_ALARM_DATAGRAMS_MAX = 1000
REREAD_S = 10.0
"""What was read from the kernel is read again after this long, because a few changes cause no event."""


_LENGTHS = {socket.AF_INET: 4, socket.AF_INET6: 16}  # These are the lengths of an address in bytes.
_SO_RCVBUFFORCE = 33
BUFFER = 4 << 20
_DATAGRAM_MAX = 1 << 16


@dataclass(frozen=True, slots=True)
class NeighbourLearned:
    """NeighbourLearned says that the kernel knows the MAC address of a neighbour."""

    neighbour: Neighbour
    mac: bytes


@dataclass(frozen=True, slots=True)
class RouteChanged:
    """RouteChanged says that the route for the first `bits` bits of `prefix` was added, changed or removed."""

    prefix: bytes
    bits: int


@dataclass(frozen=True, slots=True)
class LinkChanged:
    """LinkChanged says that the interface with this index was added, changed or removed."""

    index: int


@dataclass(frozen=True, slots=True)
class EverythingChanged:
    """EverythingChanged says that events were lost, or that a change may affect any route."""


Event = NeighbourLearned | RouteChanged | LinkChanged | EverythingChanged


class Monitor:
    """A Monitor receives the events that can change a next hop. `buffer` is its socket's buffer size in bytes."""

    def __init__(self, buffer: int = BUFFER) -> None:
        self._kernel = open_socket(groups=_GROUPS)
        self._kernel.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, buffer)

    def fileno(self) -> int:
        return self._kernel.fileno()

    def close(self) -> None:
        self._kernel.close()

    def read(self, most: int = 256) -> Iterator[Event]:
        """Yield the events since the last call, from at most `most` datagrams."""
        for datagram in _receive(self._kernel, most):
            if datagram is None:
                yield EverythingChanged()
                continue
            for message in messages(datagram):
                if event := _event(message.kind, datagram, message.begin, message.end):
                    yield event


class ChangeAlarm:
    """A ChangeAlarm notices that something has changed, without finding out what.

    By default it watches interfaces, qdiscs, filters, addresses and rules. `only` is a socket filter for the events.
    """

    def __init__(self, groups: Iterable[int] = _ALARM_GROUPS, only: Sequence[Instruction] = ()) -> None:
        self._kernel = open_socket(groups=groups)
        if only:
            attach_filter(self._kernel, only)

    def close(self) -> None:
        self._kernel.close()

    def has_changed(self) -> bool:
        """Return whether something has changed since the last call."""
        return sum(1 for _ in _receive(self._kernel, _ALARM_DATAGRAMS_MAX)) > 0

    async def wait(self) -> None:
        """Wait until something has changed."""
        loop = asyncio.get_running_loop()
        while True:
            readable = asyncio.Event()
            # The reader is added anew each time, because uvloop removes it when the socket reports lost events.
            loop.add_reader(self._kernel.fileno(), readable.set)
            try:
                await readable.wait()
            finally:
                loop.remove_reader(self._kernel.fileno())
            if self.has_changed():
                return


class Freshness:
    """A Freshness lets a poll skip its requests while no interface, address, route or neighbour has changed.

    Create it before the first request. Lost events count as a change. Its socket therefore needs room for only a few
    events, and a flood of them costs nothing. `only_interfaces` makes it ignore routes and neighbours.
    """

    def __init__(self, only_interfaces: bool = False) -> None:
        self._kernel = open_socket(groups=_ALARM_GROUPS if only_interfaces else _GROUPS)
        self._kernel.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        self._events = select.poll()
        self._events.register(self._kernel, select.POLLIN)
        self._until_s = 0.0

    def close(self) -> None:
        self._kernel.close()

    @property
    def has_expired(self) -> bool:
        """Return whether anything may have changed since the last successful `renewing` began."""
        return time.monotonic() >= self._until_s or bool(self._events.poll(0))

    @contextmanager
    def renewing(self) -> Iterator[None]:
        """Enclose the requests. If they fail, or something changes meanwhile, the next poll repeats them."""
        self._until_s = 0.0
        for _ in _receive(self._kernel, _ALARM_DATAGRAMS_MAX):
            pass
        yield
        self._until_s = time.monotonic() + REREAD_S


async def watch_interfaces(changed: Callable[[], None]) -> None:
    """Call `changed` whenever some interface, qdisc, filter or address has changed, until this is cancelled."""
    with closing(ChangeAlarm()) as alarm:
        while True:
            await alarm.wait()
            changed()


def _receive(kernel: socket.socket, limit: int) -> Iterator[bytes | None]:
    """Yield up to `limit` waiting datagrams. None means that events were lost because the buffer was full."""
    for _ in range(limit):
        try:
            datagram = kernel.recv(_DATAGRAM_MAX)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            datagram = None
        yield datagram


def _event(kind: int, data: bytes, begin: int, end: int) -> Event | None:
    """Parse a message. Return None if it changes no next hop: a neighbour that expires keeps its MAC address."""
    if kind == nl.RTM_NEWNEIGH:
        return _neighbour(data, begin, end)
    if kind in (nl.RTM_NEWROUTE, nl.RTM_DELROUTE):
        return _route(data, begin, end)
    if kind in (nl.RTM_NEWLINK, nl.RTM_DELLINK):
        _, _, index, _, _ = IFINFOMSG.unpack_from(data, begin)
        return LinkChanged(index)
    if kind in (nl.RTM_NEWADDR, nl.RTM_DELADDR, nl.RTM_NEWRULE, nl.RTM_DELRULE, nl.RTM_NEWNEXTHOP, nl.RTM_DELNEXTHOP):
        return EverythingChanged()
    return None


def _neighbour(data: bytes, begin: int, end: int) -> NeighbourLearned | None:
    family, index, state, _ = NDMSG.unpack_from(data, begin)
    if family not in _LENGTHS or not state & MAC_KNOWN:
        return None
    values = attributes(data, begin + NDMSG.size, end)
    return NeighbourLearned((index, values.get(nl.RTA_DST, b"")), values.get(nl.NDA_LLADDR, b""))


def _route(data: bytes, begin: int, end: int) -> RouteChanged | None:
    family, bits, _, _ = RTMSG.unpack_from(data, begin)
    if family not in _LENGTHS:
        return None
    prefix = attributes(data, begin + RTMSG.size, end).get(nl.RTA_DST, b"")
    return RouteChanged(prefix or bytes(_LENGTHS[family]), bits)
