"""Reads and writes the BPF map `directory`, in which the packet path looks up listeners.

The map has a single value, which holds a hash table with chaining. gale-lb changes that value in place through shared
memory while packets are being looked up in it, so the order of the stores matters.
"""

import ctypes
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from gale.dataplane.encoding.address import packed, unpacked, version
from gale.dataplane.listening.directory import (
    NO_LISTENER,
    NO_SERVICE,
    STAMP_LAG_S,
    Directory,
    ListenerEntry,
    idle_jiffies,
    service_tag,
)
from gale.dataplane.settings import MODES, PROTOCOLS, ListenerOption, Splicing
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies

CHAIN_MAX = 64  # The packet path follows a chain for at most this many listeners (bpf/lookup/listeners.c).
_CHAINS, _FACTOR = 1 << 16, 0x9E3779B97F4A7C15
_DENY_ALL = 8  # No access list has this digest, so it admits no client.
_FULL_PATH_OPENS, _FULL_PATH_TRACKS = 32, 64  # These are bits of enum listener_option in bpf/abi.h.
_FULL_PATH = _FULL_PATH_OPENS | _FULL_PATH_TRACKS
_BYPASSED = 32  # This is a bit of enum splicing_option.
_TRACKING_OPTIONS = int(ListenerOption.PROXY_PROTOCOL | ListenerOption.LOGGED)
_BALANCING_OPTIONS = int(ListenerOption.LEAST_CONNECTIONS | ListenerOption.ROUND_ROBIN)
_PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}
_MODE_NAMES = {number: name for name, number in MODES.items()}


def _listeners(leaf: Any) -> Any:
    """Return the whole array of listeners, which continues in the field `more`."""
    kind = type(leaf.listeners)._type_
    count = len(leaf.listeners) + len(getattr(leaf, "more", ())) // ctypes.sizeof(kind)
    return (kind * count).from_buffer(leaf, type(leaf).listeners.offset)


def read(leaf: Any, now: int = 0) -> Directory:
    """Return the directory that a value of the map holds. An older gale-lb may have written it, without the newer
    fields.

    `now` is used as the time of a listener's change if the value does not record one.
    """
    first = struct.unpack(f"={_CHAINS}H", bytes(leaf.first))
    listeners = _listeners(leaf)
    chained: dict[int, None] = {}
    for number in filter(None, first):
        while number != NO_LISTENER and number not in chained:
            chained[number] = None
            number = listeners[number].next
    changed = struct.unpack(f"={len(listeners)}I", bytes(leaf.changed)) if hasattr(leaf, "changed") else None
    options = memoryview(bytes(getattr(leaf, "all_options", bytes(4 * len(listeners))))).cast("I")
    entries = {}
    ticks_per_s = jiffies.per_second()
    for number in range(1, len(listeners)):
        entry = listeners[number]
        if entry.protocol not in _PROTOCOL_NAMES or entry.mode not in _MODE_NAMES:  # The entry is empty.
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
            options=ListenerOption(getattr(entry, "options", 0) & ~_FULL_PATH | options[number]),
            access=getattr(entry, "access", 0),
            idle_timeout_s=max(0, getattr(entry, "idle_timeout", 0) // ticks_per_s - STAMP_LAG_S),
            splicing=Splicing(getattr(entry, "splicing", 0) & ~_BYPASSED),
            bypass=bool(getattr(entry, "splicing", 0) & _BYPASSED),
        )
    # If gale-lb was killed in the middle of a change, a chain may have the same destination twice. Packets find the
    # first one.
    served = {entries[number].key: number for number in reversed(chained) if number in entries}
    # The map does not show which named listeners get new flows, so all count as served unless their service is gone.
    named = [number for number, entry in entries.items() if entry.named and entry.service != NO_SERVICE]
    entries |= {number: replace(entries[number], served=True) for number in (*served.values(), *named)}
    tags = memoryview(bytes(getattr(leaf, "service_tags", b""))).cast("Q")
    services = {entry.service for entry in entries.values() if entry.served and entry.service < len(tags)}
    return Directory(entries, tags={tags[number]: number for number in services})


def stored_options(entry: ListenerEntry) -> int:
    """Return a listener's options, together with the flags that tell the fast paths which packets to leave alone.

    Add a feature here if it has to see the first packet of a flow, or every packet that changes its state.
    """
    options = int(entry.options)
    has_anchors = entry.affinity and entry.mode == "l4"
    if options & _TRACKING_OPTIONS or entry.splicing or entry.previous or (has_anchors and entry.protocol == "tcp"):
        return options | _FULL_PATH_OPENS | _FULL_PATH_TRACKS
    return options | _FULL_PATH_OPENS if options & _BALANCING_OPTIONS or entry.bypass or has_anchors else options


def chain_of(address: str, port: int) -> int:
    """Return the hash chain of a destination, as first_listener() in bpf/abi.h computes it."""
    high, low = struct.unpack("=2Q", packed(address))
    mixed = (high * _FACTOR + low) % (1 << 64)
    return int(((mixed ^ mixed >> 32) * _FACTOR >> 48) + socket.htons(port)) % _CHAINS


def write(directory: Directory, leaf: Any, own: Mapping[int, str], old: Directory | None = None) -> None:
    """Write a directory into a value of the map that holds `old`, or that is empty. `own` has the load balancer's own
    address for each IP version.

    A packet finds its listener between any two stores: an entry is complete before a chain refers to it, and a
    successor is in the chain before its predecessor leaves. It raises DataplaneError if a chain gets too long.
    """
    before = old.entries if old else {}
    value = _Value(leaf, own)
    changed = {number: entry for number, entry in directory.entries.items() if before.get(number) is not entry}
    linked = {number for number in changed if number in before and before[number].chained}
    for name, number in directory.numbers.items() - (old.numbers.items() if old else set()):
        value.tags[number] = service_tag(name)
    for number, entry in changed.items():
        if entry.served:
            value.fill(number, entry)
            if entry.chained and number not in linked:
                value.link(number, entry)
    for number, entry in changed.items():
        if not entry.served:
            if number in linked:
                value.unlink(number, entry)
            value.fill(number, entry)
    for number in before.keys() - directory.entries.keys():
        # `read` takes this as empty, while a packet in flight still finds the other fields.
        value.listeners[number].protocol = 0


def write_named(directory: Directory, leaf: Any, own: Mapping[int, str], old: Directory) -> None:
    """Write only the new named listeners of a directory. No packet finds them until a server name leads there."""
    value = _Value(leaf, own)
    for number in directory.named:
        if number not in old.entries:
            value.fill(number, directory.entries[number])


class _Value:
    """A _Value gives access to the listeners and hash chains inside one value of the map."""

    def __init__(self, leaf: Any, own: Mapping[int, str]) -> None:
        self.listeners = _listeners(leaf)
        self._own = own
        self._first = memoryview(leaf.first).cast("B").cast("H")
        self._changed = memoryview(leaf.changed).cast("B").cast("I")
        self._options = memoryview(leaf.all_options).cast("B").cast("I")
        self.tags = memoryview(leaf.service_tags).cast("B").cast("Q")

    def fill(self, number: int, entry: ListenerEntry) -> None:
        """Store the fields of one listener, without linking it into a chain."""
        target = self.listeners[number]
        if target.service != entry.service and target.access != entry.access:
            target.access = _DENY_ALL  # Otherwise one service would have the other's access list for a moment.
        memoryview(target.address).cast("B")[:] = packed(entry.address)
        memoryview(target.source).cast("B")[:] = packed(entry.source or self._own.get(version(entry.address)) or "::")
        target.port = socket.htons(entry.port)
        target.target_port = socket.htons(entry.target_port)
        target.floating = entry.floating
        target.own = not entry.source
        target.affinity = entry.affinity
        options = stored_options(entry) & 0xFF  # The others are only in `all_options`.
        # A feature's packets leave the fast paths before it is switched on, and return after it is switched off.
        target.options = options | (target.options & _FULL_PATH)
        self._options[number] = entry.options
        target.idle_timeout = idle_jiffies(entry.idle_timeout_s)
        self._changed[number] = entry.changed
        target.service = entry.service
        target.earlier = entry.previous
        target.tunnel = entry.tunnel
        target.mode = MODES[entry.mode]
        target.protocol = PROTOCOLS[entry.protocol]
        # The dispatcher's list must not hold for the other services of the port for a moment.
        target.splicing = entry.splicing | (target.splicing & (Splicing.OWN_LIST | _BYPASSED))
        target.access = entry.access
        target.rest = number if entry.chained and not entry.is_placeholder else NO_LISTENER
        target.splicing = entry.splicing | entry.bypass * _BYPASSED
        target.options = options

    def link(self, number: int, entry: ListenerEntry) -> None:
        """Put a listener at the head of its chain."""
        chain = chain_of(entry.address, entry.port)
        if len(list(self._walk(chain))) == CHAIN_MAX:
            raise DataplaneError(
                f"{entry.address} port {entry.port}: {CHAIN_MAX} listeners have the same hash: choose another"
            )
        self.listeners[number].next = self._first[chain]
        self._first[chain] = number

    def unlink(self, number: int, entry: ListenerEntry) -> None:
        """Take a listener out of its chain. The entry keeps its `next`, because a packet may be reading it."""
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
