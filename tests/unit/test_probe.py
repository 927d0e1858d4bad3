"""Real probes against real services: a listener, a web server, commands."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gale.core.services.check import Check
from gale.net.probe import probe
from tests.patience import WAIT_S


async def problem(check: Check, timeout_s: float) -> str | None:
    return (await probe(check, timeout_s)).problem or None


@pytest.fixture
async def port() -> AsyncIterator[int]:
    """A web server that is well at / and not at /broken, and never answers at /silent; it redirects to what is broken,
    drips, announces an answer, and has bodies and lines without an end."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readline()
        if b"/silent" in line:
            await reader.read()
        if b"/garbage" in line:
            writer.write(b"\x00\x01 what?\r\n")
            writer.close()
            return
        if b"/moved" in line:
            writer.write(b"HTTP/1.1 301 Moved Permanently\r\nLocation: /broken\r\nConnection: close\r\n\r\n")
            writer.close()
            return
        if b"/early" in line:
            writer.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n")
        while b"/endless-line" in line or b"/endless-body" in line or b"/drip" in line:
            if b"/endless-body" in line:
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                line = b"/endless-line"
            writer.write(b"H" if b"/drip" in line else b"H" * 10_000)
            try:
                await writer.drain()
            except ConnectionError:
                return
            await asyncio.sleep(0.01 if b"/drip" in line else 0)
        ill = b"/broken" in line or (b"/gr" in line and b"/gr%C3%BCn?a=%C3%A9&b=%20 " not in line)
        status = b"503 Service Unavailable" if ill else b"200 OK"
        writer.write(b"HTTP/1.1 " + status + b"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


async def test_tcp(port: int) -> None:
    assert await problem(Check(tcp=port), 10) is None
    assert await problem(Check(tcp=1), 10) == "Connection refused"


async def test_http(port: int) -> None:
    assert await problem(Check(http=f"http://127.0.0.1:{port}/"), 10) is None
    assert "503" in str(await problem(Check(http=f"http://127.0.0.1:{port}/broken"), 10))
    assert "not an HTTP answer" in str(await problem(Check(http=f"http://127.0.0.1:{port}/garbage"), 10))
    assert "no answer within 0.2 s" in str(await problem(Check(http=f"http://127.0.0.1:{port}/silent"), 0.2))


async def test_the_first_status_is_the_answer(port: int) -> None:
    assert await problem(Check(http=f"http://127.0.0.1:{port}/moved"), 10) is None
    assert await problem(Check(http=f"http://127.0.0.1:{port}/early"), 10) is None
    assert "503" in str(await problem(Check(http=f"http://127.0.0.1:{port}/early/broken"), 10))


async def test_no_proxy_of_the_environment_is_asked(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("ALL_PROXY", "http://127.0.0.1:1")
    assert await problem(Check(http=f"http://127.0.0.1:{port}/"), 10) is None


async def test_an_answer_without_an_end_holds_nothing_up(port: int) -> None:
    assert await problem(Check(http=f"http://127.0.0.1:{port}/endless-body"), 10) is None
    assert "a line without an end" in str(await problem(Check(http=f"http://127.0.0.1:{port}/endless-line"), 10))
    assert "no answer within 0.2 s" in str(await problem(Check(http=f"http://127.0.0.1:{port}/drip"), 0.2))


async def test_what_cannot_be_asked_is_a_reason_and_ends_nothing(port: int) -> None:
    assert await problem(Check(http=f"http://127.0.0.1:{port}/grün?a=é&b=%20"), 10) is None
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
    async with asyncio.timeout(WAIT_S):
        while _runs(child):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def _runs(pid: int) -> bool:
    """A zombie that nobody reaps is dead too."""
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
