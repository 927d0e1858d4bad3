"""Tests the management API on the local socket: that gale-ctl finds it, and which permissions it has."""

import asyncio
import os
import socket
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from gale.cli import command
from gale.errors import HostError, RemoteError
from gale.net.rate_limit import API_LIMITS
from gale.rpc.client import Server, fetch_local_status
from gale.rpc.management.service import ManagementApi
from gale.rpc.server import listen_on_socket
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.runtime.log import Refusals
from tests.rpc.box import ADDRESS, load_balancer
from tests.rpc.certificates import started
from tests.rpc.ctl import ctl


@asynccontextmanager
async def at_socket(path: Path) -> AsyncIterator[None]:
    async with load_balancer() as box:
        (server,) = await listen_on_socket(path, API_LIMITS, Refusals("refused"))
        add_ManagementServiceServicer_to_server(ManagementApi(box.operator, (ADDRESS,), 5555), server)
        async with started(server):
            yield


async def test_gale_ctl_finds_the_socket_of_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "run" / "lb.sock"
    monkeypatch.setattr(command, "SOCKET", path)
    async with at_socket(path):
        assert "0 healthy" in await ctl(None, "cluster", "status")
        assert "Load balancer" in await ctl(None, "events", "--server", f"unix:{path}")
        assert stat.S_IMODE(path.stat().st_mode) in (0o600, 0o660)


async def test_the_socket_is_never_open_to_other_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This checks the permissions in the moment before the group is set."""
    seen: list[int] = []
    monkeypatch.setattr("shutil.chown", lambda path, group: seen.append(stat.S_IMODE(path.stat().st_mode)))
    before = os.umask(0)
    try:
        async with at_socket(tmp_path / "lb.sock"):
            assert os.umask(0) == 0
    finally:
        os.umask(before)
    assert seen == [0o660]


async def test_a_socket_in_use_is_refused_and_one_left_behind_is_not(tmp_path: Path) -> None:
    path = tmp_path / "lb.sock"
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        with pytest.raises(HostError, match="in use by another program"):
            await listen_on_socket(path, API_LIMITS, Refusals("refused"))
    async with at_socket(path):
        assert "0 healthy" in await ctl(None, "cluster", "status", "--server", f"unix:{path}")
    path.unlink(missing_ok=True)
    path.write_text("mine")
    with pytest.raises(HostError, match="is not a socket"):
        await listen_on_socket(path, API_LIMITS, Refusals("refused"))
    assert path.read_text() == "mine"


async def test_there_is_no_socket_without_a_path() -> None:
    assert await listen_on_socket(None, API_LIMITS, Refusals("refused")) == []


async def test_a_socket_that_closes_is_not_blamed_on_tls(tmp_path: Path) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.close()

    async with await asyncio.start_unix_server(hang_up, tmp_path / "lb.sock"):
        with pytest.raises(RemoteError, match="probably because it has stopped"):
            await fetch_local_status(Server(f"unix:{tmp_path}/lb.sock"), 5)
