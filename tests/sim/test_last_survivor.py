"""Tests that the last of three load balancers answers for all floating addresses until a majority is back."""

from dataclasses import replace

import pytest

from gale.core.floating.without_quorum import SILENT_MS, STAGGER_MS
from tests.sim.cluster import FLOATING, Cluster

BEGIN_S = 5.0
NOTICED_S = 0.8
"""After this time, a load balancer knows that there is no quorum, and its controller has had a step to act on that."""
RETRANSMITTED_S = 3.3
"""After this time, TCP repeats an unanswered request once more. Its next attempt comes only after 6.8 seconds."""
QUIET = replace(FLOATING, weights={"flap": 1}, faults_a_second=1e-9)
OVERLAP_S = 1.0
"""The manual allows two holders for this long, if a majority forms without the one that took the addresses."""
PHASES = pytest.mark.release("the others return at other moments between the survivor's attempts to reach them")


@pytest.mark.parametrize("away_s", [3.5, *(pytest.param(3.5 + step / 10, marks=PHASES) for step in range(1, 5))])
@pytest.mark.parametrize("last", [0, pytest.param(2, marks=pytest.mark.thorough("another simulated cluster"))])
def test_the_last_load_balancer_answers_for_all_addresses(last: int, away_s: float) -> None:
    back_s = BEGIN_S + away_s
    cluster = Cluster(1, replace(QUIET, seconds=back_s + 2.0))
    machines = list(cluster.machines.values())
    held: list[list[str]] = []
    overlaps_s: list[float] = []

    def watch_overlaps() -> None:
        cluster.holders.allows_overlaps = True
        if cluster.holders.overlap(cluster.world.now_s):
            overlaps_s.append(cluster.world.now_s)
        cluster.outside.call_later(0.005, watch_overlaps)

    for machine in machines:
        machine.takes_over_without_quorum = True
        if machine is not machines[last]:
            cluster.outside.call_at(BEGIN_S, machine.cut_power)
            cluster.outside.call_at(back_s, machine.boot)
    wait_s = (SILENT_MS + last * STAGGER_MS) / 1_000
    taken_s = NOTICED_S + wait_s / machines[last].clock.speed
    cluster.outside.call_at(BEGIN_S + taken_s, lambda: held.append(cluster.holders.holders(cluster.world.now_s)))
    cluster.outside.call_at(back_s, watch_overlaps)  # Until then, any overlap is a violation.
    cluster.run()
    assert held == [[machines[last].address] * QUIET.floating]
    assert NOTICED_S + wait_s < RETRANSMITTED_S
    assert not overlaps_s or overlaps_s[-1] - overlaps_s[0] <= OVERLAP_S
