"""Test with real sockets that spliced connections survive restarts and failovers, or else are reset at both ends."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetNode, SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.flows.splices import has_spliced_flows, has_splices
from gale.dataplane.settings import DataplaneSettings, Splicing
from gale.errors import DataplaneError
from gale.linux.bpf.test_run import run_program
from gale.rpc.flow_messages import flow_batch, flows_from_batch
from gale.types import FlowChoice, FlowSyncMessage, SharedFlows
from tests.packet.balancer import wipe
from tests.packet.live import (
    SETTINGS,
    SLOTS,
    WEB,
    WEB_ON_NODES,
    loaded,
    reachable,
    receive,
    send_both_directions,
    started,
)
from tests.packet.network import PUBLIC, PUBLIC6, Ends, Network, eventually, namespace, run
from tests.packet.packets import ROUTER_MAC
from tests.packet.restarts import restarted
from tests.packet.sockets import assert_reset, expect_reset, reset_at_close
from tests.packet.spliced import client_hello, firewall
from tests.packet.two_balancers import (
    FIRST,
    FLOATING,
    FLOATING6,
    FOR_EVER_MS,
    SECOND_PRIVATE,
    SECOND_PRIVATE6,
    Cluster,
    give_to_first,
    mirror_between,
    moves,
    settled,
    switched,
)
from tests.support import timeouts
from tests.support.timeouts import WAIT_S, is_readable

pytestmark = [pytest.mark.timeout(240), pytest.mark.thorough("networks of their own")]

SERVER_NAME = "shop.example.com"
HELLO = client_hello(SERVER_NAME)
NAMED_PORT, OTHER_ON_NODES = 443, 8443
OTHER_NODE = "10.0.0.12"
DATA = bytes(range(256)) * 200


def spliced(settings: DataplaneSettings) -> DataplaneSettings:
    """Return settings in which "web" always uses cookies, and three services with names share another port."""
    web = [listener for listener in settings.listeners if listener.service == "web"]
    named = (
        replace(listener, service=service, port=NAMED_PORT, target_port=target, server_names=(name,))
        for service, name, target in (
            ("other", "other.example", OTHER_ON_NODES),
            ("shop", SERVER_NAME, WEB_ON_NODES),
            ("third", "third.example", WEB_ON_NODES),
        )
        for listener in web
    )
    return replace(settings, listeners=(*(replace(one, cookies=Splicing.COOKIES_ALWAYS) for one in web), *named))


def start(net: Network, settings: DataplaneSettings) -> BpfDataplane:
    dataplane = loaded(net, settings)
    with namespace(net.balancer):
        for service in ("shop", "other"):
            dataplane.perform(SetSlots(service, b"\1\0" * SLOTS))
        dataplane.attach()
    return dataplane


def connect(net: Network, stack: ExitStack, addresses: tuple[str, ...], ports: tuple[int, ...]) -> list[Ends]:
    """Open a connection to each address and port, and send a ClientHello and an answer."""
    connections = []
    with net.listen_anywhere(WEB_ON_NODES) as listening:
        for address, port in product(addresses, ports):
            client = stack.enter_context(net.connect(port, address=address))
            client.sendall(HELLO)
            node = stack.enter_context(listening.accept()[0])
            node.settimeout(WAIT_S)
            assert receive(node, len(HELLO)) == HELLO
            node.sendall(b"answer")
            assert client.recv(9) == b"answer"
            connections.append((client, node))
    return connections


def assert_transfers(connections: list[Ends]) -> None:
    for client, node in connections:
        assert send_both_directions(client, node, DATA) == (DATA, DATA)


@pytest.mark.release
def test_connections_survive_restarts_and_new_tables(net: Network, stack: ExitStack) -> None:
    settings = spliced(SETTINGS)
    larger = replace(settings, flows=4 * settings.flows)
    dataplane = start(net, settings)
    connections = connect(net, stack, (PUBLIC, PUBLIC6), (WEB, NAMED_PORT))
    for changed in (settings, larger, replace(larger, secret=b"shared")):
        dataplane.close()
        dataplane = start(net, changed)
        assert_transfers(connections)
    dataplane.close()


async def test_flows_are_listed_and_both_of_their_ends_are_reset(net: Network, stack: ExitStack) -> None:
    with closing(start(net, spliced(SETTINGS))) as dataplane:
        dataplane.flows.follow(FlowRules())
        connections = connect(net, stack, (PUBLIC, PUBLIC6), (WEB, NAMED_PORT))
        # Neither end of this one has sent a byte, so its client's ACK still has a valid cookie.
        connections.append(stack.enter_context(net.connection()))
        flows, _ = await dataplane.flows.list_flows(FlowChoice(state="established"), 10)
        assert sorted((flow.service, flow.port) for flow in flows) == 2 * [("shop", NAMED_PORT)] + 3 * [("web", WEB)]
        assert await dataplane.flows.kill(FlowChoice()) == len(connections)
        await assert_reset(*(end for ends in connections for end in ends))


@pytest.mark.release
def test_the_programs_splice_until_the_last_spliced_connection_has_ended(net: Network, stack: ExitStack) -> None:
    always = tuple(listener for listener in spliced(SETTINGS).listeners if listener.cookies)
    dataplane = started(net, replace(SETTINGS, listeners=always))
    ((client, node),) = connections = connect(net, stack, (PUBLIC,), (WEB,))
    direct = tuple(replace(one, mode="l2", target_port=one.port, cookies=Splicing.NONE) for one in always)
    for settings in (SETTINGS, replace(SETTINGS, listeners=direct)):
        dataplane = restarted(net, dataplane, settings)
        assert_transfers(connections)
    client.close()
    assert node.recv(1) == b""
    node.close()
    eventually(lambda: not has_spliced_flows(dataplane._program.maps["returns"]))
    dataplane = restarted(net, dataplane, SETTINGS)
    assert not has_splices(dataplane._program.maps)
    dataplane.close()


async def assert_greeted(client: socket.socket, listening: socket.socket, dataplane: BpfDataplane) -> None:
    """Do gale-lb's regular work until the server has accepted the client, and let it speak first."""
    await timeouts.eventually(lambda: (dataplane.refresh_neighbours(), is_readable(listening))[1])
    with listening.accept()[0] as server:
        server.sendall(b"220")
        assert client.recv(3) == b"220"


async def test_a_client_that_waits_for_a_greeting_survives_a_lost_syn(net: Network, stack: ExitStack) -> None:
    with closing(start(net, spliced(SETTINGS))) as dataplane:
        listening = stack.enter_context(net.listen(WEB_ON_NODES))
        with firewall(net.node, "tcp flags syn counter drop"):
            client = stack.enter_context(net.connect(WEB))
            eventually(lambda: "packets 1" in run("ip", "netns", "exec", net.node, "nft", "list", "ruleset"))
        await assert_greeted(client, listening, dataplane)


@pytest.mark.parametrize("address", [PUBLIC, PUBLIC6])
async def test_a_client_that_waits_for_a_greeting_is_served_once_there_is_a_member(net: Network, address: str) -> None:
    with closing(start(net, spliced(SETTINGS))) as dataplane:
        dataplane.perform(SetSlots("web", bytes(2 * SLOTS)))
        with net.listen_anywhere(WEB_ON_NODES) as listening, net.connect(WEB, address=address) as client:
            eventually(lambda: dataplane.verdicts()["no_node"])
            dataplane.perform(SetSlots("web", b"\1\0" * SLOTS))
            await assert_greeted(client, listening, dataplane)


@pytest.fixture(scope="module")
def cluster(bpf: None) -> Iterator[Cluster]:
    """Provide two load balancers whose listeners have different numbers."""
    settings = spliced(FIRST)
    others = replace(
        settings, listeners=settings.listeners[::-1], source_address=SECOND_PRIVATE, source_address6=SECOND_PRIVATE6
    )
    with switched() as pair:
        first, second = start(pair.first, settings), start(pair.second, others)
        with closing(first), closing(second):
            yield pair, first, second


@pytest.fixture
def held(cluster: Cluster) -> Cluster:
    give_to_first(*cluster)
    return cluster


def sent_by(dataplane: BpfDataplane) -> list[SharedFlows]:
    parts = (part for part in dataplane.sharing.everything() if part.entries)
    return [flows_from_batch(flow_batch(FlowSyncMessage(part, True))).flows for part in parts]


def test_replicated_connections_survive_a_failover_and_younger_ones_are_reset(held: Cluster, stack: ExitStack) -> None:
    pair, first, second = held
    replicated = connect(pair.first, stack, (FLOATING, FLOATING6), (WEB, NAMED_PORT))
    parts = sent_by(first)
    assert sum(part.count for part in parts) == len(replicated)
    assert not any(second.sharing.adopt(part) for part in 2 * parts)
    young = connect(pair.first, stack, (FLOATING, FLOATING6), (WEB, NAMED_PORT))
    moves(pair, first, second)
    for client, _ in young:
        client.sendall(b"request")
    assert_transfers(replicated)
    expect_reset(*(client for client, _ in young))
    flows, _ = asyncio.run(second.flows.list_flows(FlowChoice(), 10))
    assert sorted(flow.service for flow in flows) == ["shop", "shop", "web", "web"]


def test_connections_that_only_the_kernel_has_replicated_survive_a_failover(held: Cluster, stack: ExitStack) -> None:
    pair, first, second = held
    mirror_between(first, second)
    young = connect(pair.first, stack, (FLOATING, FLOATING6), (WEB, NAMED_PORT))
    moves(pair, first, second)
    assert_transfers(young)
    flows, _ = asyncio.run(second.flows.list_flows(FlowChoice(), 10))
    assert sorted(flow.service for flow in flows) == ["shop", "shop", "web", "web"]
    assert {flow.state for flow in flows} == {"established"}


def test_the_new_holder_does_not_open_a_connection_that_a_node_has_accepted_a_second_time(
    held: Cluster, stack: ExitStack
) -> None:
    """The flow is gone, as after the death of its node, but the client's cookie is still valid."""
    pair, first, second = held
    mirror_between(first, second)
    listening = stack.enter_context(pair.first.listen(WEB_ON_NODES, address="0.0.0.0"))
    client = stack.enter_context(pair.first.connect(WEB, address=FLOATING))
    stack.enter_context(listening.accept()[0])
    moves(pair, first, second)
    wipe(second._program.maps, "flows", "returns")
    client.sendall(b"request")
    expect_reset(client)


def test_a_request_is_not_repeated_if_the_message_and_the_nodes_acknowledgement_are_lost(
    held: Cluster, stack: ExitStack
) -> None:
    pair, first, second = held
    listening = stack.enter_context(pair.first.listen(WEB_ON_NODES, address="0.0.0.0"))
    with firewall(pair.first.node, f"tcp sport {WEB_ON_NODES} tcp flags & syn == 0 drop", "output"):
        client = stack.enter_context(pair.first.connect(NAMED_PORT, address=FLOATING))
        client.sendall(HELLO)
        assert receive(stack.enter_context(listening.accept()[0]), len(HELLO)) == HELLO
        moves(pair, first, second)
    eventually(lambda: is_readable(client) or is_readable(listening))
    assert not is_readable(listening), "the node has got the request again"
    expect_reset(client)


@pytest.mark.thorough("loads more programs")
@pytest.mark.parametrize("hook", ["xdp", "tc"])
def test_a_former_holder_does_not_forward_first_bytes_that_the_next_one_would_accept(
    hook: str, stack: ExitStack
) -> None:
    pair = stack.enter_context(switched())
    holder = stack.enter_context(closing(start(pair.first, replace(spliced(FIRST), hook=hook))))
    holder.serve_address(0, FOR_EVER_MS)
    settled(pair, pair.first)
    client, node = stack.enter_context(pair.first.connection(FLOATING))
    holder.serve_address(0, 0)
    before = holder.verdicts()["not_held"]
    client.sendall(b"request")
    eventually(lambda: holder.verdicts()["not_held"] > before + 1 or is_readable(node))
    assert not is_readable(node)
    with namespace(pair.first.balancer):
        holder.serve_address(0, FOR_EVER_MS)
    assert receive(node, 7) == b"request"


LOST_SYNACK = f"ip saddr {OTHER_NODE} tcp sport {WEB_ON_NODES} drop", "output"
LOST_REQUEST = f"ip daddr {OTHER_NODE} tcp dport {WEB_ON_NODES} tcp flags & syn == 0 drop", "input"


@pytest.mark.parametrize(
    ("service", "loss", "is_mirrored"),
    [("web", LOST_SYNACK, True), ("web", LOST_SYNACK, False), ("shop", LOST_REQUEST, False)],
    ids=["mirrored", "not replicated", "the request is lost"],
)
def test_a_former_holder_does_not_finish_opening_a_connection_that_another_one_has_served(
    held: Cluster, stack: ExitStack, service: str, loss: tuple[str, str], is_mirrored: bool
) -> None:
    """The address moves while a node's handshake is incomplete. It is back when that node repeats its SYN/ACK."""
    pair, first, second = held
    port, request = (WEB, b"request") if service == "web" else (NAMED_PORT, HELLO)
    mirror_between(first, second, is_mirrored)
    stack.callback(pair.first.ip, pair.first.node, "address", "delete", f"{OTHER_NODE}/24", "dev", "eth0")
    pair.first.ip(pair.first.node, "address", "add", f"{OTHER_NODE}/24", "dev", "eth0")
    for net, dataplane in ((pair.first, first), (pair.second, second)):
        with namespace(net.balancer):
            dataplane.perform(SetNode(2, OTHER_NODE))
            eventually(partial(reachable, dataplane))
    stack.callback(first.perform, SetSlots(service, b"\1\0" * SLOTS))
    first.perform(SetSlots(service, b"\2\0" * SLOTS))
    listening = stack.enter_context(pair.first.listen(WEB_ON_NODES, address="0.0.0.0"))
    with firewall(pair.first.node, *loss):
        client = stack.enter_context(pair.first.connect(port, address=FLOATING))
        client.sendall(request)
        moves(pair, first, second)
        node = stack.enter_context(listening.accept()[0])
        assert receive(node, len(request)) == request
        node.sendall(b"answer")
        assert client.recv(9) == b"answer"
        moves(pair, second, first)
        before = first.verdicts()["wrong_connection"]
    eventually(lambda: first.verdicts()["wrong_connection"] > before or is_readable(listening))
    assert not is_readable(listening), "a second node has got the request"
    if is_mirrored:
        assert_transfers([(client, node)])


def test_a_port_that_was_reused_for_another_name_survives_a_failover(held: Cluster, stack: ExitStack) -> None:
    """The first connection's entry is replaced before its end has been replicated."""
    pair, first, second = held
    port = 0
    for hello, target in ((client_hello("other.example"), OTHER_ON_NODES), (HELLO, WEB_ON_NODES)):
        stack.close()
        client = pair.first.connect(NAMED_PORT, address=FLOATING, source=("", port))
        reset_at_close(stack.enter_context(client))
        port = client.getsockname()[1]
        with pair.first.listen(target, address="0.0.0.0") as listening:
            client.sendall(hello)
            node = stack.enter_context(listening.accept()[0])
        node.settimeout(WAIT_S)
        reset_at_close(node)
        assert receive(node, len(hello)) == hello
        assert_transfers([(client, node)])
        assert not any(second.sharing.adopt(part) for part in sent_by(first))
    moves(pair, first, second)
    assert_transfers([(client, node)])


def test_no_spliced_flow_is_taken_without_its_splice(held: Cluster, stack: ExitStack) -> None:
    pair, first, second = held
    connect(pair.first, stack, (FLOATING,), (WEB, NAMED_PORT))
    parts = sent_by(first)
    # Releases without splicing drop the flows of listeners that they do not have, and all of theirs are TCP or UDP.
    assert {protocol for part in parts for *_, protocol in part.listeners.values()} == {"spliced", "spliced:shop"}
    for part in parts:
        for splices in (b"", bytes(len(part.splices))):
            with pytest.raises(DataplaneError, match="one complete splice each"):
                second.sharing.adopt(replace(part, splices=splices))
    second.serve_address(0, FOR_EVER_MS)
    assert sent_by(second) == []


def test_cookies_follow_a_step_of_the_clock(net: Network) -> None:
    """Other load balancers accept a cookie only if its epoch, whose lowest bit it shows, fits the time of day."""
    with closing(start(net, spliced(SETTINGS))) as dataplane:
        own_mac = net.mac(net.balancer, "public")
        syn = bytes(Ether(src=ROUTER_MAC, dst=own_mac) / IP(src="192.0.2.7", dst=PUBLIC) / TCP(dport=WEB))
        for epoch in (50_000_000, 60_000_001):
            with patch("time.time_ns", return_value=(epoch << 35) + 10**9):
                dataplane.refresh_neighbours()
            assert Ether(run_program(dataplane._program.public_fd, syn).packet)[TCP].seq >> 7 & 1 == epoch & 1
