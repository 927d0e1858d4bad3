"""Sizes the counters by what is in use, and copies the content of maps to which new programs give another size."""

from itertools import compress
from operator import ne

from gale.dataplane.programs.program import HANDSHAKE_KINDS, NODES, SERVICES
from gale.linux.bpf.bpf_map import BpfMap


def counter_sizes(services: int, nodes: int) -> dict[str, int]:
    """Return the load-time constants for counters that have room for a third more than this many numbers."""
    services = min(max(1 << (services * 4 // 3).bit_length(), 128), SERVICES)
    nodes = min(max(1 << (nodes * 4 // 3).bit_length(), 512), NODES)
    return {"COUNTED_SERVICES": services, "HANDSHAKE_COUNTERS": HANDSHAKE_KINDS * services, "COUNTED_NODES": nodes}


def copy_counters(old: BpfMap, new: BpfMap, copied: dict[int, tuple[int, ...]]) -> None:
    """Add what the old map has counted since the last call to the new one. `copied` keeps the totals in between."""
    for number, totals in old.totals(range(new.max_entries)).items():
        if totals != (before := copied.get(number, (0,) * len(totals))):
            words = memoryview(bytearray(new.read(number, 1))).cast("Q")
            for index, (total, earlier) in enumerate(zip(totals, before, strict=True)):
                words[index] += total - earlier if total >= earlier else total  # The counter may have been reset.
            new[number], copied[number] = words, totals


def copy_cookies(old: BpfMap, new: BpfMap, copied: bytearray, is_in_use: bool) -> None:
    """Copy the changed words of a cookie filter (bpf/proxy/syn_cookies.c) to all words that have the same keys."""
    if (content := old.mmap()[: 8 * old.max_entries]) != (before := bytes(copied).ljust(len(content), b"\0")):
        words, target = memoryview(content).cast("Q"), memoryview(new.mmap()).cast("Q")
        # Where a copy could erase a cookie, all bits below the epoch are set, which can only cause false matches.
        added = (1 << 48) - 1 if is_in_use or new.max_entries < old.max_entries else 0
        for index in compress(range(len(words)), map(ne, words, memoryview(before).cast("Q"))):
            for place in range(index % new.max_entries, new.max_entries, len(words)):
                target[place] = words[index] | added
        copied[:] = content
