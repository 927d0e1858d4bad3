"""The map `sources`: what nodes of l4 see as the client where routers lead clients to every load balancer.

Each flow names its source by a number. It therefore stays with its addresses as long as they are configured, over
restarts and changes of the configuration.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence

from gale.core.shared_config import FloatingAddress
from gale.dataplane.address import packed, version
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap

_NO_ADDRESS = bytes(16)
_ENTRY = struct.Struct("=32sI4x")
"""struct source of bpf/abi.h: an IPv4 and an IPv6 address, and the number of the floating address."""
_KEY = 32
"""So many bytes of it are the addresses."""


def number_sources(wanted: Sequence[bytes], before: Mapping[int, bytes], places: int) -> dict[int, int]:
    """Number of a source -> its place in `wanted`. `before`: the numbers of an earlier start. Numbers begin with 1.

    Numbers of sources that are gone are used last: flows may still name them. Number 0 is this load
    balancer's own address.
    """
    places_of = {addresses: place for place, addresses in enumerate(wanted)}
    numbers = {number: places_of[addresses] for number, addresses in before.items() if addresses in places_of}
    new = [place for place in range(len(wanted)) if place not in numbers.values()]
    free = [number for number in range(1, places) if number not in before]
    gone = [number for number in before if number not in numbers]
    if len(new) > len(free) + len(gone):
        raise DataplaneError(f"{len(wanted)} floating addresses: at most {places - 1} are possible")
    return numbers | dict(zip((*free, *gone), new, strict=False))


def write_sources(table: BpfMap, settings: DataplaneSettings, old: BpfMap | None) -> None:
    """Fill the map. `old`: that of an earlier start."""
    used = {place: _addresses(each.source) for place, each in enumerate(settings.floating) if each.source}
    before, places = numbered_sources(old), list(used)
    numbers = number_sources(list(used.values()), before, table.max_entries)
    entries = {number: _ENTRY.pack(addresses, 0) for number, addresses in before.items()}
    for number, at in numbers.items():
        entries[number] = _ENTRY.pack(used[places[at]], places[at] + 1)
    entries[0] = _ENTRY.pack(_addresses(filter(None, (settings.source_address, settings.source_address6))), 0)
    for number, entry in entries.items():
        table.update(number, entry)


def numbers_of(floating: Iterable[FloatingAddress], table: BpfMap | None) -> dict[int, int]:
    """Place of a floating address -> the number of its source."""
    numbers = {addresses: number for number, addresses in numbered_sources(table).items()}
    return {place: numbers[key] for place, each in enumerate(floating) if (key := _addresses(each.source)) in numbers}


def numbered_sources(table: BpfMap | None) -> dict[int, bytes]:
    """Number -> the source's addresses, without those of this load balancer itself."""
    if table is None:
        return {}
    values = {number: (table.lookup(number) or b"")[:_KEY] for number in range(1, table.max_entries)}
    return {number: addresses for number, addresses in values.items() if any(addresses)}


def _addresses(source: Iterable[str]) -> bytes:
    by_version = {version(address): packed(address) for address in source}
    return by_version.get(4, _NO_ADDRESS) + by_version.get(6, _NO_ADDRESS)
