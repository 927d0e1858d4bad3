"""Times a packet with one flow, many flows and new flows. Run `python -m bench.load_table` as root.

All modes alternate with l4 of version 0.3.0, and with programs that only read random entries of the flow tables. The
figures are medians for TCP over IPv4, in nanoseconds above an empty program.
"""

import argparse
import json
import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from bench.growth import QUIET, ROOT, USED, PathProcess, tree_of

RELEASED = "b15b232"
MANY = 1 << 17
ROWS = (
    ("one flow", "established", 1, 61),
    (f"{MANY:,} flows", "established", MANY, 31),
    (f"{MANY:,} flows, each after a quiet second", QUIET, MANY, 9),
    ("new flow", "new", 1, 21),
    ("new flow, in used tables", USED, 1, 15),
)
"""Each row has a label, a case of bench/growth.py, a number of open flows, and a number of rounds."""
NOW, THEN = "`l4`, floating", "the same in 0.3.0"
READS = {"one random read": "bench_read", "one in each table": "bench_read_both"}
COLUMNS = {"`l2`": "l2", "`l3`": "l3", "`l4`": "l4", NOW: "floating"}


def row(sides: Mapping[str, PathProcess], case: str, flows: int, rounds: int) -> dict[str, float]:
    """Time one case for every column.

    l2 and l3 keep no flows, so for them a quiet flow is an established one, and used tables make no difference.
    """
    stateless = {QUIET: "established", USED: "new"}
    turns: dict[str, tuple[PathProcess, str, str | None]] = {
        name: (side, case if case in side.call("prepare", 4, "tcp", flows) else stateless[case], None)
        for name, side in sides.items()
    }
    for name, program in READS.items():
        turns[name] = sides[NOW], "established" if case == QUIET else case, program
    runs: dict[str, list[int]] = {name: [] for name in turns}
    for _ in range(rounds):
        for name, (side, *request) in turns.items():
            whole, floor = side.call("run", *request)
            runs[name].append(max(whole - floor, 1))
    ratio = median(now / then for now, then in zip(runs[NOW], runs[THEN], strict=True))
    return {name: float(median(times)) for name, times in runs.items()} | {"floating ÷ 0.3.0": round(ratio, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to this file")
    parser.add_argument("--quick", action="store_true", help="run one round, as a trial only")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    results = {}
    with tree_of(RELEASED) as then, ExitStack() as stack:
        sides = {name: stack.enter_context(closing(PathProcess(ROOT, mode))) for name, mode in COLUMNS.items()}
        sides[THEN] = stack.enter_context(closing(PathProcess(then, "floating")))
        for label, case, flows, rounds in ROWS:
            results[label] = row(sides, case, flows, 1 if arguments.quick else rounds)
            print(label, results[label], flush=True)
    if arguments.json:
        arguments.json.write_text(json.dumps({"results": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
