"""Tests the arithmetic of bench/traffic.py and bench/change.py: parsed output, CPU time, medians and aims."""

import json

import pytest

from bench import change, load_generators, minimal_endpoints, offloads, tables, traffic
from bench.contestants import Target
from bench.load_generators import CpuSample
from bench.records import Records, rounded, spread
from bench.scenarios import scenarios
from gale.dataplane.packets import checksum
from gale.errors import HostError
from gale_lab.clients.request_stats import Failure, RequestCounts
from tests.support.flows import Broken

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


def test_each_mode_is_measured_first_in_turn() -> None:
    l2, l3, l4 = (Target(f"gale {mode}", (), ("", 0)) for mode in ("l2", "l3", "l4"))
    orders = [traffic.rotated([l2, l3, l4], number) for number in range(4)]
    assert orders == [[l2, l3, l4], [l3, l4, l2], [l4, l2, l3], [l2, l3, l4]]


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


@pytest.mark.parametrize(("gale", "held"), [([9.0, 22.0, 27.0], True), ([11.0, 19.0, 33.0], False)])
def test_ratios_are_taken_round_by_round(gale: list[float], held: bool) -> None:
    """The ratio of the two medians would give the opposite verdict, in the result and in its table."""
    verdict = traffic.Aim("requests, kept", "requests", "gale l4", "none", 1.0).evaluate(
        records(none=[10, 20, 30], gale_l4=gale)
    )
    assert verdict is not None
    assert verdict["held"] is held
    assert tables.aims([verdict]).endswith(
        "| 0.90 | 0.90 to 1.10 | 1 | met |\n" if held else "| 1.10 | 0.95 to 1.10 | 1 | MISSED |\n"
    )


def test_an_aim_that_was_not_measured_has_no_verdict() -> None:
    assert traffic.Aim("requests, kept", "requests", "gale l4", "none", 0.9).evaluate(records(gale_l4=[1.0])) is None


def test_aims_refer_to_existing_cases() -> None:
    assert {aim.case for aim in traffic.aims()} <= {*load_generators.client_cases(), *offloads.CASES}
    assert {aim.case for aim in change.aims()} == {scenario.name for scenario in scenarios()}


def test_connections_of_a_dead_node_are_counted_apart() -> None:
    counts = RequestCounts()
    for _ in range(99):
        counts.answered("node-0", 0.001)
    counts.answered("node-0", 0.5)
    counts.fail(Failure(100.25, "refused"))
    broken = [Broken(100.1, "node-2", "reset"), Broken(100.2, "node-1", "closed")]
    figures = {
        name: value for name, (_, value) in change.figures([RequestCounts(), counts], broken, 100.0, "node-2").items()
    }
    assert figures["failed requests"] == 1
    assert figures["last failed request"] == pytest.approx(0.25)
    assert figures["p99"] < 1.1
    assert figures["slowest"] > 490
    assert (figures["broken connections"], figures["broken connections of living nodes"]) == (2, 1)
    alive = change.figures([RequestCounts(), counts], broken, 100.0, "")
    assert alive["broken connections of living nodes"] == ("", 2.0)


def test_a_syn_has_the_checksum_that_a_receiver_expects() -> None:
    header = minimal_endpoints.syn("10.77.1.200", 20_000, "10.77.1.10", 8080)
    pseudo = bytes([10, 77, 1, 200, 10, 77, 1, 10, 0, 6, 0, len(header)])
    assert checksum(pseudo + header) == 0xFFFF  # This is how gale writes a checksum of zero.
    assert header[13] == minimal_endpoints.SYN
