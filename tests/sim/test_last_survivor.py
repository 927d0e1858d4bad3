"""Tests that the last of three load balancers answers for all floating addresses until a majority is back."""

from dataclasses import replace

import pytest

from gale.core.floating.without_quorum import SILENT_MS, STAGGER_MS
from tests.sim.cluster import FLOATING, Cluster

BEGIN_S, AWAY_S = 5.0, 10.0
NOTICED_S = 0.8
"""After this time, a load balancer knows that there is no quorum, and its controller has had a step to act on that."""
RETRANSMITTED_S = 3.3
"""After this time, TCP repeats an unanswered request once more. Its next attempt comes only after 6.8 seconds."""
QUIET = replace(FLOATING, weights={"flap": 1}, faults_a_second=1e-9, seconds=BEGIN_S + AWAY_S + 2.0)


@pytest.mark.parametrize("last", [0, 2])
def test_the_last_load_balancer_answers_for_all_addresses(last: int) -> None:
    cluster = Cluster(1, QUIET)
    machines = list(cluster.machines.values())
    held: list[list[str]] = []
    for machine in machines:
        machine.takes_over_without_quorum = True
    for machine in machines:
        if machine is not machines[last]:
            cluster.outside.call_at(BEGIN_S, machine.cut_power)
            cluster.outside.call_at(BEGIN_S + AWAY_S, machine.boot)
    taken_s = NOTICED_S + (SILENT_MS + last * STAGGER_MS) / 1_000
    cluster.outside.call_at(BEGIN_S + taken_s, lambda: held.append(cluster.holders.holders(cluster.world.now_s)))
    cluster.run()
    assert held == [[machines[last].address] * QUIET.floating]
    assert taken_s < RETRANSMITTED_S


@pytest.mark.thorough("two more simulated clusters")
@pytest.mark.parametrize("takes", [True, False], ids=["take", "release"])
def test_a_load_balancer_boots_alone_after_a_power_cut(takes: bool) -> None:
    cluster = Cluster(1, QUIET)
    first, *_ = machines = list(cluster.machines.values())
    held: list[list[str]] = []
    for machine in machines:
        machine.takes_over_without_quorum = takes
        cluster.outside.call_at(BEGIN_S, machine.cut_power)
        cluster.outside.call_at(BEGIN_S + (1 if machine is first else AWAY_S), machine.boot)
    cluster.outside.call_at(BEGIN_S + AWAY_S - 1, lambda: held.append(cluster.holders.holders(cluster.world.now_s)))
    cluster.run()
    assert held == [[first.address if takes else ""] * QUIET.floating]
