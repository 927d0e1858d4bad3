"""Open flows in every mode, IP version and protocol."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from e2e.plane import clients
from e2e.plane.clients import CELLS, at
from e2e.tools.clients import FlowFeed
from gale.lab.cluster import Lab

Cells = dict[tuple[str, int], FlowFeed]


@contextmanager
def flows_everywhere(lab: Lab, lb: str = "lb-0", count: int = 30, protocol: str = "tcp") -> Iterator[Cells]:
    """Flows in every mode with both IP versions, all at the same time."""
    with ExitStack() as stack:
        yield {cell: stack.enter_context(clients.flows(lab, at(lab, *cell, lb), count, protocol)) for cell in CELLS}


def asked(cells: Cells, since_s: float) -> None:
    for kept in cells.values():
        clients.asked(kept, since_s)


def check_nothing_crossed(cells: Cells) -> None:
    for cell, kept in cells.items():
        assert kept.last is not None
        assert (kept.last.crossed, kept.last.moved) == (0, 0), cell
