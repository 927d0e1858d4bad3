"""Runs checks that send and expect against servers that answer well, badly, slowly and without end.

e2e/servers runs the ready-made checks against the real servers.
"""

import asyncio
import socket
import threading
from contextlib import closing
from random import Random

import pytest

from gale.core.config.check import Check
from gale.core.config.check_steps import Step, pattern
from gale.core.config.keys import from_table
from gale.core.health.checks.causes import cause_of
from gale.net import dialogue
from gale.net.probe import probe
from tests.support.timeouts import WAIT_S, eventually
from tests.unit.net.scripted_server import ECHO, ENDLESS, server

PING = {"send": "PING\n"}


async def problem(timeout_s: float = WAIT_S, **keys: object) -> str:
    return (await probe(from_table(Check, keys), timeout_s)).problem


@pytest.mark.parametrize(
    ("steps", "pieces", "reason"),
    [
        ([{"expect": "PONG"}, {"expect_regex": r"^\+P"}], (b"+PO", b"NG\r\n"), ""),
        ([{"expect_hex": "00 FF"}], (b"a\0", b"\xff"), ""),
        ([{"expect_regex": r"(?s)^.\xff$"}], (b"\n\xff",), ""),
        ([{"expect": "no", "invert": True}], (b"yes",), ""),
        ([{"expect": "no", "invert": True}], (b"yes\n", b"or no"), 'in step 2: "yes"'),
        ([{"expect": "no", "invert": True}], (), "in step 2: the connection was closed"),
        ([{"expect": "a"}, {"expect": "PONG"}], (b'a\x1b[2J"\xe9\r\nb',), r'in step 3: "a\x1b[2J\x22\xe9"'),
        ([{"expect": "PONG", "error": "no pong"}], (b"private",), "in step 2: no pong"),
        ([{"expect": "up", "until": r"state=(\w+);"}], (b"a\nstate=do", b"wn;"), 'in step 2: "down"'),
        ([{"expect": "PONG"}], (ENDLESS,), "in step 2: it is longer than 64 KiB"),
        ([{"expect": "no", "invert": True}], (ENDLESS,), "in step 2: it is longer than 64 KiB"),
    ],
)
async def test_steps_over_tcp(steps: list[object], pieces: tuple[bytes, ...], reason: str) -> None:
    async with server(*pieces) as port:
        assert await problem(tcp=port, steps=[PING, *steps]) == (reason and f"unexpected answer {reason}")


async def test_an_earlier_answer_does_not_satisfy_a_later_request() -> None:
    async with server(b"PONG", closes=False) as port:
        assert await problem(0.1, tcp=port, steps=[{**PING, "expect": "PONG"}] * 2) == "no answer within 0.1 s"


async def test_the_time_limit_ends_an_answer_that_never_matches() -> None:
    async def ends_with_the_partial_answer() -> bool:
        reason = await problem(0.1, tcp=port, steps=[{**PING, "expect": "PONG"}])
        return reason == 'unexpected answer in step 1: "Connection refused", and then the time ran out'

    async with server(b"Connection refused", closes=False) as port:
        await eventually(ends_with_the_partial_answer)  # On a busy machine, the time may run out before the answer.


@pytest.mark.parametrize("words", ["Connection refused", "the answer is 503", "timed out"])
def test_a_server_cannot_choose_the_cause_of_its_failure(words: str) -> None:
    assert cause_of(f'tcp 1: unexpected answer in step 1: "{words}"') == "unexpected answer"


@pytest.mark.parametrize(
    ("keys", "pieces", "quoted"),
    [
        ({"steps": [{"send": "AUTH Sesame", "expect": "+OK"}]}, (b"-ERR ", ECHO), "-ERR ***"),
        ({"steps": [{"send_hex": b"Sesame".hex(), "expect": "+OK"}]}, (b"not 'SESAM",), "not '***"),
        ({"protocol": "redis", "password": "Sesame"}, (b"-ERR with args: 'Sesame'\r\n",), "-ERR with args: '***'"),
        ({"protocol": "redis", "password": "s"}, (b"-ERR with args: 's'\r\n",), "-ERR with args: '***'"),
        ({"protocol": "redis", "password": "Sesame"}, (b"-" * 98 + b"Sesame\n",), "-" * 98 + "***"),
    ],
)
async def test_a_reason_hides_what_was_sent(keys: dict[str, object], pieces: tuple[bytes, ...], quoted: str) -> None:
    async with server(*pieces) as port:
        assert (await problem(tcp=port, **keys)).endswith(f': "{quoted}"')


async def test_a_pattern_that_would_backtrack_for_ever_ends_and_runs_outside_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    compiled = dialogue.compile_pattern("^(x+x+)+y")
    search, threads = compiled.search, []
    monkeypatch.setattr(
        type(compiled), "search", lambda _, data: threads.append((len(data), threading.get_ident())) or search(data)
    )
    async with server(b"x" * 60_000) as port:
        assert "x" * 10 in await problem(tcp=port, steps=[{**PING, "expect_regex": "^(x+x+)+y"}])
    assert max(threads)[1] != threading.get_ident()


async def test_a_slow_search_does_not_hold_up_the_search_of_an_ordinary_check(monkeypatch: pytest.MonkeyPatch) -> None:
    slow, ordinary = Step(expect_regex="a[ab]{990}c"), Step(expect_regex='"status": ?"UP"')
    body = b" " * 65_000 + b'"status": "UP"'
    slow_pattern, may_end = dialogue.compile_pattern(slow.expect_regex), threading.Event()
    search = type(slow_pattern).search

    def search_slowly(compiled: object, data: bytes) -> object:
        if compiled is slow_pattern:
            may_end.wait(2 * WAIT_S)
        return search(compiled, data)

    monkeypatch.setattr(type(slow_pattern), "search", search_slowly)
    slow_check = asyncio.create_task(dialogue.body_problem((slow,), body))
    try:
        await asyncio.sleep(0)  # The slow search is submitted first.
        assert await asyncio.wait_for(dialogue.body_problem((ordinary,), body), WAIT_S) == ""
    finally:
        may_end.set()
    assert "the body fails" in await slow_check


def test_re2_compiles_every_pattern_that_a_configuration_may_have() -> None:
    alphabet = r"a é . ^ $ | ( ( ) ) (?: (?i) (?= * + ? [ [^ ] - \ \b \1 \Z \d \xff \- { } {0} {31} {2,40} {9,} {,3}"
    parts = alphabet.split()
    rng, accepted = Random(1), 0
    for _ in range(10_000):
        text = "".join(rng.choices(parts, k=rng.randint(1, 7)))
        try:
            pattern(text)
        except ValueError:
            continue
        dialogue.compile_pattern(text)
        accepted += 1
    assert accepted > 500


async def test_steps_over_udp() -> None:
    class Reverse(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, sender: tuple[str, int]) -> None:
            if data != b"quiet":
                transport.sendto(data[::-1], sender)

    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Reverse, ("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    with closing(transport):
        first = {"send_hex": "00ff", "expect_hex": "ff00"}
        assert await problem(udp=port, steps=[first, {"send": "on", "expect": "no"}]) == ""
        assert await problem(udp=port, steps=[{"send": "on", "expect": "on"}]) == 'unexpected answer in step 1: "no"'
        assert await problem(0.1, udp=port, steps=[{"send": "quiet", "expect": "a"}]) == "no answer within 0.1 s"
        assert await problem(udp=port, interval="1s", steps=[{"send": "quiet"}]) == ""
        assert "not a successful DNS response" in await problem(udp=port, protocol="dns", query="example.com")


async def test_a_closed_udp_port_fails_with_and_without_expect() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as holder:
        holder.bind(("127.0.0.1", 0))
        holder.connect(holder.getsockname())  # It keeps the port, but takes datagrams from nobody else.
        port = holder.getsockname()[1]
        assert await problem(udp=port, steps=[{**PING, "expect": "a"}]) == "Connection refused"

        async def is_refused() -> bool:
            return await problem(udp=port, interval="1s") == "Connection refused"

        await eventually(is_refused)  # A busy kernel may send its report after the check has stopped waiting.


OK = b"HTTP/1.1 200 OK\r\n"
NOT_DOWN = [{"expect": "down", "invert": True}]


@pytest.mark.parametrize(
    ("body", "pieces", "reason"),
    [
        ("up", (OK + b"Content-Length: 2\r\n\r\nu", b"p"), ""),
        ("up", (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\nu\r\n1\r\np\r\n0\r\n\r\n",), ""),
        ("up", (b"HTTP/1.1 103 Hints\r\n\r\n", OK + b"\r\nup"), ""),
        ("up", (b"HTTP/1.0 200 OK\nmade by a script\n\n", b"up"), ""),
        ("up", (OK + b"\r\nup", ENDLESS), ""),
        ("up", (OK + b"X: up\r\n\r\nprivate",), 'unexpected answer: the body fails the test expect "up"'),
        ("up", (b"HTTP/1.1 503 No\r\n\r\nup",), "the answer is 503 No"),
        (NOT_DOWN, (OK + b"\r\nup",), ""),
        (NOT_DOWN, (OK + b"\r\ndo", b"wn"), 'unexpected answer: the body fails the test expect "down" invert'),
        (NOT_DOWN, (OK + b"\r\n", ENDLESS), "unexpected answer: it is longer than 64 KiB"),
        (NOT_DOWN, (OK + b"Content-Length: 4\r\n\r\ndo",), "not an HTTP answer: its body is incomplete"),
        (NOT_DOWN, (OK + b"Content-",), "not an HTTP answer: its body is incomplete"),
        (NOT_DOWN, (OK, ENDLESS), "not an HTTP answer: its body is incomplete"),
    ],
)
async def test_the_body_of_an_http_response(body: object, pieces: tuple[bytes, ...], reason: str) -> None:
    async with server(*pieces) as port:
        assert await problem(http="/", port=port, body=body) == reason
