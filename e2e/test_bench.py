"""Runs measurements of bench/ in their shortest form, and checks that their figures are plausible."""

import os
from functools import partial

import pytest

from bench import contestants, failover, load_generators, packages
from bench.clusters import HAProxyCluster, stopped_lab
from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE, ForwarderLab, forwarder_lab
from tests.support.labs import lab_prefix

pytestmark = [
    pytest.mark.thorough("a benchmark"),
    pytest.mark.skipif(
        bool(packages.missing()), reason=f"no {', '.join(packages.missing())}: bench.traffic installs it"
    ),
    pytest.mark.skipif(
        not {LOAD_CORE, FORWARDER_CORE} <= os.sched_getaffinity(0), reason="the forwarder needs a core of its own"
    ),
]
KEPT = "requests, kept"


def measure(testbed: ForwarderLab, name: str) -> dict[str, load_generators.Figures]:
    """Measure requests on persistent connections through every setup of one contestant."""
    with contestants.CONTESTANTS[name](testbed) as setups:
        testbed.tune_links()
        return {setup.contestant: load_generators.client_cases()[KEPT](testbed, setup, 1) for setup in setups}


def test_gale_and_haproxy_are_measured_in_turn_on_one_testbed() -> None:
    with forwarder_lab(lab_prefix("gale-bench")) as testbed:
        contestants.detach_gale(testbed)
        figures = measure(testbed, "HAProxy") | measure(testbed, "gale")
    assert set(figures) == {"HAProxy", "gale l2", "gale l3", "gale l4"}
    for contestant, measured in figures.items():
        assert measured["requests"][1] > 0, contestant
        assert 0 < measured["p50"][1] <= measured["p99"][1] <= measured["p99.9"][1], contestant
        _, per_request_us = measured["forwarder's CPU"]
        assert 0 < per_request_us * 1e-6 * measured["requests"][1] < 1.3, (
            f"{contestant}: more than the forwarder's core"
        )


def test_haproxy_keeps_its_connections_in_a_reload_but_not_in_a_crash() -> None:
    """The comparison must be fair to HAProxy, and must notice connections that are lost."""
    with stopped_lab(lab_prefix("gale-bench")) as lab:
        cluster = HAProxyCluster(lab)
        active = cluster.start_all()
        reloaded, crashed = (
            failover.watch(lab, 10, partial(event, active)) for event in (cluster.restart, cluster.crash)
        )
    assert (reloaded[failover.BROKEN], crashed[failover.BROKEN]) == (0, 100)
