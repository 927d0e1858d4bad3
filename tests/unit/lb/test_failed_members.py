"""Tests that every output for operators shows a failed member, with its service and the reason."""

from typing import Any

import pytest
from rich.console import Console

from gale.cli.subcommands.show import service_table, share_table
from gale.cli.tables import node_table
from gale.core.health.checks.failed_members import Reasons
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import AuditInfo, Ban, Drain
from gale.core.state.listed_nodes import nodes_to_show
from gale.core.status.nodes import NodeRows
from gale.core.status.services import ServiceRows
from gale.net.probe import Result
from gale.rpc.management.slot_shares import service_statuses
from gale.rpc.management.status import node_status
from gale.rpc.to_dict import to_dict
from gale.types import Counters
from gale.web.metrics import MetricsInput, collect_metrics
from gale.web.page_data import NodeFilter, PageData, Snapshot
from tests.unit.check_rig import BOTH, PASSING, REFUSED, SILENT, WEB, A, B, Rig, web
from tests.unit.check_rig import rig_fixture as rig_fixture


def printed(*tables: Any) -> str:
    console = Console(width=400)
    with console.capture() as capture:
        console.print(*tables)
    return capture.get()


def service_show(rig: Rig) -> tuple[dict[str, Any], str]:
    local = rig.lb.local_status()
    asking = service_statuses(rig.lb.state, "web", Reasons(local.not_serving, local.check_reasons))
    service = to_dict(rig.loop.run_until_complete(asking)[0])
    return service, printed(service_table([service]), share_table("node", service["shares"], {"web": service["slots"]}))


def node_list(rig: Rig, name: str) -> str:
    status = node_status(
        nodes_to_show(rig.lb.state)[name], rig.lb.state, NodeRows(rig.lb.state, rig.lb.local_status().reasons)
    )
    return printed(node_table({"nodes": [to_dict(status)], "load_balancers": []}))


def metrics(rig: Rig, name: str) -> dict[tuple[str, ...], float]:
    seen = MetricsInput(rig.lb.state, rig.lb.local_status(), Counters(), {}, {}, ready=True)
    return next(dict(rows) for family, rows in collect_metrics(seen, nodes=False) if family.name == name)


def page(rig: Rig) -> dict[str, Any]:
    moment = Snapshot(0, rig.lb.state, rig.lb.local_status(), Counters())
    return rig.loop.run_until_complete(PageData().draw(moment, NodeFilter()))


SETUPS = {
    "a port of its own on a node that routes": (web(f'nodes = ["{A}", "{B}", "{B}:81"]'), f"{B}:81", 81),
    "the only member on its machine": (web(f'nodes = ["{A}", "{B}:81"]'), f"{B}:81", 81),
    "a listed node": (WEB + BOTH, B, 80),
    "a check of the service": (web("check = { tcp = 81 }") + BOTH + "node_health.check = { tcp = 22 }", B, 81),
}


@pytest.mark.parametrize("from_the_start", [True, False])
@pytest.mark.parametrize(("text", "member", "port"), SETUPS.values(), ids=SETUPS)
def test_every_output_has_the_service_and_the_reason(
    rig: Rig, text: str, member: str, port: int, from_the_start: bool
) -> None:
    if not from_the_start:
        rig.load(text)
    rig.answer = lambda address, check: REFUSED if (address, check.tcp) == (B, port) else PASSING
    rig.load(text, 1 if from_the_start else 6)
    reason = f"tcp {port}: Connection refused"

    service, shown = service_show(rig)
    assert [(s["member"], s["phase"], s["reason"]) for s in service["shares"] if s["reason"]] == [
        (member, "failed", reason)
    ]
    assert f"{service['nodes'] - 1} healthy, 1 failed" in shown
    assert reason in shown
    assert reason in node_list(rig, B)
    state = "routing, failed in web" if rig.phases()[B] == "routing" else "failed"
    assert f"  {state.removeprefix('routing, ')}  " in node_list(rig, B)
    assert metrics(rig, "gale_member_failed") == {("web", member, "connection refused"): 1}
    assert metrics(rig, "gale_service_members_failed") == {("web",): 1}
    drawn = page(rig)
    assert drawn["services"][0]["failures"] == [{"member": member, "reason": reason}]
    assert (drawn["nodes"][0]["name"], drawn["nodes"][0]["failed_in"]) == (B, ["web"])
    assert drawn["nodes"][0]["state"] == state
    assert drawn["nodes"][0]["why"] in node_list(rig, B)
    assert f"Member {member} has failed in web: {reason}." in [problem["text"] for problem in drawn["problems"]]

    rig.answer = lambda *_: PASSING
    rig.wait(6)
    assert (metrics(rig, "gale_member_failed"), metrics(rig, "gale_service_members_failed")) == ({}, {("web",): 0})
    assert "failed" not in service_show(rig)[1] + node_list(rig, B)


def test_the_most_recent_reason_is_shown(rig: Rig) -> None:
    rig.load(web('check = { http = "/ready?token=secret" }') + BOTH + "node_health.check = { ping = true }")
    for result, cause in ((Result("the answer is 503 Unavailable"), "status 503"), (SILENT, "no answer")):
        rig.answer = lambda address, check, result=result: result if address == B and check.http else PASSING  # type: ignore[misc]
        rig.wait(7)
        assert metrics(rig, "gale_member_failed") == {("web", B, cause): 1}
    assert "secret" not in f"{page(rig)['services']} {rig.lb.state.transitions[-1]} {node_list(rig, B)}"


def test_nodes_with_an_agent_and_unknown_node_names_are_shown(rig: Rig) -> None:
    rig.load(web('nodes = ["ill", "silent", "typo", "drained", "banned"]'))
    names = "ill", "silent", "drained", "banned"
    for second in range(10):
        for number, name in enumerate(names, 1):
            if second < 4 or name != "silent":
                serving = second < 4 or name != "ill"
                rig.lb.heartbeats.check(
                    NodeInfo(name, f"10.1.0.{number}"), serving, "the service is not well: no TLS: why"
                )
        rig.wait(1)
    for command in (Drain(0, "drained", on=True, audit=AuditInfo("anna", "new disk")), Ban(0, "banned")):
        rig.loop.run_until_complete(rig.consensus.propose(command))
    assert {labels[1:] for labels in metrics(rig, "gale_member_failed")} == {
        ("ill", "tls"),
        ("silent", "no heartbeat from gale-node"),
        ("typo", "no such node"),
    }
    assert "its gale-node is silent" in node_list(rig, "silent")
    drawn = page(rig)
    assert [node["state"] for node in drawn["nodes"]] == ["failed", "failed", "banned", "draining"]
    assert drawn["nodes"][-1]["why"] == "drained by an operator: new disk"
    assert "drained: drained by an operator: new disk" in drawn["services"][0]["remarks"]
    assert "0 healthy, 3 failed, 1 banned, 1 draining" in service_show(rig)[1]
    assert drawn["verdict"].startswith("NOT SERVING 1 of 1 service (web)")


def test_replaced_members_are_shown_while_they_serve(rig: Rig) -> None:
    rig.load(web(f'nodes = ["{A}", "{A}:81"]'))
    rig.takes_s = 1
    rig.load(web(f'nodes = ["{B}"]'), 0.5)
    service, shown = service_show(rig)
    assert [(share["member"], share["phase"]) for share in service["shares"]] == [
        (B, "joining"),
        (A, "routing"),
        (f"{A}:81", "routing"),
    ]
    assert "2 healthy, 1 joining" in shown
    assert "it was replaced" in shown


def test_an_ejected_port_counts_only_in_the_services_that_use_it(rig: Rig) -> None:
    more = '{ name = "mail", port = 25 }, { name = "quic", port = 80, protocols = ["udp"] }]'
    rig.load(WEB.rstrip().removesuffix("]") + f", {more}\n" + BOTH, 6)
    state = rig.lb.state
    rows = ServiceRows(state, Reasons({}, {}, ejected={(state.nodes[B].number, 80): "Connection refused"}))
    assert {service.name: rows.summary(service)[0].states for service in state.shared.services} == {
        "web": {"healthy": 1, "ejected": 1},
        "mail": {"healthy": 2},
        "quic": {"healthy": 2},
    }
