"""Runs measurements of bench/ in their shortest form, and checks that their figures are plausible."""

import os
from functools import partial

import pytest

from bench import cpu, failover, load_generators, packages
from bench.clusters import CLUSTERS, HAProxyCluster, stopped_lab
from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE, forwarder_lab
from bench.records import Records
from tests.support.labs import lab_prefix

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(bool(packages.missing()), reason=f"no {', '.join(packages.missing())}: bench.cpu installs it"),
    pytest.mark.skipif(
        not {LOAD_CORE, FORWARDER_CORE} <= os.sched_getaffinity(0), reason="the forwarder needs a core of its own"
    ),
]
KEPT = "requests, kept"


def test_gale_and_haproxy_are_measured_in_turn_on_one_testbed() -> None:
    records = Records()
    with forwarder_lab(lab_prefix("gale-bench"), cpu.OPTIONS) as testbed:
        for product, kind in CLUSTERS.items():
            cpu.take_turn(testbed, product, kind(testbed.lab), records)
    kept = [record for record in records.all() if record["case"] == KEPT]
    for product in CLUSTERS:
        measured = {record["metric"]: record["median"] for record in kept if record["contestant"] == product}
        assert measured["requests"] > 0, product
        assert 0 < measured["p50"] <= measured["p99"] <= measured["p99.9"], product
        cores = measured[load_generators.CPU] * 1e-6 * measured["requests"]
        assert 0 < cores < 1.3, f"{product}: more than the forwarder's core"


def test_haproxy_keeps_its_connections_in_a_reload_but_not_in_a_crash() -> None:
    """The comparison must be fair to HAProxy, and must notice connections that are lost."""
    with stopped_lab(lab_prefix("gale-bench")) as lab:
        cluster = HAProxyCluster(lab)
        active = cluster.start_all()
        reloaded, crashed = (
            failover.watch(lab, 10, partial(event, active)) for event in (cluster.restart, cluster.crash)
        )
    assert (reloaded[failover.BROKEN], crashed[failover.BROKEN]) == (0, 100)
