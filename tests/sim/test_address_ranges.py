"""Services take and leave addresses inside ranges, while the holders of these fail."""

from dataclasses import replace

import pytest

from tests.sim.cluster import FLOATING, Cluster


@pytest.mark.thorough("simulated clusters")
@pytest.mark.parametrize("seed", [1, 2])
def test_no_two_answer_for_a_range_while_its_addresses_change(seed: int) -> None:
    cluster = Cluster(seed, replace(FLOATING, services=True))
    cluster.run()
    assert len({tuple(state.shared.ranged) for state in cluster.checker.states.values()}) > 1
    assert cluster.holders.changes >= FLOATING.floating
