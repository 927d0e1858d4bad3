"""Tests services that take and leave addresses inside floating ranges, while the holders of those ranges fail."""

from dataclasses import replace

import pytest

from tests.sim.cluster import FLOATING, Cluster


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2])
def test_a_range_never_has_two_holders_while_its_addresses_change(seed: int) -> None:
    cluster = Cluster(seed, replace(FLOATING, services=True))
    cluster.run()
    assert len({tuple(state.shared.ranged) for state in cluster.checker.states.values()}) > 1
    assert cluster.holders.changes >= FLOATING.floating
