"""Computes how evenly gale, Maglev and a hash ring spread flows, and how many flows move when nodes change.

Nothing is timed or sampled. The runs differ in the nodes' names and weights, and in which node leaves.
"""

import argparse
import json
import random
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.hashing import Maglev, Ring, Scheme, Slots, Weights, moved, shares
from tests.support.about import about

SCHEMES: tuple[type[Slots] | type[Maglev] | type[Ring], ...] = (Slots, Maglev, Ring)
SIZES = {True: (2, 10, 100), False: (2, 3, 10, 30, 100, 300, 1_000)}  # The key is `quick`.
RUNS = {True: 2, False: 5}
WEIGHTS = {"equal": 1, "1 to 10": 10}
CHANGES = 20


@dataclass(frozen=True)
class Line:
    """A Line is one figure of one scheme and size: the median, minimum and maximum over all runs."""

    contestant: str
    weights: str
    nodes: int
    figure: str
    median: float
    low: float
    high: float
    runs: int


def lines(quick: bool) -> Iterator[Line]:
    for scheme in SCHEMES:
        for weights in WEIGHTS:
            for nodes in SIZES[quick]:
                runs = [dict(figures(scheme, weights, nodes, seed)) for seed in range(RUNS[quick])]
                for figure in runs[0]:
                    yield line(scheme.name, weights, nodes, figure, [run[figure] for run in runs])


def line(contestant: str, weights: str, nodes: int, figure: str, values: Sequence[float]) -> Line:
    median, low, high = (round(value, 6) for value in (statistics.median(values), min(values), max(values)))
    return Line(contestant, weights, nodes, figure, median, low, high, len(values))


def figures(
    scheme: type[Slots] | type[Maglev] | type[Ring], weights: str, nodes: int, seed: int
) -> Iterator[tuple[str, float]]:
    """Yield the figures of one run.

    - "worst share" is the share of the node that gets the most for its weight, divided by its fair share. 1 is best.
    - "removal" and "addition" are the flows that change their node, divided by those that have to. 1 is best.
    - "flap" and "twenty flaps" are the share of flows with another node after nodes have left and returned. 0 is best.
    """
    rng = random.Random(f"{weights} {nodes} {seed}")
    all_nodes = {number: rng.randint(1, WEIGHTS[weights]) for number in range(1, nodes + 1)}
    total = sum(all_nodes.values())
    assigner = scheme(seed)
    initial = assigner.change(all_nodes)
    yield "worst share", max(share / (all_nodes[node] / total) for node, share in shares(initial).items())

    gone = rng.choice(list(all_nodes))
    without = assigner.change({number: weight for number, weight in all_nodes.items() if number != gone})
    yield "removal", moved(initial, without) / shares(initial)[gone]
    again = assigner.change(all_nodes)
    yield "flap", moved(initial, again)
    more = assigner.change({**all_nodes, nodes + 1: 1})
    yield "addition", moved(again, more) / shares(more)[nodes + 1]
    yield "twenty flaps", moved(*_flapped(scheme(seed), all_nodes, rng))


def _flapped(
    assigner: Scheme, all_nodes: Weights, rng: random.Random
) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
    """Return the circle before and after random nodes have left and returned."""
    initial = assigner.change(all_nodes)
    away: set[int] = set()
    for _ in range(CHANGES):
        if away and (rng.random() < 0.5 or len(away) >= max(1, len(all_nodes) // 10)):
            away.remove(rng.choice(sorted(away)))
        else:
            away.add(rng.choice([number for number in all_nodes if number not in away]))
        if assigner.remembers:
            assigner.change({number: weight for number, weight in all_nodes.items() if number not in away})
    return initial, assigner.change(all_nodes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use fewer sizes and runs")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to this file")
    arguments = parser.parse_args()
    rows = list(lines(arguments.quick))
    for row in rows:
        print(
            f"{row.contestant:<8}{row.weights:<9}{row.nodes:>6}  {row.figure:<14}{row.median:>10.4f}{row.high:>10.4f}"
        )
    if arguments.json:
        metadata = about("python -m bench.spread", quick=arguments.quick)
        arguments.json.write_text(
            json.dumps({"about": metadata, "results": [asdict(row) for row in rows]}, indent=1) + "\n"
        )


if __name__ == "__main__":
    main()
