"""Tests counters, explain and verify over real gRPC, including a load balancer that does not answer."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from gale.core.config.shared_config import Service
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.state.commands import Announce
from gale.errors import DataplaneError, RemoteError
from gale.rpc.client import Server, ask, fetch_cluster_status
from gale.rpc.management.dataplane import explanations_to_dicts
from gale.rpc.to_dict import parts_to_dicts
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Counters, Explanation, FlowEntry, Header, PacketQuery, Traffic
from tests.rpc.box import ADDRESS, GONE, SHARED, Box, load_balancer, node
from tests.rpc.ctl import ctl
from tests.support.ctl import PROGRAM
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


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """Yield a load balancer that sends traffic to the node "web". A second one in its quorum does not answer."""
    async with load_balancer((ADDRESS, GONE)) as box, node(box.nodes):
        await eventually(lambda: box.phase() is Phase.ROUTING)
        yield box


def request(question: PacketQuery, here: bool = False) -> pb.ExplainRequest:
    return pb.ExplainRequest(
        source=question.source,
        source_port=question.source_port,
        destination=question.destination,
        destination_port=question.destination_port,
        protocol=question.protocol,
        server_name=question.server_name,
        here=here,
    )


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
    answer = await ask(box.api, "Explain", request(MIDDLE), 3)
    mine, gone = explanations_to_dicts(answer.load_balancers)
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
    (known,) = explanations_to_dicts((await ask(box.api, "Explain", request(MIDDLE, here=True), 3)).load_balancers)
    assert (known["opening"], known["verdict"]) == (False, "forwarded")
    assert known["flow"] == {"source_port": 40_001, "state": "established", "quiet_s": 2.5}


async def test_steps_that_a_packet_does_not_reach_are_absent(box: Box) -> None:
    (part,) = explanations_to_dicts((await ask(box.api, "Explain", request(MIDDLE, here=True), 3)).load_balancers)
    assert (part["verdict"], part["slot"], part["node"], part["flow"], part["headers"]) == (
        "no_service",
        None,
        "",
        None,
        [],
    )


@pytest.mark.parametrize(
    ("question", "words"),
    [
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
    ],
)
async def test_an_invalid_packet_is_refused(box: Box, question: PacketQuery, words: str) -> None:
    with pytest.raises(RemoteError, match="refused: ") as refusal:
        await ask(box.api, "Explain", request(question), 3)
    assert words in str(refusal.value)


async def test_verify_reports_differences_once_and_repairs_them(box: Box) -> None:
    box.dataplane.differences = ("node 1: address 10.0.0.9 instead of 10.0.0.1", "slots of default: 3 differ")
    answer = await ask(box.api, "VerifyDataplane", pb.VerifyDataplaneRequest(), 3)
    mine, gone = parts_to_dicts(answer)
    assert mine == {"address": ADDRESS, "error": "", "differences": [*answer.load_balancers[0].differences]}
    assert len(mine["differences"]) == 2
    assert "no connection" in gone["error"]
    again = await ask(box.api, "VerifyDataplane", pb.VerifyDataplaneRequest(here=True), 3)
    assert parts_to_dicts(again) == [{"address": ADDRESS, "error": "", "differences": []}]


async def test_a_kernel_error_appears_in_that_load_balancers_part(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(dataplane: MemoryDataplane) -> tuple[str, ...]:
        raise DataplaneError("map nodes: not there")

    monkeypatch.setattr(MemoryDataplane, "verify", refuse)
    answer = await ask(box.api, "VerifyDataplane", pb.VerifyDataplaneRequest(here=True), 3)
    assert parts_to_dicts(answer) == [{"address": ADDRESS, "error": "map nodes: not there", "differences": []}]


async def test_two_load_balancers_each_explain_for_themselves() -> None:
    """The load balancer that is asked finds the other through the API address that it announced."""
    async with load_balancer((ADDRESS, GONE)) as asked, load_balancer((ADDRESS, GONE), me=GONE) as other:
        await other.announced_to(asked)
        asked.dataplane.explanations = {MIDDLE: KNOWN}
        answer = await ask(asked.api, "Explain", request(MIDDLE), 3)
        first, second = explanations_to_dicts(answer.load_balancers)
        assert (first["address"], first["verdict"]) == (ADDRESS, "forwarded")
        assert (second["address"], second["verdict"], second["error"]) == (GONE, "no_service", "")


async def test_a_hanging_load_balancer_does_not_delay_an_explanation() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with load_balancer((ADDRESS, GONE)) as box:
            there = f"127.0.0.1:{silent.getsockname()[1]}"
            await box.consensus.propose(Announce(0, GONE, there, "0.1.0", SHARED, False, False))
            async with asyncio.timeout(WAIT_S):
                answer = await ask(box.api, "Explain", request(MIDDLE), 30)
    mine, other = explanations_to_dicts(answer.load_balancers)
    assert mine["verdict"] == "no_service"
    assert other["error"] == f"{there}: no answer in time: is that machine up, and is the port open in its firewall?"


async def test_why_a_node_does_not_serve_and_what_it_lacks_are_in_the_status() -> None:
    health = replace(SHARED.health, checks_timeout_ms=60_000)  # A reason is reported only until its check times out.
    shared = replace(SHARED, health=health, services=(*SHARED.services, Service("web6", 443, 443, ("2001:db8::1",))))
    info = NodeInfo("web", "10.1.0.1")

    async with load_balancer(shared=shared) as box:

        def is_healthy() -> bool:
            status = box.gate.check(info, serving=True)
            return status.phase == "routing" and bool(box.dataplane.view.owners("default"))

        await eventually(is_healthy)
        assert not box.dataplane.view.owners("web6")
        missing = "it has no IPv6 address, which web6 needs: it gets no IPv6 clients there"
        assert (await fetch_cluster_status(box.api, 3))["nodes"][0]["reason"] == missing
        assert box.gate.check(info, serving=False, reason="port 80: refused").lacks == missing
        reason = (await fetch_cluster_status(box.api, 3))["nodes"][0]["reason"]
        assert reason == f"does not serve: port 80: refused; {missing}"
        assert "does not serve: port 80: refused" in await ctl(box, "node", "list")
        await eventually(is_healthy)
        assert (await fetch_cluster_status(box.api, 3))["nodes"][0]["reason"] == missing


@pytest.mark.parametrize("flowless", ["no_flow", "derived", "to_holder"])
async def test_gale_ctl_explains(box: Box, flowless: str) -> None:
    v6 = PacketQuery("2001:db8::1", 1, "2001:db8::10", 53, "udp")
    box.dataplane.explanations = {MIDDLE: replace(NO_FLOW, verdict=flowless), FIRST: OPENED, v6: KNOWN}
    table = await ctl(box, "explain", "192.0.2.1:40000", "203.0.113.10:8080")
    for words in (
        "opened",
        "first packet of a new flow",
        "the first of a flow",
        "default, l4",
        "77",
        "web at 127.0.0.1",
    ):
        assert words in table
    assert "no connection" in table
    result = json.loads(
        await ctl(box, "explain", "[2001:db8::1]:1", "[2001:DB8:0::10]:53", "--protocol", "udp", "-o", "json")
    )
    assert [part["verdict"] for part in result["load_balancers"]] == ["forwarded", ""]


@pytest.mark.parametrize("client", ["192.0.2.1", "2001:db8::1", "[2001:DB8::1]"])
async def test_gale_ctl_chooses_the_port_of_a_client(box: Box, client: str) -> None:
    v6 = PacketQuery("2001:db8::1", 40_000, "2001:db8::10", 53)
    box.dataplane.explanations = {MIDDLE: KNOWN, v6: KNOWN}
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
    asking = asyncio.create_task(ctl(box, "counters", "--interval", "0.5"))
    counted = [9]

    def more() -> bool:
        counted[0] += 100
        traffic = Traffic(counted[0], 100 * counted[0])  # A counter that falls would look like a restart.
        box.dataplane.counted = Counters({"forwarded": counted[0], "opened": 0}, {"default": traffic}, {1: traffic})
        return asking.done()

    await eventually(more)
    table = await asking
    verdict = next(line.split() for line in table.splitlines() if line.startswith(" forwarded"))
    assert float(verdict[3].replace(",", "")) > 0
    assert "/s)" in next(line for line in table.splitlines() if line.startswith(" default"))
    assert f"{GONE}: " in table
    assert "opened" not in table


async def test_gale_ctl_watches_until_it_is_stopped(box: Box) -> None:
    command = [*PROGRAM, "counters", "--watch", "0.1", "-o", "json"]
    program = await asyncio.create_subprocess_exec(
        *command, "--server", str(box.api), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    assert program.stdout
    async with asyncio.timeout(WAIT_S):
        lines = [json.loads(await program.stdout.readline()) for _ in range(3)]
        program.send_signal(2)
        _, err = await program.communicate()
    assert (program.returncode, err) == (0, b"")
    assert [line["load_balancers"][0]["seconds"] is None for line in lines] == [True, False, False]


async def test_gale_ctl_verifies_and_its_exit_code_says_whether_something_differed() -> None:
    async with load_balancer() as box:
        await eventually(lambda: bool(box.dataplane.attachments))  # it has verified by then
        box.dataplane.differences = ("node 1: gone",)
        assert f"{ADDRESS}: repaired: node 1: gone" in await ctl(box, "dataplane", "verify", code=1)
        assert f"{ADDRESS}: no differences" in await ctl(box, "dataplane", "verify")
        result = json.loads(await ctl(box, "dataplane", "verify", "-o", "json"))
        assert result == {"load_balancers": [{"address": ADDRESS, "error": "", "differences": []}]}


async def test_a_load_balancer_that_does_not_answer_is_not_verified(box: Box) -> None:
    assert f"{GONE}: " in await ctl(box, "dataplane", "verify", code=1)
