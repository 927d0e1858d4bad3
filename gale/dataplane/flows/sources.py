"""Gives each SNAT address a stable number, and keeps these numbers in the BPF map `sources`.

The map matters when routers spread clients over all load balancers (ECMP, `announce = "route"`). A listener then has no
single SNAT address, so each l4 flow records the number of its own. A number keeps its addresses for as long as they are
configured, across restarts and changes of the configuration. Number 0 is this load balancer's own address.

A source's number is its key in the map. It is unrelated to the index of its floating address in the configuration.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.encoding.address import packed, version
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap

_NO_ADDRESS = bytes(16)
_ENTRY = struct.Struct("=32sI4x")
"""This is `struct source` of bpf/abi.h: an IPv4 address, an IPv6 address, and the number of the floating address."""
_KEY = 32
"""The two addresses take this many bytes of an entry."""


def number_sources(wanted: Sequence[bytes], before: Mapping[int, bytes], capacity: int) -> dict[int, int]:
    """Assign a number to each source, and return the source's index in `wanted` for each number.

    `before` has the numbers that the previous programs used. The numbers of sources that are gone are reused last,
    because flows may still refer to them. Numbers start at 1, and 0 stands for this load balancer's own address.
    """
    index_of = {addresses: index for index, addresses in enumerate(wanted)}
    numbers = {number: index_of[addresses] for number, addresses in before.items() if addresses in index_of}
    new = [index for index in range(len(wanted)) if index not in numbers.values()]
    free = [number for number in range(1, capacity) if number not in before]
    gone = [number for number in before if number not in numbers]
    if len(new) > len(free) + len(gone):
        raise DataplaneError(f"{len(wanted)} floating addresses: at most {capacity - 1} are possible")
    return numbers | dict(zip((*free, *gone), new, strict=False))


def write_sources(table: BpfMap, settings: DataplaneSettings, old: BpfMap | None) -> None:
    """Fill the map. `old` is the map of the previous programs, whose numbers are kept."""
    configured = [
        (floating_number, source_key(floating.source))
        for floating_number, floating in enumerate(settings.floating, start=1)  # In the map, 0 means "not floating".
        if floating.source
    ]
    before = numbered_sources(old)
    positions = number_sources([addresses for _, addresses in configured], before, table.max_entries)
    # A source that gains or loses an IP version gets another number, and its flows stay with its floating address.
    owners = {packed(ip): number for number, entry in enumerate(settings.floating, start=1) for ip in entry.source}
    entries = {n: _ENTRY.pack(key, owners.get(key[:16]) or owners.get(key[16:], 0)) for n, key in before.items()}
    for number, position in positions.items():
        floating_number, addresses = configured[position]
        entries[number] = _ENTRY.pack(addresses, floating_number)
    entries[0] = _ENTRY.pack(source_key(filter(None, (settings.source_address, settings.source_address6))), 0)
    for number, entry in entries.items():
        table.update(number, entry)


def numbers_of(floating: Iterable[FloatingAddress], table: BpfMap | None) -> dict[int, int]:
    """Return the number of each floating address's source, by the index of the floating address."""
    numbers = {addresses: number for number, addresses in numbered_sources(table).items()}
    return {
        index: numbers[key] for index, address in enumerate(floating) if (key := source_key(address.source)) in numbers
    }


def numbered_sources(table: BpfMap | None) -> dict[int, bytes]:
    """Return the addresses of each source by number, without this load balancer's own."""
    if table is None:
        return {}
    values = {number: (table.lookup(number) or b"")[:_KEY] for number in range(1, table.max_entries)}
    return {number: addresses for number, addresses in values.items() if any(addresses)}


def source_key(source: Iterable[str]) -> bytes:
    """Return the addresses of a source as the map and the messages between load balancers have them."""
    by_version = {version(address): packed(address) for address in source}
    return by_version.get(4, _NO_ADDRESS) + by_version.get(6, _NO_ADDRESS)
