"""Finds the addresses that have clients, so that a new holder announces them first."""

from collections.abc import Iterator

from gale.dataplane.flows.entry_state import flags, flags_of
from gale.dataplane.flows.table import is_port_reusable
from gale.dataplane.listeners import Directory
from gale.dataplane.settings import PROTOCOLS
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

_SLICE_ENTRIES = 8_192  # more than a scan of flows takes at a time, because announcements wait for this search


def active_addresses(returns: BpfMap, directory: Directory) -> Iterator[list[str]]:
    """For each slice of the flow table, IPv4 addresses with open or recent flows. The last holder has told them.

    Flows lie at random, so the busiest addresses tend to come first. Those of l2 and l3, which have no flows, follow.
    """
    entries = {number: each for number, each in directory.entries.items() if each.floating and ":" not in each.address}
    sought, used = {number for number, each in entries.items() if each.mode == "l4"}, flags()["used"]
    for first in range(0, returns.max_entries, _SLICE_ENTRIES):
        if not sought:
            break
        part = returns.mapped(first, min(_SLICE_ENTRIES, returns.max_entries - first))
        indexes = part.find("listener", sought)
        words, listeners, now, found = part.column("word"), part.column("listener"), jiffies.now(), []
        for word, number in ((words[index], listeners[index]) for index in indexes):
            is_flow = number in sought and flags_of(word) & used
            if is_flow and not is_port_reusable(word, PROTOCOLS[entries[number].protocol], now):
                sought.remove(number)
                found.append(entries[number].address)
        yield found
    yield [each.address for each in entries.values() if each.mode != "l4"]
