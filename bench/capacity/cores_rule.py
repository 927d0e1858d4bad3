"""Writes the manual's worked example of how many cores some traffic needs. It does no I/O."""

from math import ceil
from statistics import median

from bench.capacity.cases import GALE
from bench.capacity.results import Results, capacity
from bench.capacity.summary import amount
from bench.tables import grid, short

REQUESTS, CONNECTIONS, DOWNLOAD_GBIT = 200_000, 10_000, 5
MARGIN = 2
"""The rule in docs/PERFORMANCE.md doubles the sum, to allow for the card's driver and for peaks."""


def example(results: Results) -> str:
    """Return the example as a table. It divides the rounded figures, so that a reader gets the same result."""
    lasting = [round_.holder for round_ in results.lasting]
    traffic = {
        "requests": (REQUESTS, capacity(results.cases["requests"][GALE])),
        "new lasting connections": (CONNECTIONS, capacity(lasting)),
        "download, Gbit": (DOWNLOAD_GBIT, capacity(results.cases["download"][GALE])),
    }
    shares = {label: round(needed / float(f"{each:.2g}"), 2) for label, (needed, each) in traffic.items()}
    rows = [[label, short(needed), amount(each), f"{shares[label]:.2f}"] for label, (needed, each) in traffic.items()]
    total = sum(shares.values())
    daemon_rate = median(turn.rate / turn.daemon for turn in lasting)
    return (
        f"{grid(['per second', 'your peak', 'one core', 'cores'], rows)}\n"
        f"The sum is {total:.2f}, so this machine needs {ceil(MARGIN * total) + 1} cores. gale-lb replicates on one"
        f" thread, which about {amount(daemon_rate)} new lasting connections a second would fill.\n"
    )
