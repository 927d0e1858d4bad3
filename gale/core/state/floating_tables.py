"""Finds out which table of floating addresses continues which after an edit, and so keeps its holder and its lease."""

from collections import Counter
from collections.abc import Collection, Mapping
from functools import lru_cache

from gale.core.config.address_ranges import bounds
from gale.core.config.service import FloatingAddress, in_ranges
from gale.core.state.cluster_state import ClusterState
from gale.core.versions import EDITED_TABLES_SINCE

Tables = tuple[FloatingAddress, ...]


def table_indexes(tables: Tables, addresses: Collection[str]) -> dict[str, int]:
    """Return the index of the table that has each of these addresses, and leave out those that none has."""
    listed = {ip: index for index, table in enumerate(tables) for ip in (*table.public, *table.source)}
    return in_ranges(tables, addresses) | {ip: listed[ip] for ip in addresses if ip in listed}


@lru_cache(maxsize=16)
def successors(before: Tables, after: Tables) -> Mapping[int, int]:
    """Map the index of each table that continues to its index in `after`. No two tables get the same successor.

    A table continues in the one that has its source, or else in the one that has most of its addresses.
    """
    both = (*before, *after)
    sources = {ip for table in both for ip in table.source}
    addresses = sources.union(*((*table.public, *(str(bounds(text)[0]) for text in table.ranges)) for table in both))
    was, now = table_indexes(before, addresses), table_indexes(after, addresses)
    shared = Counter[tuple[int, int]]()
    for ip in was.keys() & now.keys():
        shared[was[ip], now[ip]] += len(addresses) if ip in sources else 1
    pairs: dict[int, int] = {}
    for old, new in sorted(shared, key=lambda pair: (-shared[pair], pair)):
        if old not in pairs and new not in pairs.values() and before[old].routed == after[new].routed:
            pairs[old] = new
    return pairs


def continued(before: Tables, after: Tables) -> dict[str, FloatingAddress]:
    """Return each table of `before` that continues, by the name of its successor."""
    return {after[new].name: before[old] for old, new in successors(before, after).items()}


def kept_assignments(state: ClusterState, before: Tables, after: Tables) -> dict[str, str]:
    """Return the former name of each floating address that keeps its assignment."""
    if state.config_in_log and not state.why_unsupported(EDITED_TABLES_SINCE):
        return {name: old.name for name, old in continued(before, after).items()}
    return {new.name: new.name for new in after if any(map(new.same, before))}
