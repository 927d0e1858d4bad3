"""Tests that leaders stay and commits go on in a network that loses packets."""

import itertools
from contextlib import ExitStack
from dataclasses import replace
from unittest import mock

import pytest

from gale.raft.transport import STUCK_S
from tests.sim.cluster import Cluster, Setting
from tests.sim.network import Host

pytestmark = pytest.mark.release("its runs are long")


SHARE, FOR_S = 0.3, 30.0
SEEDS = (1, 2, 3)
NO_FAULTS = Setting(weights={"flap": 1}, faults_a_second=1e-9, seconds=FOR_S)


def changes(seed: int, *, datagrams: bool = True) -> tuple[int, int]:
    """Return the number of leader changes and of commits while every link loses 30 % of its packets.

    Without datagrams, a connection in TCP's backoff looks like one to a starved peer, which is kept for STUCK_S. The
    cluster then gets that much time without loss before the simulation's final checks.
    """
    cluster = Cluster(seed, NO_FAULTS if datagrams else replace(NO_FAULTS, seconds=FOR_S + STUCK_S))
    before: list[int] = []

    def lose() -> None:
        before.extend((len(cluster.checker.leaders), cluster.checker.acked))
        for source, destination in itertools.permutations(cluster.machines.values(), 2):
            cluster.network.lose((source.ip, destination.ip), SHARE)

    cluster.outside.call_at(3.0, lose)
    with ExitStack() as stack:
        if not datagrams:
            cluster.outside.call_at(FOR_S, cluster.network.heal)
            stack.enter_context(mock.patch.object(Host, "send"))
        cluster.run()
    return len(cluster.checker.leaders) - before[0], cluster.checker.acked - before[1]


def test_a_leader_is_not_deposed_because_packets_are_lost() -> None:
    results = [changes(seed) for seed in SEEDS]
    assert sum(changed for changed, _ in results) <= 1, results
    assert all(commits > FOR_S for _, commits in results), results


def test_without_udp_heartbeats_leaders_would_be_deposed() -> None:
    """This shows that the simulated network is bad enough for the test above to mean something."""
    assert sum(changes(seed, datagrams=False)[0] for seed in SEEDS) > 3 * len(SEEDS)
