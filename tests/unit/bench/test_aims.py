"""Tests that the benchmarks compare their figures with their aims, and say when one is missed."""

import pytest

from bench import control, page
from bench.check_costs import MANY_CASE
from bench.packet import CACHED, RANDOM_READ, REFERENCE_READ, SHUFFLED, SHUFFLED_FLOWS


def test_every_target_of_the_control_plane_has_a_figure() -> None:
    figures = page.load()["control"]["results"]
    assert control.unmeasured(figures) == []
    figures["9,990 nodes into one"] = figures.pop(MANY_CASE)
    assert f"{MANY_CASE}: cores" in control.unmeasured(figures)


@pytest.mark.parametrize(("commit_ms", "verdict"), [(1.49, "met"), (1.51, "MISSED")])
def test_rounding_does_not_hide_a_miss(commit_ms: float, verdict: str) -> None:
    results = page.load()
    results["control"]["results"]["commit on the leader"]["p50_ms"] = commit_ms
    assert f"| commit, median, ms | 1.5 | 1.5 | {verdict} |" in page.section("control", results)


def test_the_sizing_table_names_the_aims_that_many_nodes_miss() -> None:
    results = page.load()
    many = results["control"]["results"][MANY_CASE]
    many.update(not_routing=0, cores=0.5, resident_mb=400, check_us=90)
    assert "reaches its aims" in page.section("sizing_aims", results)
    many.update(not_routing=5_000)
    assert "misses its aims for nodes without traffic (5,000," in page.section("sizing_aims", results)


@pytest.mark.parametrize(
    ("shuffled_ns", "verdict"), [(220, "1.10 random reads of 64 MiB, which reaches"), (280, "which misses")]
)
def test_shuffled_flows_are_compared_with_one_random_read(shuffled_ns: int, verdict: str) -> None:
    results = page.load()
    figure = {"mode": "l4", "ip": 4, "protocol": "tcp", "flows": SHUFFLED_FLOWS}
    results["packet"]["results"] += [
        figure | {"case": SHUFFLED, "ns": shuffled_ns},
        figure | {"case": REFERENCE_READ, "ns": 200},
        figure | {"case": RANDOM_READ, "ns": 160},
        figure | {"case": CACHED, "flows": 1, "ns": 50},
    ]
    assert verdict in page.section("packet", results)
    assert "add up to 1.05." in page.section("packet", results)
