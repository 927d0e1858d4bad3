"""Keeps flows open in every combination of mode and IP version. Each combination is one cell of the matrix."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from e2e.dataplane import clients
from e2e.dataplane.clients import MATRIX, endpoint_of
from gale_lab.cluster import Lab
from tests.support.clients import FlowFeed

FlowMatrix = dict[tuple[str, int], FlowFeed]


@contextmanager
def open_flow_matrix(lab: Lab, lb: str = "lb-0", count: int = 30, protocol: str = "tcp") -> Iterator[FlowMatrix]:
    """Open flows in every mode with both IP versions, all at the same time."""
    with ExitStack() as stack:
        yield {
            cell: stack.enter_context(clients.flows(lab, endpoint_of(lab, *cell, lb), count, protocol))
            for cell in MATRIX
        }


def wait_for_round(cells: FlowMatrix, since_s: float) -> None:
    for kept in cells.values():
        clients.wait_for_round(kept, since_s)


def assert_no_misrouting(cells: FlowMatrix) -> None:
    """Check that no flow got another flow's response or moved to another node."""
    for cell, kept in cells.items():
        assert kept.last is not None
        assert (kept.last.crossed, kept.last.moved) == (0, 0), cell
