"""Tests the lab's HTTP server and traffic generator, against each other and against unusual clients."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import pytest

from gale_lab.clients import traffic
from gale_lab.clients.request_stats import Sample
from gale_lab.clients.traffic import parse
from tests.support import flows
from tests.support.flows import Round
from tests.support.ports import free_port
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

pytestmark = pytest.mark.thorough("it starts another Python")


@contextmanager
def running_server() -> Iterator[tuple[int, "subprocess.Popen[bytes]"]]:
    """Run a server in a process of its own, and yield its port and the process."""
    port = free_port()
    words = f"--name node-7 --address 127.0.0.1 --port {port} --udp".split()

    def not_listening() -> str | None:
        assert process.poll() is None
        with socket.socket() as client:
            return "the server" if client.connect_ex(("127.0.0.1", port)) else None

    with subprocess.Popen([sys.executable, "-m", "gale_lab.clients.server", *words]) as process:
        try:
            until(not_listening, within_s=10)
            yield port, process
        finally:
            process.kill()


def client_program(module: ModuleType, arguments: str) -> "subprocess.Popen[bytes]":
    """Start one of the clients. It prints a line of JSON ten times a second, and ends with its standard input."""
    command = [sys.executable, "-m", module.__name__, "--interval", "0.1", *arguments.split()]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_server() as (number, _):
        yield number


def exchange(port: int, *parts: bytes) -> bytes:
    """Send each part in a packet of its own, and return all that the server sends until it closes."""
    with socket.create_connection(("127.0.0.1", port), WAIT_S) as client, client.makefile("rb") as answers:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for part in parts:
            client.sendall(part)
        return answers.read()


def test_a_closing_get_that_arrives_in_pieces(port: int) -> None:
    answer = exchange(port, b"GET / HT", b"TP/1.1\r\nHost: x\r\nConnection: close\r\n", b"\r", b"\n")
    header, _, body = answer.partition(b"\r\n\r\n")
    assert header.startswith(b"HTTP/1.1 200 OK")
    assert b"Content-Length: 7" in header
    assert b"Connection: close" in header
    assert body == b"node-7\n"


def test_head_has_a_length_and_no_body(port: int) -> None:
    answer = exchange(port, b"HEAD / HTTP/1.1\r\nConnection: close\r\n\r\n")
    assert b"Content-Length: 7" in answer
    assert answer.endswith(b"\r\n\r\n")


def test_requests_on_one_connection_are_answered_in_order(port: int) -> None:
    answer = exchange(port, b"GET / HTTP/1.1\r\n\r\nHEAD / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\nconnection: Close\r\n\r\n")
    assert answer.count(b"HTTP/1.1 200 OK") == 3
    assert answer.count(b"node-7\n") == 2
    assert answer.count(b"Connection: keep-alive") == 2


@pytest.mark.parametrize(
    ("sent", "status"),
    [(b"POST / HTTP/1.1\r\n\r\n", b"405"), (b"nonsense\r\n\r\n", b"405"), (b"GET /" + b"x" * 20_000, b"431")],
)
def test_an_invalid_request_is_refused_and_its_connection_closed(port: int, sent: bytes, status: bytes) -> None:
    assert exchange(port, sent).startswith(b"HTTP/1.1 " + status)


def test_a_path_is_echoed_and_a_download_has_the_requested_size(port: int) -> None:
    assert exchange(port, b"GET /word HTTP/1.0\r\n\r\n").endswith(b"\r\n\r\nnode-7 word\n")
    assert exchange(port, b"GET /bytes/100000 HTTP/1.0\r\n\r\n").endswith(b"\r\n\r\n" + bytes(100_000))


def test_an_upload_is_counted_however_it_is_split_and_the_next_request_follows(port: int) -> None:
    put = b"PUT /up HTTP/1.1\r\nContent-Length: 6\r\n\r\n"
    last = b"GET / HTTP/1.0\r\n\r\n"
    received = exchange(port, put + b"abc", b"def" + put + b"ghijkl" + put, b"mnopqr" + last)
    assert received.count(b"node-7 6\n") == 3
    assert received.endswith(b"\r\n\r\nnode-7\n")


def test_a_datagram_is_answered_from_its_destination_address(port: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(WAIT_S)
        client.connect(("127.0.0.1", port))
        client.send(b"some words")
        assert client.recv(99) == b"node-7 some words"


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_flows_are_probed_repeatedly_and_each_break_is_reported_once(protocol: str) -> None:
    with (
        running_server() as (port, server),
        client_program(flows, f"--at 127.0.0.1:{port} --flows 5 --protocol {protocol}") as client,
    ):
        before = [Round.from_json(json.loads(client.stdout.readline())) for _ in range(2)]
        server.kill()
        after = [Round.from_json(json.loads(client.stdout.readline())) for _ in range(3)]
        client.stdin.close()
        assert client.wait(WAIT_S) == 0
    assert [(r.opened, r.alive, r.crossed, r.moved, r.nodes) for r in before] == [(5, 5, 0, 0, {"node-7": 5})] * 2
    assert after[-1].alive == 0
    broken = [broken for round_ in [*before, *after] for broken in round_.broken]
    assert [broken.node for broken in broken] == ["node-7"] * 5


def test_sigterm_lets_a_request_that_has_begun_be_answered() -> None:
    with running_server() as (port, process), socket.create_connection(("127.0.0.1", port), WAIT_S) as client:
        idle = socket.create_connection(("127.0.0.1", port), WAIT_S)
        client.sendall(b"GET / HTTP/1.1\r\n")
        exchange(port, b"HEAD / HTTP/1.0\r\n\r\n")  # After this, the server has read the first bytes.
        process.send_signal(signal.SIGTERM)
        assert idle.recv(1) == b""
        idle.close()
        client.sendall(b"\r\n")
        assert client.recv(65536).endswith(b"node-7\n")
        assert client.recv(1) == b""
        assert process.wait(WAIT_S) == 0


def generate(arguments: str) -> list[Sample]:
    """Run the generator, and return the samples that it prints."""
    with client_program(traffic, arguments) as generator:
        lines = generator.stdout.readlines()
        assert generator.wait(WAIT_S) == 0
    return [Sample.from_json(json.loads(text)) for text in lines]


def test_the_generator_counts_answers_and_failures_per_endpoint(port: int) -> None:
    good, bad = f"127.0.0.1:{port}", "127.0.0.1:1"
    *samples, final = generate(f"--endpoints {good},{bad} --rate 200 --duration 0.5")
    assert final.final
    assert final.endpoints[good].nodes.keys() == {"node-7"}
    assert 5 <= final.endpoints[good].ok <= 120
    assert final.endpoints[good].failed == 0
    assert final.endpoints[bad].ok == 0
    assert final.endpoints[bad].failures.keys() == {"refused"}
    assert sum(sample.total.ok for sample in samples) == final.total.ok
    assert sum(sample.total.failed for sample in samples) == final.total.failed


def test_kept_connections_lose_no_request_to_a_server_that_ends() -> None:
    """The server announces in its last responses that it closes the connections."""
    with (
        running_server() as (port, process),
        client_program(traffic, f"--endpoints 127.0.0.1:{port} --rate 100 --concurrency 4 --keep") as generator,
    ):
        before = [Sample.from_json(json.loads(generator.stdout.readline())) for _ in range(3)]
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
        generator.stdin.close()
        final = Sample.from_json(json.loads(generator.stdout.readlines()[-1]))
    assert (generator.returncode, final.final) == (0, True)
    assert before[-1].total.ok
    assert final.total.ok > sum(sample.total.ok for sample in before)
    assert set(final.total.failures) <= {"refused"}, final.total.failures


async def test_an_answer_that_never_ends_and_one_that_is_cut_are_failures() -> None:
    async def cut(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nnod")
        writer.close()

    server = await asyncio.start_server(cut, "127.0.0.1", 0)
    cut_port = server.sockets[0].getsockname()[1]
    final = (await asyncio.to_thread(generate, f"--endpoints 127.0.0.1:{cut_port} --duration 0.3"))[-1]
    server.close()
    assert final.total.ok == 0
    assert final.total.failures.keys() == {"closed"}


def test_the_generator_has_a_default_duration_and_its_plan_round_trips() -> None:
    plan = parse(["--endpoints", "a:1,b:2"])
    assert plan.endpoints == ("a:1", "b:2")
    assert plan.duration_s == 600
    assert parse(plan.arguments()) == plan
