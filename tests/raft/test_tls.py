"""Tests Raft over mutual TLS, which admits only the load balancers of this cluster, by their certificates."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import pytest

from gale.codec import raft_messages
from gale.core.cluster.handshake import Hello
from gale.net.identities import Role
from gale.net.tls import Credentials
from tests.raft.trio import Trio, passed, trio
from tests.raft.wire import closed, framed
from tests.rpc.certificates import Folder
from tests.support.timeouts import eventually


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path / "ours")


@pytest.fixture
async def cluster(tmp_path: Path, folder: Folder) -> AsyncIterator[Trio]:
    async with trio(tmp_path, credentials=folder.load_balancer()) as cluster:
        yield cluster


def old_version(folder: Folder) -> ssl.SSLContext:
    context = folder.credentials("127.0.0.1").client_context()
    old = without_certificate(folder)
    old.load_cert_chain(folder.path / "127.0.0.1.crt", folder.path / "127.0.0.1.key")
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    assert context.minimum_version is ssl.TLSVersion.TLSv1_3
    return old


def without_certificate(folder: Folder) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(folder.path / "ca.crt")
    return context


def expired(folder: Folder) -> ssl.SSLContext:
    context = without_certificate(folder)
    with suppress(Exception):
        folder.issue(Role.LOAD_BALANCER, "127.0.0.9", age_days=500)
    context.load_cert_chain(folder.path / "127.0.0.9.crt", folder.path / "127.0.0.9.key")
    return context


REFUSED_CLIENTS: dict[str, Callable[[Folder, Folder], ssl.SSLContext | None]] = {
    "nothing but TCP": lambda folder, other: None,
    "no certificate": lambda folder, other: without_certificate(folder),
    "another authority's": lambda folder, other: trusting_anybody(other.issue(Role.LOAD_BALANCER, "127.0.0.1")),
    "a node's": lambda folder, other: folder.issue(Role.NODE, "web-1").client_context(),
    "an operator's": lambda folder, other: folder.issue(Role.OPERATOR, "eve").client_context(),
    "another load balancer's": lambda folder, other: folder.issue(Role.LOAD_BALANCER, "127.0.0.7").client_context(),
    "an expired one": lambda folder, other: expired(folder),
    "TLS 1.2": lambda folder, other: old_version(folder),
}


def trusting_anybody(credentials: Credentials) -> ssl.SSLContext:
    context = credentials.client_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@pytest.mark.thorough("each case starts a cluster")
@pytest.mark.parametrize("who", REFUSED_CLIENTS)
async def test_a_client_without_this_load_balancers_certificate_is_refused(
    cluster: Trio, folder: Folder, tmp_path: Path, who: str
) -> None:
    """Each client connects from the address of a listed peer that is down, and claims to be that peer."""
    victim, absent = cluster.others(await cluster.fill())
    await cluster.stop(absent)
    before = cluster.running[victim].status()
    context = REFUSED_CLIENTS[who](folder, Folder(tmp_path / "theirs"))
    answer = b""
    with suppress(OSError):
        ip, _, port = victim.partition(":")
        reader, writer = await asyncio.open_connection(
            ip, int(port), ssl=context, server_hostname="127.0.0.1" if context else None
        )
        writer.write(framed(raft_messages.encode_hello(Hello(absent, tuple(sorted(cluster.quorum))))))
        answer = await closed(reader)
        writer.transport.abort()
    await eventually(lambda: cluster.running[victim].status().refused > before.refused)
    assert absent not in cluster.running[victim].status().connected
    assert answer == b"", "a hello reveals the configuration, so a refused client must get none"
    assert cluster.running[victim].status().term == before.term


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_certificates_are_renewed_without_a_restart(cluster: Trio, folder: Folder) -> None:
    first = await cluster.fill()
    folder.issue(Role.LOAD_BALANCER, "127.0.0.1")
    for address in cluster.others(first):
        for stream in list(cluster.streams[address]._open):
            stream.abort()
    await cluster.leader()
    await cluster.running[first].propose(passed(first, "after", 2))
    await cluster.all_know("after")
