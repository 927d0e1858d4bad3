"""Frees the numbers of listeners that are no longer served, once their flows of l4 are over."""

from collections.abc import Mapping
from dataclasses import replace

from gale.core.steps import Steps
from gale.dataplane.flows.table import flow_filter, forget, matching_flows, slices
from gale.dataplane.listeners import NO_SERVICE, ListenerEntry
from gale.dataplane.maps import Maps
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.types import FlowChoice


class RetiredListeners:
    """A listener goes at the second look at the earliest. By then ending.py has reset its connections."""

    def __init__(self, maps: Maps, tables: Mapping[str, BpfMap]) -> None:
        self._maps, self._flows, self._returns = maps, tables["flows"], tables["returns"]
        self._seen: dict[int, ListenerEntry] = {}

    def sweep(self) -> Steps[None]:
        directory, seen = self._maps.directory, self._seen
        self._seen = {
            number: entry
            for number, entry in directory.entries.items()
            if entry.service == NO_SERVICE or (not entry.served and entry.mode == "l4")
        }
        due = {number for number, entry in self._seen.items() if seen.get(number) is entry}
        gone = {number for number in due if seen[number].service == NO_SERVICE}
        idle = due - gone  # earlier listeners of services that go on
        wanted = replace(flow_filter(FlowChoice(), directory, self._maps.generation), listeners=idle)
        for part in slices(self._returns) if idle else ():
            idle -= {
                part.entry(at).listener for at, state in matching_flows(part, wanted, jiffies.now()) if state != "ended"
            }
            yield
        for _ in forget((self._flows, self._returns), gone) if gone else ():
            yield
        # An idle one leaves its service now, so that no change can bring it back while its flows are removed.
        directory = self._maps.directory
        left = {
            number: replace(seen[number], service=NO_SERVICE)
            for number in idle
            if directory.entries.get(number) is seen[number]
        }
        if gone or left:
            directory = directory.without(gone | left.keys())
            self._maps.write_directory(replace(directory, entries={**directory.entries, **left}))
