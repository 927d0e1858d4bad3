"""The value of the BPF map `directory`: a hash table of listeners, which changes while packets are looked up in it."""

import ctypes
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from gale.dataplane.address import packed, unpacked, version
from gale.dataplane.listeners import NO_LISTENER, Directory, ListenerEntry
from gale.dataplane.settings import MODES, PROTOCOLS, ListenerOption
from gale.errors import DataplaneError

CHAIN_MAX = 64  # as in bpf/listeners.c
_CHAINS, _FACTOR = 1 << 16, 0x9E3779B97F4A7C15
_DENY_ALL = 8  # no access list has this digest
_PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}
_MODE_NAMES = {number: name for name, number in MODES.items()}


def _listeners(leaf: Any) -> Any:
    """The map's array of listeners, whole: it goes on in the field `more`."""
    kind = type(leaf.listeners)._type_
    count = len(leaf.listeners) + len(getattr(leaf, "more", ())) // ctypes.sizeof(kind)
    return (kind * count).from_buffer(leaf, type(leaf).listeners.offset)


def read(leaf: Any, now: int = 0) -> Directory:
    """Reads the map's one value. An older build may have written it, without newer fields.

    `now` stands for the time of a change where the value has none.
    """
    first, listeners = struct.unpack(f"={_CHAINS}H", bytes(leaf.first)), _listeners(leaf)
    chained: dict[int, None] = {}
    for number in filter(None, first):
        while number != NO_LISTENER and number not in chained:
            chained[number] = None
            number = listeners[number].next
    changed = struct.unpack(f"={len(listeners)}I", bytes(leaf.changed)) if hasattr(leaf, "changed") else None
    entries = {}
    for number in range(1, len(listeners)):
        entry = listeners[number]
        if entry.protocol not in _PROTOCOL_NAMES or entry.mode not in _MODE_NAMES:  # it is empty
            continue
        previous = getattr(entry, "earlier", NO_LISTENER)
        changed_by_default = now if previous else 0
        entries[number] = ListenerEntry(
            address=unpacked(bytes(entry.address)),
            port=socket.ntohs(entry.port),
            protocol=_PROTOCOL_NAMES[entry.protocol],
            mode=_MODE_NAMES[entry.mode],
            target_port=socket.ntohs(entry.target_port),
            tunnel=entry.tunnel,
            previous=previous,
            served=False,
            service=entry.service,
            changed=changed[number] if changed else changed_by_default,
            source=unpacked(bytes(entry.source)) if hasattr(entry, "source") and not entry.own else "",
            floating=getattr(entry, "floating", 0),
            affinity=bool(getattr(entry, "affinity", 0)),
            options=ListenerOption(getattr(entry, "options", 0)),
            access=getattr(entry, "access", 0),
        )
    # After a kill in the middle of a change, a chain may have a destination twice. Packets find the first.
    served = {entries[number].key: number for number in reversed(chained) if number in entries}
    return Directory(entries | {number: replace(entries[number], served=True) for number in served.values()})


def chain_of(address: str, port: int) -> int:
    """As first_listener() in bpf/abi.h."""
    high, low = struct.unpack("=2Q", packed(address))
    mixed = (high * _FACTOR + low) % (1 << 64)
    return int(((mixed ^ mixed >> 32) * _FACTOR >> 48) + socket.htons(port)) % _CHAINS


def write(directory: Directory, leaf: Any, own: Mapping[int, str], old: Directory | None = None) -> None:
    """Change a value that holds `old`, or nothing. `own`: the load balancer's own addresses, by IP version.

    A packet finds its listener between any two stores: an entry is whole before a chain names it, and a successor is in
    the chain before its predecessor leaves. Raises DataplaneError if a chain gets too long.
    """
    before, value = old.entries if old else {}, _Value(leaf, own)
    changed = {number: entry for number, entry in directory.entries.items() if before.get(number) is not entry}
    linked = {number for number in changed if number in before and before[number].served}
    for number, entry in changed.items():
        if entry.served:
            value.fill(number, entry)
            if number not in linked:
                value.link(number, entry)
    for number, entry in changed.items():
        if not entry.served:
            if number in linked:
                value.unlink(number, entry)
            value.fill(number, entry)
    for number in before.keys() - directory.entries.keys():
        value.listeners[number].protocol = 0  # empty for `read`; a packet on its way still finds the rest


class _Value:
    def __init__(self, leaf: Any, own: Mapping[int, str]) -> None:
        self.listeners, self._own = _listeners(leaf), own
        self._first = memoryview(leaf.first).cast("B").cast("H")
        self._changed = memoryview(leaf.changed).cast("B").cast("I")

    def fill(self, number: int, entry: ListenerEntry) -> None:
        target = self.listeners[number]
        if target.service != entry.service and target.access != entry.access:
            target.access = _DENY_ALL  # or one service would have the other's list for a moment
        memoryview(target.address).cast("B")[:] = packed(entry.address)
        memoryview(target.source).cast("B")[:] = packed(entry.source or self._own.get(version(entry.address)) or "::")
        target.port, target.target_port = socket.htons(entry.port), socket.htons(entry.target_port)
        target.floating, target.own, target.affinity = entry.floating, not entry.source, entry.affinity
        target.options = entry.options
        self._changed[number], target.service, target.earlier = entry.changed, entry.service, entry.previous
        target.tunnel, target.mode, target.protocol = entry.tunnel, MODES[entry.mode], PROTOCOLS[entry.protocol]
        target.access = entry.access

    def link(self, number: int, entry: ListenerEntry) -> None:
        chain = chain_of(entry.address, entry.port)
        if len(list(self._walk(chain))) == CHAIN_MAX:
            raise DataplaneError(
                f"{entry.address} port {entry.port}: {CHAIN_MAX} listeners have the same hash: choose another"
            )
        self.listeners[number].next = self._first[chain]
        self._first[chain] = number

    def unlink(self, number: int, entry: ListenerEntry) -> None:
        """The entry keeps its `next`, for a packet that is looking at it."""
        chain, following = chain_of(entry.address, entry.port), self.listeners[number].next
        if self._first[chain] == number:
            self._first[chain] = following
        for other in self._walk(chain):
            if other.next == number:
                other.next = following

    def _walk(self, chain: int) -> Iterator[Any]:
        number = self._first[chain]
        for _ in range(CHAIN_MAX):
            if not NO_LISTENER < number < len(self.listeners):
                return
            yield self.listeners[number]
            number = self.listeners[number].next
