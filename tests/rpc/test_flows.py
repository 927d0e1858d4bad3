"""Tests listing, counting and killing flows over real gRPC, on a load balancer that has three of them."""

import json
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from gale.core.flows.flow_rules import EndCause, EndedFlow, Reason
from gale.errors import RemoteError
from gale.rpc import client
from gale.rpc.client import ask
from gale.rpc.management.flows import parse_client
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Flow
from tests.rpc.box import ADDRESS, GONE, Box, with_node
from tests.rpc.ctl import ctl

FLOW = Flow("198.51.100.7", 40_000, "tcp", "default", "203.0.113.10", 80, 1, 40_001, "established", 2.5)
ORPHAN = replace(FLOW, client_port=40_002, node=None, state="opening")
SIX = replace(FLOW, client="2001:db8::7", address="2001:db8::80")


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """Yield a load balancer that sends traffic to the node "web". A second one in its quorum does not answer."""
    async with with_node((ADDRESS, GONE)) as box:
        box.dataplane.flows.all = [FLOW, ORPHAN, SIX]
        yield box


async def test_flows_are_listed_by_name_and_of_every_load_balancer(box: Box) -> None:
    mine, gone = parts_to_dicts(await ask(box.api, "GetFlows", pb.GetFlowsRequest(limit=2), 3))
    assert [(flow["client_port"], flow["node"], flow["state"]) for flow in mine["flows"]] == [
        (40_000, "web", "established"),
        (40_002, "", "opening"),
    ]
    assert (mine["address"], mine["more"], gone["address"], gone["flows"]) == (ADDRESS, True, GONE, [])
    assert "no connection" in gone["error"]
    table = await ctl(box, "flows", "list", "--client", "2001:db8::/32")
    assert "[2001:db8::7]:40000" in table
    assert "[2001:db8::80]:80/tcp" in table
    assert "2.5 s" in table
    assert f"{GONE}: " in table
    assert "gone" in await ctl(box, "flows", "list", "--state", "opening")
    assert "there are more flows" in await ctl(box, "flows", "list", "--limit", "1")


async def test_flows_are_counted_by_service_node_and_state(box: Box) -> None:
    (mine, _) = json.loads(await ctl(box, "flows", "count", "--service", "default", "-o", "json"))["load_balancers"]
    row = {"service": "default", "protocol": "tcp"}
    assert mine["counts"] == [
        {**row, "node": "web", "state": "established", "flows": 2},
        {**row, "node": "", "state": "opening", "flows": 1},
    ]
    table = await ctl(box, "flows", "count", "--node", "web")
    assert [line.split() for line in table.splitlines()[1:3]] == [
        ["default", "tcp", "web", "0", "2", "0"],
        ["all", "0", "2", "0"],
    ]


async def test_chosen_flows_are_killed_and_the_log_and_an_event_name_the_operator(box: Box) -> None:
    request = pb.KillFlowsRequest(
        choice=pb.FlowChoice(client="198.51.100.7:40000", node="web", state="established"), why="they hang"
    )
    with capture_logs() as lines:
        mine, gone = parts_to_dicts(await ask(replace(box.api, user="anna"), "KillFlows", request, 3))
    assert (mine["killed"], gone["killed"], box.dataplane.flows.all) == (1, 0, [ORPHAN, SIX])
    assert box.dataplane.flows.cause == "anna at 127.0.0.1: they hang"
    (line,) = [line for line in lines if line["event"] == "flows killed by order"]
    assert (line["flows"], line["client"], line["who"]) == (1, "198.51.100.7:40000", "anna at 127.0.0.1")
    await ask(box.api, "KillFlows", request, 3)  # There are none any more, which is no event.
    (event,) = [event for event in box.consensus.state.transitions if event.subject == "flows"]
    assert (event.before, event.after) == ("1 of client 198.51.100.7:40000, node web, state established", "killed")
    assert (event.cause, event.who) == ("an operator ends them: they hang", "anna at 127.0.0.1")
    output = await ctl(box, "flows", "kill", "--node", "web", code=1)  # one did not answer
    assert f"{ADDRESS}: 1 flows killed" in output
    assert "or --all for all flows" in await ctl(box, "flows", "kill", code=2)
    assert "cannot be combined" in await ctl(box, "flows", "kill", "--all", "--node", "web", code=2)
    await ctl(box, "flows", "kill", "--all", code=1)
    assert box.dataplane.flows.all == []


async def test_an_operator_learns_why_a_client_was_reset(box: Box) -> None:
    """The service of the first flow is gone by now, and can still be asked for."""
    removed = EndedFlow(
        0, "198.51.100.7", 1, "tcp", "gone", "203.0.113.10", 80, "web", 1, EndCause(Reason.SERVICE_REMOVED)
    )
    failed = replace(
        removed, time_ms=1_000, service="default", ending=EndCause(Reason.NODE_FAILED, "[/b]checks missed")
    )
    box.dataplane.flows.history = [removed, failed, replace(failed, client="2001:db8::7")]
    box.dataplane.flows.awaiting_reset = 2

    async def reasons(*options: str) -> list[str]:
        mine, _ = json.loads(await ctl(box, "flows", "resets", *options, "-o", "json"))["load_balancers"]
        return [reset["reason"] for reset in mine["resets"]] + ["more"] * mine["more"]

    assert await reasons("--client", "198.51.100.0/24") == ["node_failed", "service_removed"]
    assert await reasons("--service", "gone", "--node", "web") == ["service_removed"]
    assert await reasons("--limit", "1") == ["node_failed", "more"]
    table = await ctl(box, "flows", "resets", "--client", "[2001:db8::7]:1")
    assert "[/b]checks missed" in table
    assert "2 connections will be reset on their servers" in table
    assert "no such flow was ended" in await ctl(box, "flows", "resets", "--client", "198.51.100.7:2")


async def test_without_a_quorum_flows_are_killed_and_the_missing_event_is_logged(box: Box) -> None:
    box.consensus.quorum = False
    before = len(box.consensus.state.transitions)
    with capture_logs() as lines:
        await ask(box.api, "KillFlows", pb.KillFlowsRequest(), 3)
    assert box.dataplane.flows.all == []
    assert len(box.consensus.state.transitions) == before
    by_event = {line["event"]: line for line in lines}
    assert by_event["flows killed by order"]["flows"] == 3
    assert "not committed" in by_event["event not recorded"]["reason"]


async def test_a_forwarded_command_keeps_its_author(box: Box) -> None:
    passed_on = pb.KillFlowsRequest(here=True, who="operator anna", why="they\nhang")
    with capture_logs() as lines:
        await ask(box.api, "KillFlows", passed_on, 3)
    (line,) = [line for line in lines if line["event"] == "flows killed by order"]
    assert (line["who"], line["why"]) == ("operator anna", "they hang")
    # Only the load balancer that the operator called records the event.
    assert box.consensus.state.transitions[-1].subject != "flows"


async def test_a_filter_for_something_unknown_is_refused(box: Box) -> None:
    for choice, words in (
        ({"node": "wbe"}, "no node is called wbe"),
        ({"service": "wbe"}, "no service is called wbe: there are default"),
        ({"state": "open"}, "state 'open': opening or established or ended"),
        ({"client": "198.51.100.7/24"}, "client '198.51.100.7/24': write e.g."),
        ({"client": "2001:db8::7%" + "x" * 20_000}, r"client '2001:db8::7%x+': write e\.g\."),
    ):
        for method, request in (("CountFlows", pb.CountFlowsRequest), ("KillFlows", pb.KillFlowsRequest)):
            with pytest.raises(RemoteError, match=f"refused: {words}"):
                await ask(box.api, method, request(choice=pb.FlowChoice(**choice)), 3)
        assert box.dataplane.flows.all == [FLOW, ORPHAN, SIX]


@pytest.mark.parametrize(
    ("text", "network", "port"),
    [
        ("", "None", 0),
        ("198.51.100.7", "198.51.100.7/32", 0),
        ("198.51.100.0/24", "198.51.100.0/24", 0),
        ("198.51.100.7:443", "198.51.100.7/32", 443),
        ("2001:db8::7", "2001:db8::7/128", 0),
        ("[2001:db8::7]:443", "2001:db8::7/128", 443),
    ],
)
def test_client_filters_are_parsed(text: str, network: str, port: int) -> None:
    clients, parsed_port = parse_client(text)
    assert (str(clients), parsed_port) == (network, port)


@pytest.mark.parametrize(
    "text",
    [
        *("198.51.100.7:0", "198.51.100.7:x", "[2001:db8::7]:65536", "web", "198.51.100.0/24:80"),
        *("fe80::7%eth0", "[fe80::7%eth0]:443", "2001:db8::7%" + "x" * 20_000, "198.51.100.0/" + "0" * 4_000 + "24"),
    ],
)
def test_an_invalid_client_filter_gives_a_short_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"write e\.g\.") as refused:
        parse_client(text)
    assert len(str(refused.value)) < 200


async def test_a_response_that_is_too_long_says_so(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "ANSWER_MAX", 100)
    with pytest.raises(RemoteError, match="its answer is too long: ask for less"):
        await ask(box.api, "GetFlows", pb.GetFlowsRequest(), 3)
