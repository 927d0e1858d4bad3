"""Compares imports with the real HAProxy: checks send and accept the same, and lists admit the same clients."""

import asyncio
import socket
import subprocess
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from random import Random

import pytest

from gale.core.config.check import TCP
from gale.net.probe import probe
from tests.support import haproxy
from tests.support.timeouts import WAIT_S
from tests.unit.importing import checks, planned

pytestmark = [
    pytest.mark.thorough("starts HAProxy"),
    haproxy.NEEDS_HAPROXY,
]

CONFIGURATION = """
global
 log stdout format raw local0
defaults
 log global
 option log-health-checks
 timeout check 50s
 {defaults}
listen a
 bind {bind}
 {lines}
 server a {server} check inter 50s
"""
USUAL = "option httpchk GET /usual\n http-check expect status 401"


async def passes_in_haproxy(configuration: str, folder: Path) -> bool:
    """Run HAProxy until it has logged the result of its first check."""
    with haproxy.running(folder, configuration, stdout=subprocess.PIPE) as process:
        while line := await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), WAIT_S):
            if result := line.partition(b"Health check for server a/a ")[2]:
                return result.startswith(b"succeeded")
    raise AssertionError("HAProxy has ended before its first check")


async def verdicts(answer: Callable, defaults: str, lines: str, folder: Path) -> tuple[bool, bool]:
    """Let HAProxy and then gale check a server, and return whether it passes in each."""
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        text = partial(CONFIGURATION.format, defaults=defaults, lines=lines)
        passed = await passes_in_haproxy(text(bind="unix@socket", server=f"127.0.0.1:{port}"), folder)
        (check,) = checks(planned("haproxy", text(bind=":80", server="10.0.0.1:80")))
        return passed, not (await probe((check or TCP).on(port), WAIT_S, "127.0.0.1")).problem


@pytest.mark.parametrize(
    ("defaults", "lines"),
    [
        ("", "option httpchk"),
        ("", "option httpchk /a?b=c"),
        ("", r"option httpchk HEAD /a HTTP/1.1\r\nHost:\ example.com\r\nX-A:\ b"),
        ("", "option httpchk\n http-check send meth GET uri /a ver HTTP/1.1 hdr host example.com hdr X-A 'b c'"),
        ("", "http-check send hdr X-A b\n option httpchk GET /a"),
        ("", "option httpchk\n http-check expect status 200,400-402"),
        ("", "option httpchk\n http-check expect ! rstatus ^5"),
        ("", "option httpchk\n http-check expect rstatus (2|3)[0-9][0-9]"),
        ("", "option httpchk\n http-check expect ! status 401\n http-check expect rstatus ^4"),
        ("", "http-check expect status 200"),
        (USUAL, ""),
        (USUAL, "option httpchk GET /own"),
        (USUAL, "http-check send hdr X-A b"),
        (USUAL, "option tcp-check"),
        ("http-check expect status 401", "option httpchk GET /own"),
    ],
)
async def test_the_same_request_and_verdict(defaults: str, lines: str, tmp_path: Path) -> None:
    requests = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            first, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
            requests.append(
                (first.split()[:2], {header for header in headers if header.startswith(("x-", "host: example"))})
            )
            writer.write(b"HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n")

    by_haproxy, by_gale = await verdicts(answer, defaults, lines, tmp_path)
    assert by_gale == by_haproxy
    assert not requests or requests == [requests[0]] * 2  # A TCP check sends no request.


def random_rules(rng: Random) -> str:
    def source() -> str:
        kinds = (f"127.0.0.{rng.randrange(16)}/{rng.randrange(29, 33)}", f"::ffff:127.0.0.{rng.randrange(16)}")
        return f"src {rng.choice(kinds)} {kinds[0]}"

    def term() -> str:
        return rng.choice(("", "!", "! ")) + rng.choice(("a", "b", f"{{ {source()} }}"))

    lines = [f"acl {name} {source()}" for name in "aab"]
    for stage in sorted(rng.choices(("connection", "content"), k=3)):
        condition = term() + "".join(rng.choice((" ", " or ")) + term() for _ in range(rng.randrange(3)))
        lines.append(
            f"tcp-request {stage} {rng.choice(('accept', 'reject'))} {rng.choice(('if', 'unless'))} {condition}"
        )
    return "\n ".join(lines)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
async def test_the_same_clients_are_admitted(seed: int, tmp_path: Path) -> None:
    def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"!")
        writer.close()

    async def admitted(client: str) -> bool:
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection(*front.getsockname(), local_addr=(client, 0))
            with closing(writer):
                return await asyncio.wait_for(reader.read(1), WAIT_S) == b"!"
        return False

    def holds(networks: tuple[str, ...], client: str) -> bool:
        return any(ip_address(client) in ip_network(network) for network in networks)

    text, clients = f"listen a\n {random_rules(Random(seed))}\n", [f"127.0.0.{last}" for last in range(1, 18)]
    with socket.create_server(("127.0.0.1", 0)) as front:
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            config = f"{text} bind fd@0\n server a 127.0.0.1:{port}\n"
            with haproxy.running(tmp_path, config, "-n", "50", stdin=front):
                by_haproxy = [await admitted(client) for client in clients]
    (service,) = planned("haproxy", f"{text} bind :80\n server a 10.0.0.1").services
    assert [
        holds(service.allow or ("0.0.0.0/0",), client) and not holds(service.deny, client) for client in clients
    ] == by_haproxy


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
async def test_balance_first_chooses_the_same_server(seed: int, tmp_path: Path) -> None:
    def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(writer.get_extra_info("sockname")[0].encode())
        writer.close()

    rng = Random(seed)
    options = [
        rng.choice(("", f"id {number}")) + rng.choice(("", "", " disabled")) + " backup" * (seed % 3 == 0)
        for number in rng.sample(range(1, 7), 5)
    ]
    text = f"listen a\n balance first\n {'option allbackups' * (seed % 2)}\n"
    text += "".join(f" server s{n} {{network}}.{n}:{{port}} {words}\n" for n, words in enumerate(options, 1))
    with socket.create_server(("127.0.0.1", 0)) as front:
        port = front.getsockname()[1]
        async with await asyncio.start_server(greet, [f"127.0.1.{n}" for n in range(1, 6)], port):
            config = text.format(network="127.0.1", port=port) + " bind fd@0\n"
            with haproxy.running(tmp_path, config, "-n", "50", stdin=front):
                reader, writer = await asyncio.open_connection(*front.getsockname())
                with closing(writer):
                    chosen = (await asyncio.wait_for(reader.read(), WAIT_S)).decode().rpartition(".")[2]
    (service,) = planned("haproxy", text.format(network="10.0.0", port=80) + " bind :80").services
    assert [member.node for member in service.nodes if not member.priority and not member.backup] == [f"s{chosen}"]


CHUNKED = b"HTTP/1.1 503 No\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nma\r\n5\r\nster\n\r\n0\r\n\r\n"
GET = "option httpchk GET /\n http-check expect"
ASK = "option tcp-check\n tcp-check send-binary 00ff\n tcp-check expect"


@pytest.mark.parametrize(
    ("lines", "response", "healthy"),
    [
        (f"{GET} string master", CHUNKED, True),
        (f"{GET} rstring ^master$", CHUNKED, True),
        (f"{GET} ! string master", CHUNKED, False),
        (f"{GET} string master\n http-check expect status 200", CHUNKED, False),
        (f"{ASK} binary 00ff\n tcp-check expect rstring ^a", b"ab\0\xff", True),
        (f"{ASK} ! string no", b"yes", True),
        (f"{ASK} ! string no", b"yes and no", False),
        (f"{ASK} min-recv 2 string no", b"yes", False),
        ("option ssl-hello-chk", b"\x15\3\0\0\2\2\x28", True),
        ("option ssl-hello-chk", b"HTTP/1.1 400 No\r\n\r\n", False),
    ],
)
async def test_the_same_verdict_on_an_answer(lines: str, response: bytes, healthy: bool, tmp_path: Path) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            await reader.read(1)
            writer.write(response)
            writer.write_eof()
            await reader.read()

    assert await verdicts(answer, "", lines, tmp_path) == (healthy, healthy)
