"""The measurement of bench/traffic.py in its shortest form: that its figures are there, and those of what it says."""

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


def asked(testbed: ForwarderLab, name: str) -> dict[str, load_generators.Figures]:
    """Requests through all that one contestant's turn brings."""
    with contestants.CONTESTANTS[name](testbed) as found:
        testbed.tune_links()
        return {it.contestant: load_generators.client_cases()[KEPT](testbed, it, 1) for it in found}


def test_gale_and_haproxy_take_turns_in_one_box() -> None:
    with forwarder_lab(checkout_prefix("gale-bench")) as testbed:
        contestants.detach_gale(testbed)
        figures = asked(testbed, "HAProxy") | asked(testbed, "gale")
    assert set(figures) == {"HAProxy", "gale l2", "gale l3", "gale l4"}
    for contestant, found in figures.items():
        assert found["requests"][1] > 0, contestant
        assert 0 < found["p50"][1] <= found["p99"][1] <= found["p99.9"][1], contestant
        _, per_request_us = found["forwarder's CPU"]
        assert 0 < per_request_us * 1e-6 * found["requests"][1] < 1.3, f"{contestant}: more than the forwarder's core"
