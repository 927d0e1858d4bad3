"""Runs real probes against a real listener, a real web server and real commands."""

import asyncio
import os
import shutil
import socket
import ssl
from pathlib import Path

import pytest
import uvloop

from gale.core.config.check import Check
from gale.core.config.keys import from_table, to_table
from gale.net.probe import Result, _verifying_context, probe
from gale.net.prober import Prober
from tests.support.timeouts import WAIT_S, eventually
from tests.unit.net.scripted_server import DRIP, ENDLESS
from tests.unit.net.scripted_server import server as scripted


async def problem(check: Check, timeout_s: float) -> str | None:
    return (await probe(check, timeout_s)).problem or None


OK, UNAVAILABLE = b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"


@pytest.mark.parametrize(
    ("pieces", "words"),
    [
        ((OK,), ""),
        ((UNAVAILABLE,), "503"),
        ((b"\x00\x01 what?\r\n",), "not an HTTP answer"),
        ((b"HTTP/1.1 301 Moved Permanently\r\nLocation: http://127.0.0.1:1/\r\n\r\n",), ""),
        ((HINTS, OK), ""),
        ((HINTS, UNAVAILABLE), "503"),
        ((OK, ENDLESS), ""),
        ((ENDLESS,), "a line without an end"),
    ],
)
async def test_the_first_final_status_decides_and_no_proxy_is_used(
    pieces: tuple[bytes, ...], words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("ALL_PROXY", "http://127.0.0.1:1")
    async with scripted(*pieces) as port:
        reason = await problem(Check(http=f"http://127.0.0.1:{port}/"), 10)
    assert words in reason if words else reason is None


@pytest.mark.parametrize("pieces", [(), (DRIP,)], ids=["silent", "slow"])
async def test_the_timeout_covers_the_whole_answer(pieces: tuple[bytes, ...]) -> None:
    async with scripted(*pieces, closes=False) as port:
        assert "no answer within 0.2 s" in await problem(Check(http=f"http://127.0.0.1:{port}/"), 0.2)


async def test_an_impossible_request_gives_a_reason_and_raises_nothing() -> None:
    assert await problem(Check(tcp=1), 10) == "Connection refused"
    assert "cannot be asked" in str(await problem(Check(http=f"http://{'a' * 70}.example/"), 10))
    assert "cannot be asked" in str(await problem(Check(command=("true", "a\0b")), 10))


@pytest.mark.parametrize(
    ("script", "timeout_s"),
    [("sleep 999 & echo $! >pid; sleep 999; true", 0.5), ("sleep 999 & echo $! >pid", 10)],
    ids=["too slow", "in time"],
)
async def test_a_command_leaves_no_child_behind(script: str, timeout_s: float, tmp_path: Path) -> None:
    await problem(Check(command=("/bin/sh", "-c", f"cd {tmp_path}; {script}")), timeout_s)
    child = int((tmp_path / "pid").read_text())
    await eventually(lambda: not _runs(child))


def _runs(pid: int) -> bool:
    """Return whether a process is running. A zombie that nobody reaps counts as dead."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (ProcessLookupError, FileNotFoundError):
        return False


async def test_command() -> None:
    assert await problem(Check(command=("true",)), 10) is None
    assert await problem(Check(command=("sh", "-c", "exit 3")), 10) == "sh ended with code 3"
    assert await problem(Check(command=("sleep", "30")), 0.2) == "no answer within 0.2 s"
    assert await problem(Check(command=("/no/such/command",)), 10) == "/no/such/command: no such command"


def test_a_missing_command_is_named_on_the_programs_own_loop() -> None:
    assert uvloop.run(problem(Check(command=("/no/such",)), WAIT_S)) == "/no/such: no such command"


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
async def test_verify_accepts_a_private_authority_that_strict_rules_refuse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A plain `openssl req -x509` gives an authority no key usage. From Python 3.13 on, the default refuses that."""
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = (
        f"openssl req -x509 {key} -subj /CN=authority -keyout ca.key -out ca.crt && openssl req -x509 {key}"
        " -subj /CN=web -addext subjectAltName=DNS:web.test -CA ca.crt -CAkey ca.key -keyout key -out crt"
    )
    assert await (await asyncio.create_subprocess_shell(script, cwd=tmp_path)).wait() == 0
    default = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    default.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda: default)
    monkeypatch.setattr("gale.net.probe._verifying_context", _verifying_context.__wrapped__)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        assert await problem(Check(tls=port, verify=True, host="web.test"), WAIT_S) is None
        assert "its certificate is refused" in await problem(Check(tls=port, verify=True, host="other.test"), WAIT_S)


async def test_a_program_never_sees_a_tcp_check() -> None:
    """The kernel holds the ACK back for 200 ms only, which a busy machine may miss now and then."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        for _ in range(10):
            assert await problem(Check(tcp=server.getsockname()[1]), WAIT_S) is None
        with pytest.raises(BlockingIOError):
            [server.accept()[0].close() for _ in range(5)]


async def exchange(keys: dict[str, object], answer: bytes) -> tuple[bytes, Result]:
    """Run a check against a server that sends this response, and return the request and the result."""
    async with scripted(answer, requests=(requests := [])) as port:
        check = from_table(Check, keys | {"http": str(keys["http"]).replace("PORT", str(port))})
        assert from_table(Check, to_table(check)) == check
        assert "secret" not in f"{check} {check.at('10.0.0.5')}"
        result = await probe(check.on(port), WAIT_S)
    return requests[0], result


async def test_the_request_has_the_checks_settings() -> None:
    keys = {"http": "http://me:secret%40@127.0.0.1:PORT/a?b", "method": "HEAD", "host": "shop.example"}
    request, _ = await exchange({**keys, "headers": {"accept": "secret"}, "timeout": "1m"}, b"")
    assert request == (
        b"HEAD /a?b HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: gale-node\r\naccept: secret\r\nConnection: close\r\n"
        b"Authorization: Basic bWU6c2VjcmV0QA==\r\n\r\n"
    )
    request, _ = await exchange({"http": "http://127.0.0.1:PORT/grün?a=é&b=%20"}, b"")
    assert request.startswith(b"GET /gr%C3%BCn?a=%C3%A9&b=%20 ")


@pytest.mark.parametrize(
    ("answer", "result"),
    [
        (b"HTTP/1.0 200\n", Result()),
        (b"HTTP/1.1 401 Who\r\nno header\r\n\r\n", Result()),
        (b"HTTP/1.1 302 Found\r\n\r\n", Result("the answer is 302 Found")),
        (b"HTTP/1.1 299 Later\r\n\r\n", Result("the answer is 299 Later", drain=True)),
        (b"HTTP/1.1 500 \x1b[31m\r\x9bA\r\n\r\n", Result(r"the answer is 500 \u001b[31m\u000d\u009bA")),
        (b"\x1b[2J\n", Result(r"not an HTTP answer: '\x1b[2J'")),
    ],
)
async def test_the_status_line_decides_and_stays_text(answer: bytes, result: Result) -> None:
    assert (await exchange({"http": "/", "status": "200-299, 401", "drain_status": 299}, answer))[1] == result


async def test_gale_node_reports_why_its_server_was_never_healthy_and_drains_on_request() -> None:
    async with asyncio.timeout(WAIT_S), scripted(UNAVAILABLE) as port:
        prober = Prober(Check(http="/", port=port), 1, WAIT_S)
        running = asyncio.create_task(prober.run())
        await prober.changed.wait()
        assert prober.reason == "the service is unhealthy: the answer is 503 Service Unavailable"
        prober.set_probe(Check(http="/", port=port, drain_status="503"), 1, WAIT_S)
        await prober.changed.wait()
        running.cancel()
    assert (prober.reason, prober.drains) == ("", True)


@pytest.mark.parametrize("version", [0, 1, 2])
async def test_a_header_goes_to_ports_that_expect_one(version: int) -> None:
    requests = asyncio.Queue[bytes]()

    async def note(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client_ports.append(writer.get_extra_info("peername")[1])
        requests.put_nowait(await reader.readuntil(b"GET"))
        writer.close()

    client_ports = list[int]()
    async with await asyncio.start_server(note, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        check = Check(http="/", port=port)
        ports = {"80": 2, f"{port - 2}-{port - 1 + bool(version)}": version or 2}
        await probe(check, WAIT_S, proxy_version=check.header_version(ports))
    text = f"PROXY TCP4 127.0.0.1 127.0.0.1 {client_ports[0]} {port}\r\n".encode()
    assert requests.get_nowait() == (b"", text, bytes.fromhex("0d0a0d0a000d0a515549540a20000000"))[version] + b"GET"
