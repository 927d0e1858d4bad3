"""Tests who may give commands over TCP without a certificate, with sockets that belong to other users."""

import asyncio
import grp
import os
import pwd
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from pathlib import Path

import grpc
import pytest

from gale.cli import command
from gale.errors import RemoteError
from gale.linux.netlink import socket_owner
from gale.linux.netlink.socket_owner import is_local, tcp_owner
from gale.net.rate_limit import API_LIMITS
from gale.raft.udp import Datagrams
from gale.rpc import auth, local_users
from gale.rpc.auth import WithoutCertificate
from gale.rpc.local_users import LocalUsers
from gale.rpc.management.service import ManagementApi
from gale.rpc.server import listen
from gale.rpc.source_address import copy_stream
from gale.rpc.v1 import api_pb2, api_pb2_grpc, node_pb2, node_pb2_grpc
from tests.rpc.box import ADDRESS, load_balancer
from tests.rpc.certificates import started
from tests.support.ports import free_addresses, free_port
from tests.support.timeouts import WAIT_S

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can open a socket as another user")
NOBODY = pwd.getpwnam("nobody")
CLOSED = LocalUsers(lambda: False)
METHODS = [
    f"/{service.full_name}/{method.name}"
    for module in (api_pb2, node_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]


def socket_of(user: int, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a socket that belongs to this user."""
    made = socket.socket(family, kind)
    os.fchown(made.fileno(), user, -1)
    return made


@contextmanager
def connection_of(user: int, family: int = socket.AF_INET) -> Iterator[tuple[socket.socket, tuple, tuple]]:
    """Yield a user's connected socket, its source and its destination."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket_of(user, family) as client:
        destination = server.getsockname()
        client.connect(destination if family == socket.AF_INET else ("::ffff:127.0.0.1", destination[1]))
        accepted, source = server.accept()
        with accepted:
            yield client, source, destination


@pytest.fixture(params=["netlink", "proc"])
def either_source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with each of the kernel's two lists of sockets alone."""
    if request.param == "proc":
        monkeypatch.setattr(socket_owner, "NETLINK_SOCK_DIAG", 31)  # no such protocol
    else:
        monkeypatch.setattr(socket_owner, "_owner_by_proc", lambda source, destination: None)


@as_root
@pytest.mark.usefixtures("either_source")
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_a_connection_has_an_owner_until_it_is_closed(family: int) -> None:
    with connection_of(NOBODY.pw_uid, family) as (client, source, destination):
        assert tcp_owner(source, destination) == NOBODY.pw_uid
        client.close()  # the kernel now lists it as root's
        assert tcp_owner(source, destination) is None


@pytest.mark.usefixtures("either_source")
def test_a_listening_socket_is_not_mistaken_for_a_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert tcp_owner(server.getsockname(), ("127.0.0.1", 5555)) is None


async def test_an_unknown_local_caller_and_another_machine_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_local("127.8.9.10")
    assert "cannot identify" in await CLOSED.refusal(("127.8.9.10", 9), ("127.0.0.1", 5555))
    assert await CLOSED.refusal(("198.51.100.77", 9), ("127.0.0.1", 5555)) == local_users.REMOTE
    assert await LocalUsers(lambda: True).refusal(("198.51.100.77", 9), ("127.0.0.1", 5555)) == local_users.REMOTE

    def without_descriptors(address: str) -> bool:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(local_users, "is_local", without_descriptors)
    assert "cannot identify" in await CLOSED.refusal(("198.51.100.77", 9), ("127.0.0.1", 5555))


@as_root
async def test_the_group_counts_as_primary_and_as_supplementary_group(monkeypatch: pytest.MonkeyPatch) -> None:
    with connection_of(NOBODY.pw_uid) as (_, source, destination):
        monkeypatch.setattr(local_users, "GROUP", "root")
        assert "the local user nobody: use sudo" in await CLOSED.refusal(source, destination)
        with monkeypatch.context() as database:
            database.setattr(os, "getgrouplist", lambda name, primary: [primary, 0])
            assert await CLOSED.refusal(source, destination) == ""
        monkeypatch.setattr(local_users, "GROUP", grp.getgrgid(NOBODY.pw_gid).gr_name)
        assert await CLOSED.refusal(source, destination) == ""
        monkeypatch.setattr(local_users, "GROUP", "no-such-group")
        assert await CLOSED.refusal(source, destination)
        monkeypatch.setattr(os, "geteuid", lambda: NOBODY.pw_uid)  # gale-lb's own user
        assert await CLOSED.refusal(source, destination) == ""
    with connection_of(54_321) as (_, source, destination):
        assert "the local user 54321" in await CLOSED.refusal(source, destination)


@asynccontextmanager
async def channel_of(user: int, address: str, path: Path) -> AsyncIterator[grpc.aio.Channel]:
    """Yield a gRPC channel whose TCP connection belongs to this user."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        outgoing = socket_of(user)
        outgoing.connect(("127.0.0.1", int(address.rpartition(":")[2])))
        answers, requests = await asyncio.open_connection(sock=outgoing)
        await asyncio.gather(copy_stream(reader, requests), copy_stream(answers, writer))

    async with await asyncio.start_unix_server(relay, path), grpc.aio.insecure_channel(f"unix:{path}") as channel:
        yield channel


async def refused(channel: grpc.aio.Channel) -> set[str]:
    """Call every method with an empty request, and return the names of those that are denied."""

    async def is_denied(method: str) -> bool:
        call = channel.unary_stream(method)(b"", timeout=WAIT_S)
        with suppress(grpc.aio.AioRpcError):
            await call.read()
        call.cancel()
        assert await call.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED), method
        return await call.code() is grpc.StatusCode.PERMISSION_DENIED and "group gale" in await call.details()

    return {method.rpartition("/")[2] for method in METHODS if await is_denied(method)}


@as_root
async def test_other_users_can_only_query(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "REFUSED_AFTER_S", 0)
    (address,), trusts_all = free_addresses(1), False
    async with load_balancer() as box:
        server = await listen([address], API_LIMITS, plain=WithoutCertificate(address, LocalUsers(lambda: trusts_all)))
        api_pb2_grpc.add_ManagementServiceServicer_to_server(ManagementApi(box.operator, (ADDRESS,), 1), server)
        node_pb2_grpc.add_NodeServiceServicer_to_server(box.node_api, server)
        async with started(server):
            async with channel_of(NOBODY.pw_uid, address, tmp_path / "nobody") as channel:
                denied = await refused(channel)
                assert {"ApplyConfig", "ExportConfig", "SetClientBans", "Checks", "FollowFlows"} <= denied
                admitted = {method.rpartition("/")[2] for method in METHODS} - denied
                assert {"GetFlows", "GetClientBans", "GetTopClients", "Explain"} <= denied
                assert {"GetClusterStatus", "GetEvents", "GetServices"} <= admitted
                assert all(name.startswith("Get") for name in admitted)
                trusts_all = True
                assert await refused(channel) == set()
            trusts_all = False
            async with channel_of(0, address, tmp_path / "root") as channel:
                assert await refused(channel) == set()


@pytest.mark.parametrize("option", [socket.SO_REUSEADDR, socket.SO_REUSEPORT])
@as_root
def test_another_user_cannot_share_the_port_of_heartbeats(option: int) -> None:
    me, *peers = free_addresses(3)
    with ExitStack() as stack:
        stack.callback(Datagrams(me, peers).close)
        other = stack.enter_context(socket_of(NOBODY.pw_uid, kind=socket.SOCK_DGRAM))
        other.setsockopt(socket.SOL_SOCKET, option, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", int(me.rpartition(":")[2])))


@as_root
def test_gale_ctl_sends_nothing_to_another_user_who_listens_on_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "API_PORT", port := free_port())
    for user, family in ((0, socket.AF_INET), (NOBODY.pw_uid, socket.AF_INET), (NOBODY.pw_uid, socket.AF_INET6)):
        with socket_of(user, family) as listener:
            listener.bind(("", port))
            listener.listen()
            with pytest.raises(RemoteError, match=f"the user {user} listens") if user else nullcontext():
                command.api_server(f"127.0.0.1:{port}", None, None, None)
