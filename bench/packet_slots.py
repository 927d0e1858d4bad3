"""Measures how long it takes to rebalance a slot table of a thousand nodes and to write it to the BPF map."""

import statistics
import time

from bench.packet_rig import SLOTS, Rig
from gale.core.forwarding.slots import SlotTable, rebalance

NODES = 1000
CHANGES_EACH_ROUND = 5


def change_slots_ns(rounds: int) -> tuple[float, float]:
    """Return the median time of a change and its interquartile range. Nodes alternately leave and return."""
    rig = Rig("l2")
    all_nodes = dict.fromkeys(range(1, NODES + 1), 1)
    table = rebalance(SlotTable.empty(SLOTS), all_nodes)
    took = []
    for change in range(2 * CHANGES_EACH_ROUND * rounds):
        gone = 1 + change // 2
        weights = all_nodes if change % 2 else {number: 1 for number in all_nodes if number != gone}
        start = time.perf_counter_ns()
        table = rebalance(table, weights)
        rig.maps.slots.assign("bench", table.owners)
        took.append(time.perf_counter_ns() - start)
    first, median, third = statistics.quantiles(took, n=4, method="inclusive")
    return median, third - first
