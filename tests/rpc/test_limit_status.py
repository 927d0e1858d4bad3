"""Tests how the status, the metrics, `explain` and `client top` show what the limits of a service have done."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from gale.core.config.listed_node import ListedNode
from gale.core.config.service import read_service
from gale.core.config.shared_config import HealthPolicy, SharedConfig
from gale.core.state.commands import Passed, Report
from gale.core.state.listed_nodes import info_of
from gale.rpc.auth import called_by_node
from gale.rpc.fanout import Fanout
from gale.rpc.management.dataplane import explanation_message
from gale.rpc.management.limits import usage_messages
from gale.rpc.management.queries import QueryMethods
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Explanation, LimitUsage, PacketQuery, PacketSample
from gale.web.http import Request
from gale.web.site import Site
from tests.rpc.box import ADDRESS, GONE, Box, configured
from tests.rpc.ctl import ctl
from tests.unit.service_log import Log, file_of

A, B = "10.0.0.5", "10.0.0.6"
GREEDY, MODEST, NETWORK = "198.51.100.1", "198.51.100.2", "2001:db8:1:2::/64"
RATE, MAXIMUM = "client_max_rate", "max_connections"
DB = {
    "name": "db",
    "port": 5432,
    "nodes": [A, {"node": B, MAXIMUM: 7}],
    MAXIMUM: 100,
    RATE: "30/3s",
    "exempt_clients": ["192.0.2.0/24"],
}


@asynccontextmanager
async def pair(**keys: object) -> AsyncIterator[tuple[Box, Box]]:
    """Yield two load balancers with the service `db`. The first one can call the second."""
    services = read_service(DB | keys), read_service({"name": "plain", "port": 80, "nodes": [A]})
    shared = SharedConfig(HealthPolicy(3, 600_000), services, nodes=(ListedNode(A, A), ListedNode(B, B)))
    async with configured((ADDRESS, GONE), shared=shared) as asked, configured((ADDRESS, GONE), GONE, shared) as other:
        for box in (asked, other):
            passed = tuple(Passed(info_of(node, 1), 3) for node in shared.nodes)
            await box.consensus.propose(Report(0, box.controller.address, passed))
            box.operator.sample_packets = AsyncMock(return_value=[])
        await asked.add_peer(api=other.api.address, shared=shared)
        yield asked, other


def reports(box: Box, opened: tuple[int, int] = (0, 0), **usage: dict) -> None:
    """Let a load balancer report these open connections of A and B, and these other fields of LimitUsage."""
    nodes, status = box.consensus.state.nodes, box.operator.local_status
    members = {nodes[A].number: (opened[0], 100), nodes[B].number: (opened[1], 7)}
    box.operator.local_status = lambda: replace(status(), limits={"db": LimitUsage(members, **usage)})


def lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.splitlines()]


async def test_refusals_are_added_up_and_open_connections_are_not() -> None:
    async with pair() as (asked, other):
        reports(asked, (60, 6), refused={RATE: 5}, clients={RATE: (GREEDY, MODEST)})
        reports(other, (58, 7), refused={RATE: 1_000, MAXIMUM: 1}, clients={RATE: (GREEDY, NETWORK, "203.0.113.9")})
        service, text = json.loads(await ctl(asked, "service show db -o json")), await ctl(asked, "service show db")
        listed = json.loads(await ctl(asked, "service list -o json"))
        plain = await ctl(asked, "service show plain")
    keys = "state", "open_connections", MAXIMUM, "at_limit"
    assert [[share[key] for key in keys] for share in service["shares"]] == [
        ["healthy", 60, 100, False],
        ["healthy", 7, 7, True],
    ]
    assert (service["states"], service["routing"], service["at_limit"]) == ({"healthy": 2}, 2, 1)
    assert service["refusals"][RATE] == {
        "refused": 1_005,
        "reported": 0,
        "clients": [GREEDY, MODEST, NETWORK, "203.0.113.9"],
    }
    assert listed[0]["refusals"][RATE] == {"refused": 1_005, "reported": 0, "clients": []}
    assert lines(text)[-6:] == [
        f"{A} healthy 1 8192 50.00 % 60/100 tcp 5432",
        f"{B} healthy, at its limit 1 8192 50.00 % 7/7 tcp 5432",
        "limit value refused recent clients",
        "max_connections by member 1 attempt none",
        f"client_max_rate 30/3s 1,005 attempts {GREEDY}, {MODEST}, {NETWORK} and 1 more",
        "exempt_clients: 192.0.2.0/24",
    ]
    assert not any(word in plain for word in ("limit", "open/max"))


async def test_a_service_that_only_reports_says_whom_it_would_have_refused() -> None:
    async with pair(on_limit="report") as (asked, other):
        reports(other, reported={RATE: 12}, refused={RATE: 99}, clients={RATE: (GREEDY,)})
        shown = lines(await ctl(asked, "service show db"))
        assert f"{GREEDY} - - - - - client_max_rate of db (reported)" in lines(await ctl(asked, "client top"))
    assert "limit value would have refused recent clients" in shown
    assert f"client_max_rate 30/3s 12 attempts {GREEDY}" in shown
    assert shown[-1] == 'on_limit is "report": these clients would have been refused, but are served.'


async def test_a_standby_shows_a_full_member_as_healthy_and_at_its_limit() -> None:
    async with pair() as (asked, other):
        reports(other, (3, 8), clients={MAXIMUM: (GREEDY,)})
        status = json.loads(await ctl(asked, "status -o json"))
        assert "db *:5432 2 healthy (1 at its limit)" in lines(await ctl(asked, "status"))
        assert "healthy, at its limit" in await ctl(asked, f"node show {B}")
        site = Site(asked.operator, {}, fanout=Fanout(asked.operator, (ADDRESS, GONE), 1))
        body = b"".join((await site.answer(Request("GET", "/page.json", {"service": "db"}))).pieces)
    assert (status["impact"], [row["at_limit"] for row in status["services"]]) == ("none", [1, 0])
    page = json.loads(body)
    assert [(row["at_limit"], row["nodes"]) for row in page["services"]] == [(1, 2), (0, 1)]
    members = [(row["state"], row["at_limit"], row[MAXIMUM]) for row in page["details"]["members"]]
    assert members == [("healthy", False, 100), ("healthy", True, 7)]
    assert page["details"]["settings"][RATE] == "30/3s"
    assert GREEDY.encode() not in body
    assert b"192.0.2.0" not in body


@pytest.mark.parametrize("is_node", [False, True])
async def test_a_node_learns_no_address_of_a_client(is_node: bool) -> None:
    async with pair() as (asked, other):
        reports(asked, refused={RATE: 1}, clients={RATE: (GREEDY,)})
        reports(other, refused={RATE: 2}, clients={RATE: (MODEST,)})
        methods = QueryMethods(asked.operator, Fanout(asked.operator, (ADDRESS, GONE), 1), None, tuple, dict)
        token = called_by_node.set(is_node)
        own = await methods.GetLocalStatus(pb.GetLocalStatusRequest(), None)
        (service,) = (await methods.GetServices(pb.GetServicesRequest(name="db", ask_others=True), None)).services
        called_by_node.reset(token)
    assert own.limits["db"].refusals[RATE] == pb.Refusals(refused=1, clients=[] if is_node else [GREEDY])
    assert service.refusals[RATE] == pb.Refusals(refused=3, clients=[] if is_node else [GREEDY, MODEST])


def test_the_status_of_many_limited_services_stays_small_and_keeps_the_full_members() -> None:
    members = {number: (7 if number == 150 else 1, 7) for number in range(200)}
    usage = LimitUsage(members, clients={RATE: tuple(f"2001:db8:1234:{number:x}::/64" for number in range(300))})
    status = pb.LocalStatus(limits=usage_messages({f"service-{number}": usage for number in range(1_000)}))
    assert status.ByteSize() < 1 << 20
    assert status.limits["service-999"].members[0] == pb.LimitedMember(number=150, open=7, maximum=7)


async def test_top_marks_limited_clients_and_lists_those_without_traffic() -> None:
    inside = "2001:db8:1:2::77"
    async with pair() as (asked, other):
        samples = [PacketSample(client, "db", size, False, False, 1) for client, size in ((inside, 750), (MODEST, 250))]
        asked.operator.sample_packets.return_value = samples
        reports(asked, clients={RATE: (NETWORK,)})
        reports(other, clients={RATE: (NETWORK, "203.0.113.9"), MAXIMUM: (GREEDY, "198.51.100.9")})
        result, text = json.loads(await ctl(asked, "client top -o json")), await ctl(asked, "client top --limit 2")
        assert json.loads(await ctl(asked, "client top --service plain -o json"))["limited_clients"] == []
    by_rate = [{"service": "db", "limit": RATE, "enforced": True}]
    assert [(row["address"], row["limited_by"]) for row in result["clients"]] == [(inside, by_rate), (MODEST, [])]
    assert [row["address"] for row in result["limited_clients"]] == [NETWORK, "203.0.113.9", GREEDY, "198.51.100.9"]
    assert lines(text)[1:6] == [
        f"{inside} 75.0% 3.0 0.0 0.5 0.0 client_max_rate of db",
        f"{MODEST} 25.0% 1.0 0.0 0.5 0.0",
        "203.0.113.9 - - - - - client_max_rate of db",
        f"{GREEDY} - - - - - max_connections of db",
        "and 1 more limited client: raise --limit to see them",
    ]


@pytest.mark.parametrize(
    ("keys", "verdict", "fields", "remark"),
    [
        ({}, "client_too_fast", {"limit": RATE}, "client_max_rate 30/3s refuses the flow"),
        ({}, "members_full", {"limit": MAXIMUM, "owner_is_full": True}, "max_connections refuses the flow"),
        (
            {"on_limit": "report"},
            "opened",
            {"limit": RATE},
            'client_max_rate 30/3s would refuse the flow, but on_limit is "report"',
        ),
        ({}, "opened", {"owner_is_full": True}, f"the slot's owner {B} is at its limit"),
        (
            {"balance": "round_robin"},
            "opened",
            {"owner_is_full": True},
            "round_robin picks the node; the first choice of member is at its limit",
        ),
        ({}, "opened", {}, f"the slot's owner {B} takes no connections now"),
    ],
)
def test_explain_names_the_limit(keys: dict, verdict: str, fields: dict, remark: str) -> None:
    state = Log(file_of(DB | keys)).state
    passed_over = 0 if "limit" in fields else state.nodes[B].number
    answer = Explanation(verdict, "", "new flow", service="db", passed_over=passed_over, **fields)
    message = explanation_message(ADDRESS, PacketQuery(GREEDY, 1, A, 5432, "udp"), answer, state)
    assert message.meaning == f"new flow; {remark}"
    assert (message.opening, message.limit, message.owner_is_full) == (True, answer.limit, answer.owner_is_full)


async def test_explain_names_a_limit_that_the_client_is_within_only_at_this_moment() -> None:
    async with pair() as (asked, other):
        reports(other, refused={RATE: 5}, clients={RATE: (GREEDY,)})
        opened = Explanation("opened", "redirect", "new flow", service="db", node=asked.consensus.state.nodes[A].number)
        for client in (GREEDY, MODEST):
            asked.dataplane.explanations = {PacketQuery(client, 40_000, "203.0.113.10", 5432): opened}
            explained = await ctl(asked, "explain", f"{client}:40000", "203.0.113.10:5432")
            assert (f"have recently exceeded {RATE}" in explained) == (client == GREEDY)


async def test_the_metrics_have_this_machines_attempts_and_each_members_maximum() -> None:
    async with pair() as (asked, other):
        reports(asked, refused={RATE: 5}, reported={RATE: 2})
        reports(other, refused={RATE: 1_000})
        body = b"".join((await Site(asked.operator, {}).answer(Request("GET", "/metrics"))).pieces).decode()
    assert [line for line in body.splitlines() if line.startswith(("gale_service_limited", "gale_member_max"))] == [
        'gale_service_limited_total{limit="max_connections",outcome="refused",service="db"} 0.0',
        'gale_service_limited_total{limit="max_connections",outcome="reported",service="db"} 0.0',
        'gale_service_limited_total{limit="client_max_rate",outcome="refused",service="db"} 5.0',
        'gale_service_limited_total{limit="client_max_rate",outcome="reported",service="db"} 2.0',
        f'gale_member_max_connections{{member="{A}",service="db"}} 100.0',
        f'gale_member_max_connections{{member="{B}",service="db"}} 7.0',
    ]
