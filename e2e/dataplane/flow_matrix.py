"""Keeps flows open in every combination of mode and IP version. Each combination is one cell of the matrix."""

import itertools
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, FlowFeed, endpoint_of

FlowMatrix = dict[tuple[str, int], FlowFeed]
FIRST_PORTS = itertools.cycle(range(10_000, 20_000, 100))
"""The flows avoid the ports of earlier requests. A node would not reset a moved flow that it has in TIME-WAIT."""


@contextmanager
def open_flow_matrix(lab: Lab, lb: str = "lb-0", count: int = 30) -> Iterator[FlowMatrix]:
    """Open flows in every mode with both IP versions, all at the same time."""
    (link,) = lab.topology.usual_client.links
    cells = FlowMatrix()
    with ExitStack() as stack:
        for mode, version in MATRIX:
            target, sources = endpoint_of(lab, mode, version, lb), [link.address(version)]
            flows = clients.flows(lab, target, count, sources=sources, first_port=next(FIRST_PORTS))
            cells[mode, version] = stack.enter_context(flows)
        yield cells
