"""Keeps the numbers of open flows that `balance = "least_connections"` compares (bpf/member_selection.c).

The packet path only counts up. A walk through the flow table replaces each number, so none can drift.
"""

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice

from gale.dataplane.programs.program import COUNT_FLOWS_PROGRAM, Program
from gale.linux.bpf.test_run import run_program

ENTRIES_PER_RUN = 256  # RECOUNTED_A_RUN
RUNS_PER_STEP = 64


class ConnectionCounts:
    def __init__(self, program: Program) -> None:
        self._program = program
        self.left_out = 0  # members
        self._slots: dict[bytes, Counter[int]] = {}  # by slot table

    def recount(self, tables: Mapping[int, bytes]) -> Iterator[None]:
        """Yields between short steps. `tables`: the slots of each such service, by its number."""
        loads, known = self._program.maps["connection_counts"], self._slots
        self._slots, wanted = {}, dict[int, int]()
        for service, table in tables.items():
            self._slots[table] = known[table] = known.get(table) or Counter(memoryview(table).cast("H"))
            wanted |= {service << 16 | node: slots for node, slots in known[table].items() if node}
            yield
        self.left_out = max(0, len(wanted) - loads.max_entries)
        wanted = dict(islice(wanted.items(), loads.max_entries))
        for key in {int.from_bytes(key, sys.byteorder) for key, _ in loads.items()} - wanted.keys():
            loads.delete(key)
        before = {}
        for key, slots in wanted.items():
            before[key] = loads[key].open if loads.lookup(key) else 0
            loads[key] = loads.Leaf(open=before[key], slots=slots)
            yield
        for first in range(
            0, self._program.maps["returns"].max_entries if wanted else 0, ENTRIES_PER_RUN * RUNS_PER_STEP
        ):
            run_program(
                self._program.fds[COUNT_FLOWS_PROGRAM], bytes(14) + first.to_bytes(4, sys.byteorder), RUNS_PER_STEP
            )
            yield
        for key, slots in wanted.items():
            load = loads[key]  # a flow that opened during the walk may count twice, until the next one
            loads[key] = loads.Leaf(open=load.counted + load.open - before[key], slots=slots)
            yield
