"""Runs the measurement of bench/traffic.py in its shortest form, and checks that its figures are plausible."""

import os

import pytest

from bench import contestants, load_generators, packages
from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE, ForwarderLab, forwarder_lab
from e2e.labs import checkout_prefix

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
    with forwarder_lab(checkout_prefix("gale-bench")) as testbed:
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
