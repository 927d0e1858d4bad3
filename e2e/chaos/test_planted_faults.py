"""Shows that the chaos test can fail: it must find every fault that is planted, and nothing else."""

import asyncio
import socket
import struct
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

import pytest

from e2e.chaos import harms
from e2e.chaos.cluster import Cluster
from e2e.chaos.faults import GAP_BEGINS, GAP_ENDS, NODE_BACK, NODE_OFF, POWER_OFF, Injector
from e2e.chaos.harms import Harm, Kind
from e2e.chaos.observers import SYN, find_foreign_packets, find_intruding_packets
from e2e.chaos.records import MOVED, NODE_DIED, OK, OPEN, Connection, End, Event, Step, Timeline
from e2e.chaos.run import Schedule, examine, judge_connections, opening_connections, serving
from e2e.chaos.services import SERVICES
from e2e.chaos.streams import TAG_BYTES, socket_in, tag
from e2e.chaos.workload import ANSWER, PLANS, PROXY_SIGNATURE, REQUEST, Workload
from gale_lab import network
from gale_lab.topology import Topology
from tests.support.labs import lab_prefix
from tests.support.timeouts import eventually

pytestmark = pytest.mark.release

SERVICE = {service.name: service for service in SERVICES}
RELAY, NODE, CLIENT = "10.77.1.10", "10.77.2.100", "10.77.1.200"
PLANTED = {
    "nothing": set(),
    "loses the answer": {Kind.HUNG},
    "resets both ends": {Kind.RESET},
    "resets only the client": {Kind.RESET, Kind.LEFT_OPEN},
    "loses the client's close": {Kind.LEFT_OPEN},
    "repeats the request": {Kind.REPEATED},
    "changes a byte": {Kind.WRONG_BYTES},
    "names another client": {Kind.WRONG_PROXY_HEADER},
    "also answers another client": {Kind.FOREIGN},
}


@pytest.fixture(scope="module")
def prefix() -> Iterator[str]:
    topology = Topology(lab_prefix("gale-planted"), load_balancers=1, nodes=1)
    network.remove(list(topology.namespaces))
    try:
        network.build(topology)
        yield topology.prefix
    finally:
        network.remove(list(topology.namespaces))


async def read(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += await asyncio.get_running_loop().sock_recv(sock, size - len(data))
    return data


def reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


async def relay(listener: socket.socket, namespace: str, fault: str, sockets: ExitStack) -> None:
    """Relay one request and its answer as a proxy with this fault would. The client is the first to close."""
    loop = asyncio.get_running_loop()
    client, (address, port) = await loop.sock_accept(listener)
    sockets.enter_context(client)
    named_port = port ^ (fault == "names another client")
    addresses = socket.inet_aton(address) + socket.inet_aton(RELAY)
    header = PROXY_SIGNATURE + struct.pack("!BH8sHH", 0x11, 12, addresses, named_port, SERVICE["proxy"].port)
    request = await read(client, TAG_BYTES + REQUEST.size)
    servers = [sockets.enter_context(socket_in(namespace, socket.AF_INET))]
    if fault == "repeats the request":
        servers.append(sockets.enter_context(socket_in(namespace, socket.AF_INET)))
    for server in servers:
        await loop.sock_connect(server, (NODE, SERVICE["proxy"].port))
        await loop.sock_sendall(server, header + request)
        answer = await read(server, ANSWER.size)
    if fault == "also answers another client":
        with socket_in(namespace, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            segment = struct.pack("!HHIIBBHHH", SERVICE["proxy"].port, port ^ 1, 1, 1, 5 << 4, 0x10, 1_000, 0, 0)
            raw.sendto(segment + answer[333:999], (CLIENT, 0))
    if fault == "changes a byte":
        answer = answer[:-1] + bytes([answer[-1] ^ 1])
    if fault.startswith("resets"):
        for sock in [client, *servers] if fault == "resets both ends" else [client]:
            reset(sock)
    elif fault != "loses the answer":
        await loop.sock_sendall(client, answer)
        with suppress(ConnectionResetError):
            await loop.sock_recv(client, 1)
        for server in servers if fault != "loses the client's close" else ():
            server.close()


@pytest.mark.parametrize("fault", PLANTED)
async def test_a_faulty_relay_is_found_out(prefix: str, fault: str) -> None:
    service = SERVICE["proxy"]
    workload = Workload(prefix, {4: RELAY}, {4: [CLIENT]})
    workload.listen(["node-0"], [service])
    workload.connections[0] = Connection(0, "", (), End(service, "client", 0))  # Odd numbers make the client close.
    capture = asyncio.create_task(find_foreign_packets(f"{prefix}-client", workload.connections))
    with ExitStack() as sockets:
        listener = sockets.enter_context(socket_in(f"{prefix}-lb-0", socket.AF_INET))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((RELAY, service.port))
        listener.listen()
        connection = workload.open(service, "short", [REQUEST, ANSWER], 4, Random())
        try:
            await relay(listener, f"{prefix}-lb-0", fault, sockets)
            await eventually(lambda: {harm.kind for harm in harms.connection_harms(connection)} == PLANTED[fault])
            await asyncio.sleep(0.05)  # An end that was only slow would finish now.
            assert {harm.kind for harm in harms.connection_harms(connection)} == PLANTED[fault]
        finally:
            capture.cancel()
            await workload.close()


async def test_data_in_another_clients_connection_is_found_at_the_server(prefix: str) -> None:
    service, port = SERVICE["plain"], 5_000
    connections = {
        number: Connection(number, "", (), End(service, "client", 0, local=(CLIENT, number)), [End(service, "", 0)])
        for number in range(3)
    }
    capture = asyncio.create_task(find_intruding_packets(f"{prefix}-node-0", connections))
    await asyncio.sleep(0)
    try:
        with socket_in(f"{prefix}-lb-0", socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            for flags, data in ((0x10, tag(0)), (SYN, b""), (0x10, tag(1)), (0x10, tag(2))):
                header = struct.pack("!HHIIBBHHH", port, service.port, 1, 1, 5 << 4, flags, 1_000, 0, 0)
                raw.sendto(header + data, (NODE, 0))
        await eventually(lambda: connections[2].intruded_into)
    finally:
        capture.cancel()
    assert [connection.intruded_into for connection in connections.values()] == [(), (), (1,)]


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("established", [5, 11, 13])
def test_a_gap_excuses_only_the_loss_of_what_opened_in_it(kind: Kind, established: float) -> None:
    timeline = Timeline()
    timeline.events = [Event(10, GAP_BEGINS, "lb-0"), Event(12, MOVED, "lb-1"), Event(12, GAP_ENDS, "lb-0")]
    connection = Connection(1, "short", (REQUEST,), End(SERVICE["plain"], "client", 5, established=established))
    is_loss = kind in (Kind.HUNG, Kind.RESET, Kind.LEFT_OPEN, Kind.WRONG_LOG)
    assert bool(harms.excuse(Harm(kind, connection), timeline)) == (is_loss and established == 11)


async def test_faults_that_are_planted_in_a_real_cluster_are_found(tmp_path: Path) -> None:
    logged = SERVICE["logged"]
    cluster = Cluster("floating", [logged])
    async with serving(cluster, tmp_path) as workload:

        async def connect(*plan: Step) -> Connection:
            connection = workload.open(logged, "short", plan, 4, Random())
            await eventually(lambda: connection.servers)
            return connection

        await connect(REQUEST, ANSWER)
        miscounted = await connect(REQUEST, ANSWER)
        await eventually(lambda: miscounted.client.outcome == OK)
        miscounted.client.sent += 1
        killed = await connect(REQUEST, Step("server", 3_600, 1))
        await cluster.ctl("flows", "kill", "--client", "{}:{}".format(*killed.client.local))
        await eventually(lambda: killed.client.outcome != OPEN)
        # Both ends of this one count as closed, but gale has seen no FIN.
        leaked = await connect(REQUEST, Step("server", 3_600, 1))
        for end in (leaked.client, *leaked.servers):
            end.outcome, end.ended = OK, end.opened

        result = await examine(Injector(cluster, workload, Random()), settle_s=2)

    assert {(harm.kind, harm.connection.number) for harm in result.harms} == {
        (Kind.WRONG_LOG, miscounted.number),
        (Kind.RESET, killed.number),
        (Kind.LEFT_OPEN, killed.number),  # Its server sleeps, and so has not noticed the reset.
        (Kind.LEAKED_FLOW, leaked.number),
        (Kind.WRONG_LOG, leaked.number),
    }, result.details()
    assert not result.passed
    assert "gale ended it" in result.details()


@pytest.mark.parametrize(
    ("kind", "service", "server", "opened", "is_excused"),
    [
        (Kind.RESET, "plain", NODE_DIED, 90, True),
        (Kind.RESET, "plain", "ConnectionResetError", 101, False),
        (Kind.RESET, "plain", None, 101, True),
        (Kind.RESET, "plain", None, 90, False),
        (Kind.RESET, "plain", None, 111, False),
        (Kind.HUNG, "plain", NODE_DIED, 90, False),
        (Kind.HUNG, "direct", NODE_DIED, 90, True),
        (Kind.REPEATED, "plain", NODE_DIED, 90, False),
    ],
)
def test_a_dead_node_excuses_only_what_it_causes(
    kind: Kind, service: str, server: str | None, opened: float, is_excused: bool
) -> None:
    timeline = Timeline()
    timeline.events = [Event(100, NODE_OFF, "node-0"), Event(110, NODE_BACK, "node-0")]
    servers = [End(SERVICE[service], "node-0" if server == NODE_DIED else "node-1", opened, server)] if server else []
    connection = Connection(1, "short", (REQUEST, ANSWER), End(SERVICE[service], "client", opened), servers)
    assert bool(harms.excuse(Harm(kind, connection), timeline)) == is_excused


@pytest.mark.parametrize("kind", [Kind.HUNG, Kind.RESET, Kind.LEFT_OPEN])
@pytest.mark.parametrize("service", ["plain", "cookies", "direct"])
@pytest.mark.parametrize("opened", [20, 29.9, 99.9])
def test_a_move_excuses_no_broken_connection(kind: Kind, service: str, opened: float) -> None:
    timeline = Timeline()
    timeline.start, timeline.events = 0, [Event(30, MOVED, "lb-1"), Event(100, MOVED, "lb-2")]
    client = End(SERVICE[service], "client", opened, established=opened)
    assert harms.excuse(Harm(kind, Connection(1, "greeting", (REQUEST,), client)), timeline) is None


@pytest.mark.parametrize(
    ("bytes_out", "moved_at", "powered_off", "is_excused"),
    [(1, 11, "lb-1", True), (3, 11, "lb-1", False), (1, 9, "lb-1", False), (1, 11, "lb-2", False)],
)
def test_too_few_bytes_are_excused_only_if_the_new_holder_lost_power(bytes_out, moved_at, powered_off, is_excused):
    timeline = Timeline()
    timeline.events = [Event(moved_at, MOVED, "lb-1"), Event(13, POWER_OFF, powered_off)]
    client = End(SERVICE["logged"], "client", 10, OK, ended=12, received=2)
    connection = Connection(1, "half-close", (REQUEST, ANSWER), client)
    record = defaultdict(int, bytes_out=bytes_out, ended_by="client_closed")
    record["client"], record["client_port"], record["destination_port"] = connection.key

    (harm,) = harms.wrong_log_records([record], [connection], timeline, has_bgp=False)

    assert bool(harms.excuse(harm, timeline)) == is_excused


def test_a_fault_of_a_standby_that_interrupts_clients_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The planted fault also silences the client for a moment, which TCP survives."""
    monkeypatch.setattr("e2e.chaos.faults.STANDBY_FAULT_S", 0.5)
    cluster = Cluster("pair", [SERVICE["plain"]])

    async def scenario() -> list[Harm]:
        async with serving(cluster, tmp_path) as workload:
            injector = Injector(cluster, workload, Random(), linger_s=0)
            async with opening_connections(cluster, workload, Schedule(plans={"short": PLANS["short"]})):
                await injector.hit_standby(
                    "planted",
                    lambda name: cluster.faults.cut("client", "public"),
                    lambda name: cluster.faults.heal("client", "public"),
                )
            return (await judge_connections(injector, settle_s=30)).harms

    assert {harm.kind for harm in asyncio.run(scenario())} == {Kind.INTERRUPTED}
