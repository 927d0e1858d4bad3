"""Tests a real gale-node session and real API calls against an in-memory load balancer, over gRPC on loopback."""

import asyncio
import threading
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

import gale
from gale.config import NodeConfig
from gale.core.config.check import Check
from gale.core.config.shared_config import HealthPolicy
from gale.core.flows.sockets import SocketQuery
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import Announce
from gale.dataplane.settings import Listener
from gale.errors import HostError, NoAnswerError
from gale.net.prober import Prober
from gale.net.rate_limit import NODE_LIMITS
from gale.node.prepare.preparer import Preparer
from gale.node.prepare.requirements import LoadBalancerConfig, OfferedService
from gale.node.session import relevant_config
from gale.rpc.auth import peer_address
from gale.rpc.client import Server, fetch_cluster_status, node_link
from gale.rpc.node_service import REASON_MAX, NodeApi, node_info
from gale.rpc.server import listen
from gale.rpc.v1 import node_pb2, node_pb2_grpc
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from tests.rpc.box import ADDRESS, GONE, PRIVATE, SHARED, load_balancer, node, with_node
from tests.rpc.certificates import heartbeat, started
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("many servers")

RARELY = replace(SHARED, health=HealthPolicy(1, 60_000))
"""With this configuration checks are 20 seconds apart, so a quicker report cannot have waited for the next one."""


async def test_a_load_balancer_may_have_a_name_that_only_the_machines_own_resolver_knows() -> None:
    """DNS and /etc/hosts know no name "127.1"; the C library does."""
    async with load_balancer() as box, node(box.nodes.replace("127.0.0.1", "127.1")):
        await eventually(lambda: box.phase() is Phase.ROUTING)


async def test_a_node_may_choose_the_address_that_it_calls_from_and_leaves_with_a_goodbye() -> None:
    async with load_balancer() as box:
        async with node(box.nodes, source="127.0.0.77"):
            await eventually(lambda: box.phase() is Phase.ROUTING)
            info = box.consensus.state.nodes["web"].info
            assert (info.address, info.reports_to) == ("127.0.0.77", 1)
            async with node(box.nodes) as other:  # the same name from another address
                await eventually(lambda: other.counted.refusals > 0)
                (reason,) = box.controller.health.refusals.reasons.values()
                assert "this name is taken by the node at 127.0.0.77, but 127.0.0.1 uses it too" in reason
                assert "set node.address if one machine connects" in reason
            assert box.phase() is Phase.ROUTING
        assert box.phase() is Phase.LEFT


async def test_a_source_address_of_another_machine_is_reported() -> None:
    async with load_balancer() as box:
        with pytest.raises(NoAnswerError, match=r"no connection from node.address 192.0.2.1: .*assign requested"):
            async with node_link(Server(box.nodes, source="192.0.2.1")):
                pass


async def test_a_node_changes_its_weight_without_leaving() -> None:
    config = NodeConfig("web", ("",), weight=9, backup=True)  # The session keeps its addresses.
    async with load_balancer(shared=RARELY) as box, node(box.nodes) as session:
        await eventually(lambda: box.phase() is Phase.ROUTING)
        session.reload(config)
        await eventually(lambda: box.consensus.state.nodes["web"].info.weight == 9)
        assert box.consensus.state.nodes["web"].info.backup
        assert [change.after for change in box.consensus.state.transitions].count("routing") == 1
        assert box.phase() is Phase.ROUTING


async def test_a_node_learns_a_shorter_timeout_without_failing() -> None:
    async with with_node() as box:
        shared = replace(SHARED, health=replace(SHARED.health, checks_timeout_ms=240))  # less than the interval so far
        box.controller.local.announce(Announce(0, ADDRESS, "127.0.0.1:1", "0.1.0", shared, enforces=False, leads=False))
        await asyncio.sleep(1.6)  # This is 600 ms longer than the previous timeout.
        assert box.phase() is Phase.ROUTING
        assert not box.consensus.state.nodes["web"].fails


async def test_a_stream_ends_if_the_settings_changed_just_before_it_began() -> None:
    async def open_stream(revision: str, checks: int) -> grpc.aio.StreamStreamCall:
        """Open a stream, and exchange this many checks and replies on it."""
        stream = stub.Checks()
        for _ in range(checks):
            await stream.write(heartbeat(revision=revision))
            assert await stream.read() is not grpc.aio.EOF
        return stream

    async with load_balancer() as box, grpc.aio.insecure_channel(box.nodes) as channel:
        stub = node_pb2_grpc.NodeServiceStub(channel)
        stale = (await stub.GetConfig(node_pb2.GetConfigRequest())).revision
        box.node_api.renew((), PRIVATE[:1])
        stream = await open_stream(stale, checks=1)
        assert await asyncio.wait_for(stream.read(), WAIT_S) is grpc.aio.EOF
        await open_stream((await stub.GetConfig(node_pb2.GetConfigRequest())).revision, checks=3)
        await open_stream("", checks=3)  # Nodes before 0.5 send no revision.


async def test_an_unhealthy_node_fails_at_once_and_the_status_says_why() -> None:
    prober = Prober(Check(tcp=1), 1, 1)
    async with load_balancer(shared=RARELY) as box, node(box.nodes, prober):
        prober.record_result(None)
        await eventually(lambda: box.phase() is Phase.ROUTING)
        for _ in range(2):
            assert prober.serving  # A single failure may be chance.
            prober.record_result("no\nanswer\x1b" + "!" * 300)
        await eventually(lambda: box.phase() is Phase.FAILED)
        (known,) = (await fetch_cluster_status(box.api, 3))["nodes"]
        assert known["reason"].startswith("does not serve: the service is unhealthy: no answer !!!")
        assert known["reason"].isprintable()
        assert len(known["reason"]) == len("does not serve: ") + REASON_MAX
        prober.record_result(None)
        await eventually(lambda: box.phase() is Phase.ROUTING)


async def test_a_node_learns_the_listeners_of_the_load_balancer() -> None:
    def listener(address: str, protocol: str) -> Listener:
        return Listener("web", address, 80, protocol, 8080, "l3", 6)

    listeners = (
        listener("203.0.113.80", "tcp"),
        listener("203.0.113.80", "udp"),
        listener("2001:db8::80", "tcp"),
        Listener("mail", "203.0.113.80", 25, "tcp", 25, "l4", 4),
    )
    async with load_balancer(listeners=listeners) as box, node_link(Server(box.nodes)) as link:
        config = await link.get_config("0.1.0", 3)
    web = OfferedService("web", ("203.0.113.80", "2001:db8::80"), "l3", 6)
    assert relevant_config(config, ()) == LoadBalancerConfig(
        (web, OfferedService("mail", ("203.0.113.80",), "l4")), PRIVATE
    )
    assert relevant_config(config, ["web"]) == LoadBalancerConfig((web,), PRIVATE)
    (first, _) = config.services
    assert (first.port, first.target_port, list(first.protocols)) == (80, 8080, ["tcp", "udp"])


async def test_a_node_that_is_not_prepared_does_not_route() -> None:
    """The node cannot take the load balancer's own address, so it reports that and changes nothing."""
    listeners = (Listener("web", PRIVATE[0], 80, "tcp", 80, "l2", 4),)
    async with load_balancer(listeners=listeners) as box, node(box.nodes):
        await asyncio.sleep(1.5)  # four checks and more
        assert box.phase() is None


async def test_a_node_finds_a_load_balancer_that_starts_later() -> None:
    (address,) = free_addresses(1)
    async with load_balancer() as box, AsyncExitStack() as later, node(address) as session:
        await eventually(lambda: session.failure)
        server = await listen([address], NODE_LIMITS)
        add_NodeServiceServicer_to_server(box.node_api, server)
        await later.enter_async_context(started(server))
        await eventually(lambda: box.phase() is Phase.ROUTING)


async def test_the_status_has_the_documented_fields_and_needs_no_quorum() -> None:
    async with with_node((ADDRESS, GONE)) as box:
        status = await fetch_cluster_status(box.api, 3)
        box.consensus.quorum = False
        alone = await fetch_cluster_status(box.api, 3)
    assert (alone["leader"], alone["quorum"], alone["nodes"][0]["phase"]) == (None, False, "routing")
    lists = {"load_balancers", "nodes", "degraded", "unheld", "voters"}
    texts = {"leader", "asked", "recover_on", "not_recoverable"}
    assert set(status) == {"term", "quorum", "generation", "applied_index", *texts, *lists}
    assert (status["leader"], status["quorum"], status["generation"]) == (ADDRESS, True, 2)
    local, remote = status["load_balancers"]
    assert local == {
        "address": ADDRESS,
        "role": "leader",
        "applied_index": 4,
        "generation": 2,
        "config_hash": SHARED.hash,
        "version": gale.__version__,
        "reason": "",
        "degraded": [],
        "refused": 0,
        "attachments": {"private": "memory", "public": "memory"},
        "node_interfaces": {},
        "hook_reason": "",
        "problems": {},
        "warnings": [],
        "waiting": [],
        "drained": False,
        "alive": True,
        "in_contact": True,
        "lost_s": 0,
        "host_name": "",
        "not_ready_reasons": [],
        "addresses": [],
        "holds": [],
        "unanswered": {},
        "servers_lost": "",
        "unannounced": None,
        "withdrawn": [],
        "routed_clients": None,
    }
    assert (remote["address"], remote["role"]) == (GONE, "unreachable")
    assert "is gale-lb running there?" in remote["reason"]
    since = status["nodes"][0].pop("since")
    assert timedelta(0) <= datetime.now(UTC) - datetime.fromisoformat(since) < timedelta(seconds=10)
    assert status["nodes"] == [
        {
            "id": "web",
            "address": "127.0.0.1",
            "phase": "routing",
            "checks": {ADDRESS: 3},
            "fails": 0,
            "banned_until": None,
            "weight": 2,
            "drained": False,
            "reason": "",
            "address6": "2001:db8::11",
            "services": [],
            "checked_by": "gale-node",
            "backup": False,
            "failed_in": [],
            "state": "routing",
        }
    ]


async def test_a_port_in_use_is_a_one_line_error() -> None:
    async with load_balancer() as box:
        with pytest.raises(HostError, match=r"cannot listen on .*: is another program"):
            await listen([box.nodes], NODE_LIMITS)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"node": ""}, "node name"),
        ({"node": "a b"}, "node name"),
        ({"node": "x" * 65}, "node name"),
        ({"weight": 0}, "weight 0"),
        ({"weight": 1_001}, "weight 1001"),
        ({"reports_to": 0}, "reports_to 0"),
        ({"condition": node_pb2.CONDITION_UNSPECIFIED}, "condition 0"),
        ({"services": ["x"] * 65}, "services"),
        ({"services": ["\n"]}, "services"),
        ({"address6": "x" * 100}, r"address6 'x{64}'"),
        ({"address6": "10.0.0.1"}, "address6 '10.0.0.1'"),
        ({"address6": "2001:db8::7%" + "x" * 20_000}, r"address6 '2001:db8::7%x+': must be an address without a zone"),
        ({"address6": "::ffff:10.0.0.1"}, "address6"),
        ({"address6": "fe80::1"}, "address6"),
        ({"address6": "ff02::1"}, "address6"),
    ],
)
def test_a_malformed_check_is_refused(change: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        node_info(heartbeat(**change), "10.0.0.1")


def test_an_ipv6_address_is_normalised() -> None:
    assert node_info(heartbeat(address6="2001:DB8:0::11"), "10.0.0.1").address6 == "2001:db8::11"


async def test_a_quiet_check_gets_a_reply_only_when_the_status_changes() -> None:
    check = partial(heartbeat, services=["default"], quiet=True)
    async with load_balancer() as box, grpc.aio.insecure_channel(box.nodes) as channel:
        stream, phases = node_pb2_grpc.NodeServiceStub(channel).Checks(), []

        async def listen_in() -> None:
            async for reply in stream:
                phases.append(reply.phase)

        listening = asyncio.create_task(listen_in())
        for _ in range(8):
            await stream.write(check())
            await asyncio.sleep(0.1)
        await eventually(lambda: phases[-1:] == ["routing"])
        assert phases == ["unknown", "joining", "routing"]
        for changes in ({"quiet": False}, {"weight": 2}, {"condition": node_pb2.CONDITION_GOODBYE}):
            await stream.write(check(**changes))
            await asyncio.sleep(0.1)
        await listening
        assert box.consensus.state.nodes["web"].info.weight == 2
        assert phases == ["unknown", "joining", "routing", "routing", "left"]


async def test_a_refused_check_ends_the_stream_with_the_reason() -> None:
    async with load_balancer() as box, grpc.aio.insecure_channel(box.nodes) as channel:
        stream = node_pb2_grpc.NodeServiceStub(channel).Checks(iter([node_pb2.Check(node="bad name")]))
        with pytest.raises(grpc.aio.AioRpcError) as refusal:
            await stream.read()
        assert refusal.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_stream_of_sockets_may_end_during_its_first_query(caplog: pytest.LogCaptureFixture) -> None:
    gate = SimpleNamespace(stream=lambda _: nullcontext(changed), query=lambda _: SocketQuery(1, 1, ()))
    add_NodeServiceServicer_to_server(NodeApi(ADDRESS, None, sockets=gate), server := grpc.aio.server())
    port = server.add_insecure_port("127.0.0.1:0")
    async with started(server), grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        for attempt in range(300):
            (changed := asyncio.Event()).set()
            stream = node_pb2_grpc.NodeServiceStub(channel).Sockets(timeout=WAIT_S)
            await stream.write(node_pb2.SocketReport())
            await asyncio.sleep(attempt % 10 / 10_000)
            await stream.done_writing()
            assert len([query async for query in stream]) <= 1
    assert "ExecuteBatchError" not in caplog.text


@pytest.mark.parametrize(
    ("peer", "address"),
    [("ipv4:10.0.0.1:4000", "10.0.0.1"), ("ipv6:%5B::1%5D:4000", ""), ("unix:/run/x", ""), ("", "")],
)
def test_peer_address(peer: str, address: str) -> None:
    assert peer_address(peer) == address


@pytest.mark.parametrize("greeting", [None, b"", b"SSH-2.0-OpenSSH\r\n", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_an_agent_at_a_closed_port_or_another_program_is_told_about_node_port(greeting: bytes | None) -> None:
    def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting or b"")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as other:
        port = other.sockets[0].getsockname()[1]
        if greeting is None:
            other.close()
        async with node(f"127.0.0.1:{port}") as session:
            await eventually(lambda: bool(session.failure))
    assert "must be the node_port" in session.failure


async def test_an_agent_at_the_api_port_is_told_about_node_port() -> None:
    async with load_balancer() as box, node(box.api.address) as session:
        await eventually(lambda: bool(session.failure))
    assert "must be the node_port" in session.failure
    assert "api_port" not in session.failure


async def test_an_agent_does_not_doubt_a_port_that_has_answered() -> None:
    async with AsyncExitStack() as stack:
        async with load_balancer() as box:
            session = await stack.enter_async_context(node(box.nodes))
            await eventually(lambda: bool(session.phase))
        await eventually(lambda: "no connection" in session.failure)
    assert "node_port" not in session.failure


@pytest.mark.parametrize("reloads", [False, True])
async def test_a_node_stays_healthy_while_it_prepares_for_a_change(reloads, monkeypatch):
    """Preparing the machine can take longer than `checks_timeout`."""
    began, may_end, prepare = threading.Event(), threading.Event(), Preparer.prepare

    def prepare_slowly(preparer, configs):
        began.set()
        may_end.wait(WAIT_S)
        return prepare(preparer, configs)

    async with load_balancer() as box, node(box.nodes) as session:
        await eventually(lambda: box.phase() is Phase.ROUTING)
        monkeypatch.setattr(Preparer, "prepare", prepare_slowly)
        if reloads:
            session.reload(replace(session._config, services=("default",)))
        box.node_api.renew((), ("127.0.0.1",))
        try:
            await eventually(began.is_set)
            await asyncio.sleep(2 * SHARED.health.checks_timeout_ms / 1_000)
            assert box.phase() is Phase.ROUTING
            assert box.consensus.state.nodes["web"].info.services == ()
        finally:
            may_end.set()
        await eventually(lambda: box.consensus.state.nodes["web"].info.services == session._config.services)
