"""Tests counters, explain and verify over real gRPC, including a load balancer that does not answer."""

import asyncio
import json
import re
import socket
from dataclasses import replace

import pytest

from gale.core.config.shared_config import Service
from gale.core.state.cluster_state import NodeInfo
from gale.errors import DataplaneError, RemoteError
from gale.rpc.client import Server, ask
from gale.rpc.management.dataplane import explanations_to_dicts
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Counters, Explanation, FlowEntry, Header, PacketQuery, Traffic
from tests.rpc.box import ADDRESS, GONE, SHARED, Box, load_balancer, pair
from tests.rpc.box import box_with_node_and_silent_peer as box_with_node_and_silent_peer
from tests.rpc.ctl import ctl
from tests.support.fakes import MemoryDataplane
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("many servers")

MIDDLE = PacketQuery("192.0.2.1", 40_000, "203.0.113.10", 8080)
FIRST = replace(MIDDLE, opening=True)
NO_FLOW = Explanation("no_flow", "pass", "belongs to none")
OPENED = Explanation(
    "opened",
    "redirect",
    "first packet of a new flow",
    mode="l4",
    service="default",
    slot=77,
    node=1,
    interface="private",
    headers=(Header("ipv4", {"source": "10.0.0.1", "destination": "127.0.0.1", "ttl": "63"}),),
)
KNOWN = replace(OPENED, verdict="forwarded", flow=FlowEntry(40_001, "established", 2.5))


async def explained(box: Box, question: PacketQuery = MIDDLE, here: bool = False, timeout_s: float = 3) -> list[dict]:
    fields = ("source", "source_port", "destination", "destination_port", "protocol", "server_name")
    request = pb.ExplainRequest(here=here, **{name: getattr(question, name) for name in fields})
    return explanations_to_dicts((await ask(box.api, "Explain", request, timeout_s)).load_balancers)


async def test_counters_have_names_and_come_from_every_load_balancer(box: Box) -> None:
    traffic = Traffic(1 << 40, 2, 3, 4, 5)
    box.dataplane.counted = Counters({"forwarded": 9}, {"default": traffic}, {1: traffic, 77: Traffic(1)})
    answer = await ask(box.api, "GetCounters", pb.GetCountersRequest(), 3)
    mine, gone = parts_to_dicts(answer)
    assert (mine["address"], mine["error"], mine["verdicts"]) == (ADDRESS, "", {"forwarded": 9})
    row = {"in_packets": 1 << 40, "in_bytes": 2, "out_packets": 3, "out_bytes": 4, "flows": 5}
    assert mine["services"] == {"default": row}
    assert mine["nodes"] == {"web": row, "#77": {**dict.fromkeys(row, 0), "in_packets": 1}}
    assert (gone["address"], gone["services"]) == (GONE, {})
    assert "no connection" in gone["error"]
    alone = await ask(box.api, "GetCounters", pb.GetCountersRequest(here=True), 3)
    assert [part.address for part in alone.load_balancers] == [ADDRESS]
    assert alone.load_balancers[0].time_ms > answer.load_balancers[0].time_ms


async def test_a_packet_is_explained_as_part_of_its_flow_or_else_as_a_first_packet(box: Box) -> None:
    box.dataplane.explanations = {MIDDLE: NO_FLOW, FIRST: OPENED}
    mine, gone = await explained(box)
    assert mine == {
        "warning": "",
        "limit": "",
        "owner_is_full": False,
        "name_match": "",
        "address": ADDRESS,
        "error": "",
        "opening": True,
        "verdict": "opened",
        "action": "redirect",
        "meaning": "first packet of a new flow",
        "side": "public",
        "mode": "l4",
        "service": "default",
        "slot": 77,
        "node": "web",
        "node_address": "127.0.0.1",
        "flow": None,
        "interface": "private",
        "headers": [{"name": "ipv4", "fields": {"source": "10.0.0.1", "destination": "127.0.0.1", "ttl": "63"}}],
    }
    assert (gone["address"], gone["verdict"]) == (GONE, "")
    assert "no connection" in gone["error"]
    box.dataplane.explanations[MIDDLE] = KNOWN
    (known,) = await explained(box, here=True)
    assert (known["opening"], known["verdict"]) == (False, "forwarded")
    assert known["flow"] == {"source_port": 40_001, "state": "established", "quiet_s": 2.5}


async def test_an_invalid_packet_is_refused(box: Box) -> None:
    for question, words in (
        (replace(MIDDLE, source="x"), "'x' does not appear to be an IPv4 or IPv6 address: write e.g. 192.0.2.1"),
        (
            replace(MIDDLE, destination="2001:db8::1"),
            "192.0.2.1 and 2001:db8::1: both addresses must have the same IP version",
        ),
        (replace(MIDDLE, source_port=0), "port 0: 1 to 65535 is allowed"),
        (replace(MIDDLE, destination_port=70_000), "port 70000: 1 to 65535 is allowed"),
        (replace(MIDDLE, protocol="sctp"), "protocol 'sctp': tcp or udp is allowed"),
        (replace(MIDDLE, server_name="*.example"), "a client sends no wildcard"),
        (replace(MIDDLE, server_name="\x1b[2J"), "server name '\\x1b[2J': not a server name"),
        (replace(MIDDLE, protocol="udp", server_name="a.example"), "gale reads server names only in TCP"),
    ):
        with pytest.raises(RemoteError, match="refused: ") as refusal:
            await explained(box, question)
        assert words in str(refusal.value)


async def test_a_kernel_error_appears_in_that_load_balancers_part(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(dataplane: MemoryDataplane) -> tuple[str, ...]:
        raise DataplaneError("map nodes: not there")

    monkeypatch.setattr(MemoryDataplane, "verify", refuse)
    answer = await ask(box.api, "VerifyDataplane", pb.VerifyDataplaneRequest(here=True), 3)
    assert parts_to_dicts(answer) == [{"address": ADDRESS, "error": "map nodes: not there", "differences": []}]


async def test_two_load_balancers_each_explain_for_themselves() -> None:
    """The load balancer that is asked finds the other through the API address that it announced."""
    async with pair() as (asked, _):
        asked.dataplane.explanations = {MIDDLE: KNOWN}
        first, second = await explained(asked)
    assert (first["address"], first["verdict"]) == (ADDRESS, "forwarded")
    assert (second["address"], second["verdict"], second["error"]) == (GONE, "no_service", "")
    steps_not_reached = second["slot"], second["node"], second["flow"], second["headers"]
    assert steps_not_reached == (None, "", None, [])


async def test_a_hanging_load_balancer_does_not_delay_an_explanation() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with load_balancer((ADDRESS, GONE)) as box:
            there = f"127.0.0.1:{silent.getsockname()[1]}"
            await box.add_peer("0.1.0", api=there)
            async with asyncio.timeout(WAIT_S):
                mine, other = await explained(box, timeout_s=30)
    assert mine["verdict"] == "no_service"
    assert other["error"] == f"{there}: no answer in time: is that machine up, and is the port open in its firewall?"


async def test_a_node_is_told_what_it_lacks_and_gale_ctl_says_why_it_does_not_serve() -> None:
    health = replace(SHARED.health, checks_timeout_ms=60_000)  # A reason is reported only until its check times out.
    shared = replace(SHARED, health=health, services=(*SHARED.services, Service("web6", 443, 443, ("2001:db8::1",))))
    info = NodeInfo("web", "10.1.0.1")
    missing = "it has no IPv6 address, which web6 needs: it gets no IPv6 clients there"
    async with load_balancer(shared=shared) as box:
        await eventually(lambda: box.gate.check(info, serving=True).phase == "routing")
        assert box.gate.check(info, serving=False, reason="port 80: refused").lacks == missing
        assert f"does not serve: port 80: refused; {missing}" in await ctl(box, "node", "list")


@pytest.mark.parametrize("flowless", ["no_flow", "derived", "to_holder"])
async def test_gale_ctl_explains(box: Box, flowless: str) -> None:
    v6 = PacketQuery("2001:db8::1", 1, "2001:db8::10", 53, "udp")
    box.dataplane.explanations = {MIDDLE: replace(NO_FLOW, verdict=flowless), FIRST: OPENED, v6: KNOWN}
    table = await ctl(box, "explain", "192.0.2.1:40000", "203.0.113.10:8080")
    for words in (OPENED.verdict, OPENED.meaning, "the first of a flow", "default, l4", "77", "web at 127.0.0.1"):
        assert words in table
    assert "no connection" in table
    result = json.loads(
        await ctl(box, "explain", "[2001:db8::1]:1", "[2001:DB8:0::10]:53", "--protocol", "udp", "-o", "json")
    )
    assert [part["verdict"] for part in result["load_balancers"]] == ["forwarded", ""]


async def test_gale_ctl_chooses_the_port_of_a_client(box: Box) -> None:
    v6 = PacketQuery("2001:db8::1", 40_000, "2001:db8::10", 53)
    box.dataplane.explanations = {MIDDLE: KNOWN, v6: KNOWN}
    for client in ("192.0.2.1", "2001:db8::1", "[2001:DB8::1]"):
        target = "[2001:db8::10]:53" if ":" in client else "203.0.113.10:8080"
        result = json.loads(await ctl(box, "explain", client, target, "-o", "json"))
        assert (result["load_balancers"][0]["verdict"], result["source_port"]) == ("forwarded", 40_000)


@pytest.mark.parametrize(
    ("client", "affinity", "members", "may_differ"),
    [
        ("192.0.2.1", "none", 2, True),
        ("192.0.2.1:40000", "none", 2, False),
        ("192.0.2.1", "client", 2, False),
        ("192.0.2.1", "none", 1, False),
    ],
)
async def test_gale_ctl_says_when_another_port_may_get_another_member(
    client: str, affinity: str, members: int, may_differ: bool
) -> None:
    health = replace(SHARED.health, checks_timeout_ms=60_000)
    shared = replace(SHARED, health=health, services=(replace(SHARED.services[0], affinity=affinity),))
    nodes = [NodeInfo(f"web-{number}", f"10.1.0.{number + 1}") for number in range(members)]
    async with load_balancer(shared=shared) as box:
        await eventually(lambda: {box.gate.check(info, serving=True).phase for info in nodes} == {"routing"})
        box.dataplane.explanations = {MIDDLE: OPENED}
        assert ("may get another member" in await ctl(box, "explain", client, "203.0.113.10:8080")) == may_differ


@pytest.mark.parametrize(
    ("ends", "words"),
    [
        (("203.0.113.10:80", "192.0.2.1"), "'192.0.2.1': write e.g. 192.0.2.1:40000 or [2001:db8::1]:40000"),
        (("[2001:db8::10]:80", "2001:db8::1:80"), "'2001:db8::1:80': write e.g."),
        (("2001:db8::1:40000", "[2001:db8::10]:80"), "'2001:db8::1:40000': write e.g."),
        (("[192.0.2.1]", "203.0.113.10:80"), "'[192.0.2.1]': write e.g."),
        (("192.0.2.1:", "203.0.113.10:80"), "'192.0.2.1:': write e.g."),
        (("[192.0.2.1]:80", "203.0.113.10:80"), "'[192.0.2.1]:80': write e.g."),
        (("192.0.2.1:0", "203.0.113.10:80"), "'192.0.2.1:0': write e.g."),
        (
            ("192.0.2.1:80", "[2001:db8::10]:80"),
            "192.0.2.1 and 2001:db8::10: both addresses must have the same IP version",
        ),
    ],
)
async def test_gale_ctl_refuses_an_invalid_endpoint(ends: tuple[str, str], words: str) -> None:
    assert words in await ctl(Server("127.0.0.1:1"), "explain", *ends, code=2)


async def test_gale_ctl_counts_with_rates(box: Box) -> None:
    box.dataplane.counted = Counters({"forwarded": 9, "opened": 0}, {"default": Traffic(9, 900)}, {1: Traffic(9, 900)})
    once = json.loads(await ctl(box, "counters", "--interval", "0", "-o", "json"))["load_balancers"]
    assert once[0]["verdicts"]["forwarded"] == {"packets": 9, "per_s": None}
    table = await ctl(box, "counters", "--interval", "0.05")
    assert ["forwarded", "9", "9", "0.0"] in map(str.split, table.splitlines())
    assert "/s)" in next(line for line in table.splitlines() if line.startswith(" default"))
    assert f"{GONE}: " in table
    assert "opened" not in table


async def test_gale_ctl_verifies_and_its_exit_code_says_whether_something_differed() -> None:
    async with load_balancer() as box:
        await eventually(lambda: bool(box.dataplane.attachments))  # it has verified by then
        box.dataplane.differences = differences = ("node 1: gone", "slots of default: 3 differ")
        shown = await ctl(box, "dataplane", "verify", code=1)
        assert all(f"{ADDRESS}: repaired: {difference}" in shown for difference in differences)
        assert f"{ADDRESS}: no differences" in await ctl(box, "dataplane", "verify")
        result = json.loads(await ctl(box, "dataplane", "verify", "-o", "json"))
        assert result == {"load_balancers": [{"address": ADDRESS, "error": "", "differences": []}]}


async def test_a_load_balancer_that_does_not_answer_is_not_verified(box: Box) -> None:
    assert re.search(f"{GONE}: .*no connection", await ctl(box, "dataplane", "verify", code=1))
