"""Generates requests with minimal clients and servers, which cost so little that the forwarder is the bottleneck."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from bench.contestants import Target
from bench.forwarder_lab import ForwarderLab
from bench.frames import checksum
from bench.load_generators import Figures, cpu_sample
from gale.dataplane.programs.program import Program, load_source
from gale.errors import HostError
from gale.lab import netns
from gale.lab.topology import NODE_HTTP_PORT, Instance
from gale.linux.netlink.attach import attach_filter, remove_clsact, remove_filters

NAME = "bench_endpoint"
CONNECTIONS = 96
FIRST_PORT = 20_000
SYN, WINDOW, NO_OPTIONS = 0x02, 0xFFFF, 0x50
ANSWERED_WITHIN_S = 5.0
LOST_SHARE_MAX = 0.02


def minimal_requests(testbed: ForwarderLab, target: Target, seconds: int) -> Figures:
    """Measure requests on open connections. Raises HostError if they cannot be opened or requests are lost.

    wrk and a web server need as much CPU time as a proxy. So here a small TC program (minimal_endpoints.c) plays both
    ends of every connection. Each connection carries one small segment at a time, back and forth. The nodes' responses
    must return through the forwarder.
    """
    with minimal_servers(testbed) as node, minimal_clients(testbed, target) as client:
        open_connections(testbed, target, client, str(testbed.client.public))
        requests_before = segments_received(node)
        answered_before = segments_received(client)
        before = cpu_sample()
        began_s = time.monotonic()
        time.sleep(seconds)
        busy_s = cpu_sample().busy_s(before)
        took_s = time.monotonic() - began_s
        answered = segments_received(client) - answered_before
        lost = segments_received(node) - requests_before - answered
    if lost > LOST_SHARE_MAX * max(1, answered):
        raise HostError(f"{target.contestant}: {lost} of {answered + lost} requests have no answer: no figure")
    return {
        "requests": ("/s", answered / took_s),
        "mean latency": ("ms", 1000 * CONNECTIONS * took_s / max(1, answered)),
        "forwarder's CPU": ("µs per request", 1e6 * busy_s / max(1, answered)),
    }


def supports_minimal_endpoints(contestant: str) -> bool:
    """Return whether responses pass through this contestant. In l2 and l3 they bypass it."""
    return contestant not in ("gale l2", "gale l3")


@contextmanager
def minimal_servers(testbed: ForwarderLab) -> Iterator[Program]:
    """Attach the minimal server to every node, and yield its program."""
    node = _program("dest", NODE_HTTP_PORT, closes=False)
    with ExitStack() as stack:
        for instance in testbed.nodes:
            stack.enter_context(_filter(instance, "private", node))
        yield node


@contextmanager
def minimal_clients(
    testbed: ForwarderLab, target: Target, closes: bool = False, request: bytes = b""
) -> Iterator[Program]:
    """Attach the minimal client, and yield its program. With `closes`, each request has its own connection.

    A request consists of zeroes, unless `request` is given. The program computes complete checksums, so the client's
    software checksums are turned off meanwhile.
    """
    client = _program("source", int(target.web[0].rpartition(":")[2]), closes, request)
    with _filter(testbed.client, "public", client), ExitStack() as stack:
        testbed.run(testbed.client.name, ["ethtool", "-K", "public", "tx", "on"])
        stack.callback(testbed.run, testbed.client.name, ["ethtool", "-K", "public", "tx", "off"])
        yield client


def _program(port_field: str, port: int, closes: bool, request: bytes = b"") -> Program:
    text = Path(__file__).with_name("minimal_endpoints.c").read_bytes()
    flags = [f"-DPORT_FIELD={port_field}", f"-DPORT={socket.htons(port)}", f"-DCLOSES={closes:d}"]
    request_sum = socket.htons(checksum(request + bytes(len(request) % 2)) ^ 0xFFFF)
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


def open_connections(testbed: ForwarderLab, target: Target, client: Program, source: str) -> None:
    """Send the first SYNs, and wait until the connections exchange requests."""
    netns.inside(testbed.client.namespace, partial(_send_syns, source, target.web))
    deadline = time.monotonic() + ANSWERED_WITHIN_S
    while segments_received(client) < 10 * CONNECTIONS:
        if time.monotonic() > deadline:
            raise HostError(f"{target.contestant}: the minimal clients get no responses")
        time.sleep(0.02)


def _send_syns(source: str, targets: tuple[str, ...]) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        raw.bind((source, 0))
        for number in range(CONNECTIONS):
            host, _, port = targets[number % len(targets)].rpartition(":")
            raw.sendto(syn(source, FIRST_PORT + number, host, int(port)), (host, 0))


def syn(source: str, source_port: int, host: str, port: int) -> bytes:
    """Build a TCP SYN header whose checksum is valid for these IP addresses."""
    header = struct.pack("!HHIIBBHHH", source_port, port, 0, 0, NO_OPTIONS, SYN, WINDOW, 0, 0)
    pseudo = ip_address(source).packed + ip_address(host).packed + struct.pack("!HH", socket.IPPROTO_TCP, len(header))
    return header[:16] + checksum(pseudo + header).to_bytes(2, "big") + header[18:]


def segments_received(program: Program) -> int:
    """Return how many segments with data a minimal client or server has received."""
    return int(program.maps["bench_received"].totals()[0][0])
