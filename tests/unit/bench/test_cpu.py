"""Tests the arithmetic of bench/cpu.py: parsed output, CPU time, medians and ratios."""

import json

import pytest

from bench import load_generators
from bench.load_generators import CpuSample
from bench.records import Records, rounded, spread
from gale.errors import HostError

STAT = """\
cpu  200 20 300 4000 50 6 70 8 0 0
cpu0 100 10 100 2000 25 3 35 4 0 0
cpu1 100 10 200 2000 25 3 35 4 0 0
intr 1
ctxt 123456
btime 7
"""


def test_a_core_is_unused_while_idle_waiting_nice_or_stolen() -> None:
    assert load_generators.unused_s(STAT, 1) == (10 + 2000 + 25 + 4) / load_generators.TICKS_PER_S


def test_context_switches_are_read() -> None:
    assert load_generators.context_switches(STAT) == 123_456


def test_a_missing_core_is_named_in_the_error() -> None:
    with pytest.raises(HostError, match="no cpu7"):
        load_generators.unused_s(STAT, 7)


def test_all_other_time_of_a_core_is_busy_time() -> None:
    assert CpuSample(12.0, 7.5).busy_s(CpuSample(10.0, 7.0)) == pytest.approx(1.5)
    assert CpuSample(12.0, 9.1).busy_s(CpuSample(10.0, 7.0)) == 0.0  # Ticks are coarser than the clock.


def test_the_figures_of_wrk_come_from_its_last_line() -> None:
    summary = '{"requests": 200, "seconds": 2.0, "errors": 0, "p50_us": 500, "p99_us": 1500, "p999_us": 2500}'
    assert load_generators.request_figures(
        load_generators.wrk_summary(f"Running 2s test\n{summary}\n"), busy_s=0.5
    ) == {
        "requests": ("/s", 100.0),
        "p50": ("ms", 0.5),
        "p99": ("ms", 1.5),
        "p99.9": ("ms", 2.5),
        "forwarder's CPU": ("µs per request", 2500.0),
    }


@pytest.mark.parametrize("output", ["", "unable to connect to 10.0.0.1:80 Connection refused\n"])
def test_any_other_output_of_wrk_is_an_error(output: str) -> None:
    with pytest.raises(HostError, match="wrk: "):
        load_generators.wrk_summary(output)


def test_requests_that_failed_give_no_figure() -> None:
    with pytest.raises(HostError, match="3 of 200 requests failed"):
        load_generators.request_figures({"requests": 200, "errors": 3}, busy_s=0.5)


def test_iperf3_is_measured_by_what_arrived() -> None:
    sums = {"sum_sent": {"bits_per_second": 9e9, "bytes": 9e9}, "sum_received": {"bits_per_second": 4e9, "bytes": 2e9}}
    figures = load_generators.bulk_figures(json.loads(json.dumps({"end": sums})), busy_s=0.5)
    assert figures == {"throughput": ("Gbit/s", 4.0), "forwarder's CPU": ("ms per GB", 250.0)}


def test_an_error_of_iperf3_is_raised() -> None:
    with pytest.raises(HostError, match="the server is busy"):
        load_generators.bulk_figures({"error": "the server is busy"}, busy_s=0.5)


def test_every_case_has_a_name_of_its_own() -> None:
    assert list(load_generators.client_cases()) == [
        "requests, kept",
        "requests, one per request",
        "bulk to the node, 1 stream",
        "bulk from the node, 1 stream",
    ]


def test_a_spread_is_the_median_minimum_and_maximum() -> None:
    assert spread([3.0, 1.0, 2.0, 10.0]) == {"median": 2.5, "low": 1.0, "high": 10.0, "runs": 4}
    assert rounded(123_456.0) == 123_500.0
    assert rounded(0.000123456) == 0.0001235


def records(**rates: list[float]) -> Records:
    made = Records()
    for contestant, values in rates.items():
        for value in values:
            made.add("requests, kept", contestant.replace("_", " "), {"requests": ("/s", value)})
    return made


def test_records_keep_their_order_and_their_rounds() -> None:
    results = records(none=[4.0, 8.0], gale_l4=[3.0, 7.0]).all()
    assert [(record["contestant"], record["median"], record["runs"]) for record in results] == [
        ("none", 6.0, 2),
        ("gale l4", 5.0, 2),
    ]


def test_ratios_are_taken_round_by_round() -> None:
    measured = records(none=[10, 20, 30], gale_l4=[9, 22, 27])
    assert list(measured.ratios("requests, kept", "requests", "gale l4", "none")) == [0.9, 1.1, 0.9]
