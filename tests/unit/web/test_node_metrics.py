"""Tests the metrics and the readiness of a node."""

import asyncio
import shutil
import subprocess
from dataclasses import replace

import pytest

from gale.core.status.node_counters import CheckCounters, Timing
from gale.web.exposition import exposition
from gale.web.node_metrics import LoadBalancerChecks, NodeMetricsInput, collect_node_metrics, node_not_ready_reasons

TUNNEL = {("decapsulated", "pass"): 12, ("malformed", "drop"): 0}
A, B, C = (f"192.168.1.{last}:7070" for last in (2, 3, 4))


def seen() -> NodeMetricsInput:
    """Return a node that gets traffic from A, cannot reach B, and is not prepared for the listeners of C."""
    ends = (
        LoadBalancerChecks(A, CheckCounters(9, 8, 1, 0), "routing"),
        LoadBalancerChecks(B, CheckCounters(3, 2, 0, 4)),
        LoadBalancerChecks(C, CheckCounters(5, 5, 0, 0), "failed", "no route to C", "no route to C"),
    )
    return NodeMetricsInput(
        "0.2.0",
        ends,
        True,
        {"passed": Timing(7, 0.5), "failed": Timing()},
        {"address": 2},
        TUNNEL,
        5,
        certificate_ends_s=1.8e9,
    )


async def lines(what: NodeMetricsInput) -> list[str]:
    return b"".join(await exposition(collect_node_metrics(what))).decode().splitlines()


async def test_the_metrics_have_the_values_of_their_input() -> None:
    expected = {
        'gale_build_info{version="0.2.0"} 1.0',
        f'gale_checks_sent_total{{load_balancer="{A}"}} 9.0',
        f'gale_check_answers_total{{load_balancer="{A}"}} 8.0',
        f'gale_check_refusals_total{{load_balancer="{A}"}} 1.0',
        f'gale_checks_failed_total{{load_balancer="{B}"}} 4.0',
        f'gale_load_balancer_answers{{load_balancer="{A}"}} 1.0',
        f'gale_load_balancer_answers{{load_balancer="{B}"}} 0.0',
        f'gale_told_phase{{load_balancer="{A}",phase="routing"}} 1.0',
        f'gale_serving{{load_balancer="{A}"}} 1.0',
        f'gale_serving{{load_balancer="{C}"}} 0.0',
        f'gale_prepared{{load_balancer="{C}"}} 0.0',
        'gale_prepared_changes{kind="address"} 2.0',
        'gale_prepared_changes{kind="setting"} 0.0',
        'gale_tunnel_packets_total{action="pass",verdict="decapsulated"} 12.0',
        'gale_tunnel_packets_total{action="drop",verdict="malformed"} 0.0',
        "gale_service_well 1.0",
        'gale_probes_total{result="passed"} 7.0',
        'gale_probe_seconds_total{result="passed"} 0.5',
        'gale_probes_total{result="failed"} 0.0',
        'gale_refused_total{port="web"} 5.0',
        "gale_certificate_expiry_timestamp_seconds 1.8e+09",
    }
    assert expected - set(await lines(seen())) == set()


async def test_unknown_values_are_left_out() -> None:
    rendered = await lines(replace(seen(), certificate_ends_s=None))
    assert not [line for line in rendered if "certificate" in line or f'gale_told_phase{{load_balancer="{B}"' in line]


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
def test_promtool_accepts_the_metrics() -> None:
    text = "\n".join([*asyncio.run(lines(seen())), ""])
    checked = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr, checked.stdout) == (0, "", "")


def test_a_node_is_ready_when_all_responding_load_balancers_send_it_traffic() -> None:
    a, b, c = seen().load_balancers
    assert node_not_ready_reasons(seen()) == (f"{C}: this node is failed: no route to C",)
    assert node_not_ready_reasons(replace(seen(), load_balancers=(a, b))) == ()
    assert node_not_ready_reasons(replace(seen(), load_balancers=(b,))) == ("no load balancer answers",)
    drained = replace(c, phase="draining", reason="")
    assert node_not_ready_reasons(replace(seen(), load_balancers=(a, drained))) == (f"{C}: this node is draining",)
