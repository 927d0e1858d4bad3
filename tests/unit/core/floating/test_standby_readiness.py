"""Tests what a gap in replication does to a standby that has been ready before."""

import pytest

from gale.core.conditions import not_ready_reasons
from gale.core.floating.standby_readiness import TOLERATED_MS, WAIT_MS, StandbyReadiness


@pytest.mark.parametrize("is_routed", [False, True])
def test_only_a_lasting_gap_or_a_partition_makes_a_standby_unready_again_and_no_route_is_withdrawn(
    is_routed: bool,
) -> None:
    readiness = StandbyReadiness()

    def is_ready(lacking: str, now_ms: int, quorum: bool = True) -> bool:
        condition = readiness.update(lacking, now_ms, quorum=quorum, is_holder=False, is_routed=is_routed)
        return not not_ready_reasons([condition])

    assert not is_ready("flows", 0)
    assert is_ready("", 100)
    assert is_ready("flows", 200)
    assert is_ready("flows", 200 + TOLERATED_MS) == is_routed
    assert is_ready("", 5_000, quorum=False)
    assert is_ready("flows", 2 * WAIT_MS) == is_routed
