"""Opens connections with minimal clients and servers, which cost so little that the forwarder is the bottleneck."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path

from bench.forwarder_lab import FORWARDER, ForwarderLab
from bench.load_generators import cpu_sample
from gale.dataplane.packets import checksum
from gale.dataplane.programs.program import Program, load_source
from gale.errors import HostError
from gale.linux.netlink.attach import attach_filter, remove_clsact, remove_filters
from gale_lab import netns
from gale_lab.topology import NODE_HTTP_PORT, Instance

NAME = "bench_endpoint"
CONNECTIONS = 96
FIRST_PORT = 20_000
SYN, WINDOW, NO_OPTIONS = 0x02, 0xFFFF, 0x50
ANSWERED_WITHIN_S = 5.0
SECONDS = 1
CLIENTS = ip_network("10.128.0.0/9")
"""The simulated clients use these addresses behind the lab's client, like those of e2e/faults/flood.py."""
TUNING = (
    "net.ipv4.tcp_syncookies=1",
    # The minimal servers send no TCP timestamps, and without them a proxy cannot reuse a port in TIME-WAIT.
    "net.ipv4.tcp_max_tw_buckets=0",
)


def prepare(testbed: ForwarderLab) -> None:
    testbed.run(FORWARDER, ["ip", "route", "add", str(CLIENTS), "via", str(testbed.client.public)])
    for setting in TUNING:
        testbed.sysctl(setting)


def minimal_connection_us(testbed: ForwarderLab, port: int, turn: int, request: bytes) -> float:
    """Return the forwarder's CPU time for a connection with a handshake, a request, a response and an orderly close.

    Real clients and servers need as much CPU time as a proxy. So here a small TC program (minimal_endpoints.c) plays
    both ends. `turn` selects the clients' addresses, so that different turns do not share any.
    """
    with minimal_servers(testbed), minimal_clients(testbed, port, request) as client:
        open_connections(testbed, port, client, str(CLIENTS[1 + (turn << 16)]))
        answered_before = segments_received(client)
        before = cpu_sample()
        time.sleep(SECONDS)
        answered = segments_received(client) - answered_before
        busy_s = cpu_sample().busy_s(before)
    if not answered:
        raise HostError(f"new connections to port {port} have stopped, so there is no figure")
    return 1e6 * busy_s / answered


@contextmanager
def minimal_servers(testbed: ForwarderLab) -> Iterator[Program]:
    """Attach the minimal server to every node, and yield its program."""
    node = _program("dest", NODE_HTTP_PORT, closes=False)
    with ExitStack() as stack:
        for instance in testbed.nodes:
            stack.enter_context(_filter(instance, "private", node))
        yield node


@contextmanager
def minimal_clients(testbed: ForwarderLab, port: int, request: bytes) -> Iterator[Program]:
    """Attach the minimal client, and yield its program. Each request has its own connection.

    The program computes complete checksums, so the client's software checksums are turned off meanwhile.
    """
    client = _program("source", port, closes=True, request=request)
    with _filter(testbed.client, "public", client), ExitStack() as stack:
        testbed.run(testbed.client.name, ["ethtool", "-K", "public", "tx", "on"])
        stack.callback(testbed.run, testbed.client.name, ["ethtool", "-K", "public", "tx", "off"])
        yield client


def _program(port_field: str, port: int, closes: bool, request: bytes = b"") -> Program:
    text = Path(__file__).with_name("minimal_endpoints.c").read_bytes()
    flags = [f"-DPORT_FIELD={port_field}", f"-DPORT={socket.htons(port)}", f"-DCLOSES={closes:d}"]
    request_sum = socket.htons(checksum(request) ^ 0xFFFF)
    program = load_source(
        text, [*flags, f"-DREQUEST_BYTES={len(request)}", f"-DREQUEST_SUM={request_sum}"], {NAME: "tc"}
    )
    if request:
        stored = program.maps["bench_request"]
        stored.update(0, request.ljust(stored.value_size, b"\0"))
    return program


@contextmanager
def _filter(instance: Instance, interface: str, program: Program) -> Iterator[None]:
    netns.inside(instance.namespace, partial(attach_filter, interface, program.fds[NAME], NAME))
    try:
        yield
    finally:
        netns.inside(instance.namespace, partial(remove_filters, interface, NAME))
        netns.inside(instance.namespace, partial(remove_clsact, interface))


def open_connections(testbed: ForwarderLab, port: int, client: Program, source: str) -> None:
    """Send the first SYNs, and wait until the connections exchange requests."""
    netns.inside(testbed.client.namespace, partial(_send_syns, source, testbed.address, port))
    deadline = time.monotonic() + ANSWERED_WITHIN_S
    while segments_received(client) < 10 * CONNECTIONS:
        if time.monotonic() > deadline:
            raise HostError(f"the minimal clients get no responses from port {port}")
        time.sleep(0.02)


def _send_syns(source: str, host: str, port: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        raw.bind((source, 0))
        for number in range(CONNECTIONS):
            raw.sendto(syn(source, FIRST_PORT + number, host, port), (host, 0))


def syn(source: str, source_port: int, host: str, port: int) -> bytes:
    """Build a TCP SYN header whose checksum is valid for these IP addresses."""
    header = struct.pack("!HHIIBBHHH", source_port, port, 0, 0, NO_OPTIONS, SYN, WINDOW, 0, 0)
    pseudo = ip_address(source).packed + ip_address(host).packed + struct.pack("!HH", socket.IPPROTO_TCP, len(header))
    return header[:16] + checksum(pseudo + header).to_bytes(2, "big") + header[18:]


def segments_received(program: Program) -> int:
    """Return how many segments with data a minimal client or server has received."""
    return int(program.maps["bench_received"].totals()[0][0])
