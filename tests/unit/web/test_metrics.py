"""Tests the values, the format and the cost of both daemons' metrics, and the readiness of a node."""

import asyncio
import shutil
import subprocess
from dataclasses import replace

import pytest

from gale.core.status.node_counters import CheckCounters, Timing
from gale.web import metrics, node_metrics
from gale.web.exposition import STEP, Family, exposition
from gale.web.metrics import MetricsInput, collect_metrics
from gale.web.node_metrics import LoadBalancerChecks, NodeMetricsInput, collect_node_metrics, node_not_ready_reasons
from tests.support.loop_turns import end_slices_at_once, turns
from tests.unit.statuses import A, B, C, many_nodes, seen


async def lines(what: MetricsInput, nodes: bool = True) -> list[str]:
    return b"".join(await exposition(collect_metrics(what, nodes))).decode().splitlines()


async def test_the_metrics_have_the_values_of_their_input() -> None:
    expected = {
        'gale_build_info{version="0.1.0"} 1.0',
        "gale_ready 0.0",
        'gale_trouble{part="dataplane"} 1.0',
        'gale_trouble{part="consensus"} 0.0',
        'gale_trouble{part="floating addresses"} 0.0',
        'gale_trouble{part="routes"} 0.0',
        "gale_raft_leader 1.0",
        "gale_raft_quorum 1.0",
        "gale_raft_term 3.0",
        "gale_raft_applied_index 41.0",
        f'gale_raft_peer_connected{{load_balancer="{B}"}} 1.0',
        f'gale_raft_peer_connected{{load_balancer="{C}"}} 0.0',
        f'gale_configuration_differs{{load_balancer="{A}"}} 0.0',
        f'gale_configuration_differs{{load_balancer="{C}"}} 1.0',
        f'gale_load_balancer_ignored{{load_balancer="{C}"}} 1.0',
        "gale_generation 6.0",
        "gale_committed_generation 7.0",
        'gale_interface_attached{how="native",interface="eth1"} 1.0',
        "gale_dataplane_mended_total 2.0",
        'gale_refused_total{port="raft"} 5.0',
        "gale_flows_killed_total 12.0",
        'gale_flows_ended_total{reason="node_failed"} 0.0',
        "gale_certificate_expiry_timestamp_seconds 1.8e+09",
        'gale_nodes{phase="routing"} 1.0',
        'gale_nodes{phase="banned"} 0.0',
        "gale_nodes_drained 1.0",
        'gale_service_nodes{service="default"} 1.0',
        'gale_service_nodes{service="dns"} 0.0',
        'gale_service_moved_slots{service="dns"} 5.0',
        'gale_packets_total{action="redirect",verdict="forwarded"} 10.0',
        'gale_packets_total{action="drop",verdict="no_node"} 0.0',
        'gale_service_packets_total{direction="in",service="default"} 10.0',
        'gale_service_bytes_total{direction="out",service="default"} 900.0',
        'gale_service_flows_total{service="dns"} 0.0',
        'gale_node_phase{node="web-2",phase="draining"} 1.0',
        'gale_node_fails{node="web-3"} 4.0',
        'gale_node_bytes_total{direction="in",node="web-1"} 1000.0',
        'gale_node_flows_total{node="web-1"} 2.0',
    }
    assert expected - set(await lines(seen())) == set()


async def test_node_metrics_can_be_left_out_and_forgotten_nodes_never_appear() -> None:
    assert not [line for line in await lines(seen(), nodes=False) if "gale_node_" in line]
    assert not [line for line in await lines(seen()) if "99" in line and "gale_node_" in line]


async def test_without_a_certificate_there_is_no_expiry_metric() -> None:
    rendered = await lines(replace(seen(), certificate_ends_s=None))
    assert not [line for line in rendered if "certificate" in line]


@pytest.mark.thorough("its input is large")
async def test_ten_thousand_nodes_do_not_block_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    end_slices_at_once(monkeypatch)
    written, taken = await turns(lines(many_nodes(10_000)))
    assert taken >= 70_000 // STEP
    assert len([line for line in written if line.startswith("gale_node_")]) == 70_000
    declarations = [line for line in written if line.startswith("# TYPE")]
    assert len(declarations) == len(set(declarations)), "a family that takes several steps is declared only once"
    assert any(line.startswith("# TYPE gale_node_phase ") for line in declarations)


async def test_every_exported_metric_is_declared_where_the_reference_finds_it() -> None:
    declarations = (vars(metrics).values(), vars(node_metrics).values())
    names = {family.name for module_values in declarations for family in module_values if isinstance(family, Family)}
    assert {family.name for family, _ in collect_metrics(seen(), nodes=True)} <= names


def of_node() -> NodeMetricsInput:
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
        {("decapsulated", "pass"): 12, ("malformed", "drop"): 0},
        5,
        certificate_ends_s=1.8e9,
    )


async def node_lines(what: NodeMetricsInput) -> list[str]:
    return b"".join(await exposition(collect_node_metrics(what))).decode().splitlines()


async def test_the_metrics_of_a_node_have_the_values_of_their_input() -> None:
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
    assert expected - set(await node_lines(of_node())) == set()


async def test_unknown_values_of_a_node_are_left_out() -> None:
    rendered = await node_lines(replace(of_node(), certificate_ends_s=None))
    assert not [line for line in rendered if "certificate" in line or f'gale_told_phase{{load_balancer="{B}"' in line]


def test_a_node_is_ready_when_all_responding_load_balancers_send_it_traffic() -> None:
    a, b, c = of_node().load_balancers
    assert node_not_ready_reasons(of_node()) == (f"{C}: this node is failed: no route to C",)
    assert node_not_ready_reasons(replace(of_node(), load_balancers=(a, b))) == ()
    assert node_not_ready_reasons(replace(of_node(), load_balancers=(b,))) == ("no load balancer answers",)
    drained = replace(c, phase="draining", reason="")
    assert node_not_ready_reasons(replace(of_node(), load_balancers=(a, drained))) == (f"{C}: this node is draining",)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
def test_promtool_accepts_the_metrics() -> None:
    for written in (asyncio.run(lines(seen())), asyncio.run(node_lines(of_node()))):
        text = "\n".join([*written, ""])
        done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", "")
