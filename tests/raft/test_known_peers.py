"""Tests Raft on a hand-written list without [tls], whose load balancers remember each other's certificates."""

import asyncio
import os
import shutil
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

import msgspec
import pytest

from gale.codec import raft_messages
from gale.core.cluster.handshake import Hello
from gale.core.text.host_port import host_of, split_host_port
from gale.errors import HostError
from gale.lb.cluster.peer_file import FILE, OWN_KEY, open_peers, save_peers
from gale.net.certificates import Pair, issue, make_self_signed, signer, write
from gale.net.identities import Identity, Role
from gale.net.known_peers import Introduction, KnownPeers
from gale.net.source_ports import SourcePorts
from tests.raft.trio import CutStreams, Trio, announce, passed
from tests.raft.wire import framed
from tests.rpc.certificates import Folder
from tests.support.ports import free_port
from tests.support.timeouts import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can bind ports below 1024")
low_ports = cache(SourcePorts)  # A port cannot be used again at once.
SAMPLE = Path(__file__).parents[1] / "unit/samples/peers-format-1.json"


class Listed(Trio):
    """These replicas have an address each. Those in `old` know no TLS, and those in `optional` are turning [tls] on."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.quorum = tuple(f"127.0.0.{host}:{free_port()}" for host in (2, 3, 4))
        self.known: dict[str, KnownPeers] = {}
        self.old: set[str] = set()
        self.optional: dict[str, Folder] = {}

    def open_streams(self, address, members, refusals):
        if address in self.old:
            return CutStreams(address, members, refusals)
        directory, ip = self.directory_of(address), host_of(address)
        stored = open_peers(directory, {host_of(member) for member in members} - {ip})
        configured = self.optional[address].issue(Role.LOAD_BALANCER, ip) if address in self.optional else None
        known = KnownPeers(address, members, directory / OWN_KEY, stored, partial(save_peers, directory), configured)
        self.known[address] = known
        return CutStreams(address, members, refusals, known.credentials, known)

    async def restart(self, address: str, node: str) -> None:
        """Restart a replica, and wait until it has received a new node."""
        await self.stop(address)
        await self.start(address)
        leader = await self.leader()
        await leader.propose(announce(leader._me))
        await leader.propose(passed(leader._me, node, len(leader.state.nodes) + 1))
        await self.all_know(node)

    def warnings(self, address: str) -> str:
        return " ".join(condition.text for condition in self.known[address].conditions())


@pytest.fixture
async def listed(tmp_path: Path) -> AsyncIterator[Listed]:
    cluster = Listed(tmp_path)
    yield cluster
    await cluster.stop(*cluster.running)


async def answer(source: str, address: str, data: bytes, context=None, privileged: bool = False) -> bytes:
    """Send data to a Raft port, and return the beginning of the answer."""
    link = socket.socket()
    low_ports(source).bind(link) if privileged else link.bind((source, 0))
    link.connect(split_host_port(address))
    with suppress(ConnectionError, ssl.SSLError):
        reader, writer = await asyncio.open_connection(sock=link, ssl=context, server_hostname=context and "")
        writer.write(data)
        try:
            return await reader.read(1000)
        finally:
            writer.transport.abort()
    return b""


def introduction(pair: Pair) -> bytes:
    return msgspec.json.encode(Introduction(pair.certificate.decode(), signer(pair.key)(pair.certificate))) + b"\n"


def hello_of(cluster: Trio, address: str) -> bytes:
    return framed(raft_messages.encode_hello(Hello(address, tuple(sorted(cluster.quorum)))))


def context_with(cert: Path, key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(cert, key)
    return context


@pytest.mark.thorough("two of three machines wait before they start a log")
async def test_a_local_user_cannot_pose_as_a_load_balancer_even_before_its_first_start(
    listed: Listed, tmp_path: Path
) -> None:
    first, second, absent = listed.quorum
    await listed.start(first)
    await listed.start(second)
    await listed.fill()
    ip, hello = host_of(absent), hello_of(listed, absent)
    own = make_self_signed(Identity(Role.LOAD_BALANCER, ip))
    assert await answer(ip, first, hello) == b""
    assert await answer(ip, first, introduction(own)) == b""
    assert await answer(ip, first, hello, context_with(*write(tmp_path, "own", own))) == b""
    misnamed = make_self_signed(Identity(Role.OPERATOR, "anna"))
    assert await answer(ip, first, introduction(misnamed), privileged=True) == b""
    assert await answer(ip, first, introduction(Pair(own.certificate, misnamed.key)), privileged=True) == b""

    # As a control, root's introduction is accepted. Its certificate cannot issue others, however.
    assert await answer(ip, first, introduction(own), privileged=True) == b'{"refusal":""}'
    assert await answer(ip, first, hello, context_with(tmp_path / "own.crt", tmp_path / "own.key"))
    issued = issue(own, Identity(Role.LOAD_BALANCER, ip), datetime.now(UTC))
    assert await answer(ip, first, hello, context_with(*write(tmp_path, "issued", issued))) == b""


@pytest.mark.thorough("a refused machine tries again only once a second")
async def test_a_machine_with_another_key_waits_until_it_is_admitted(listed: Listed, tmp_path: Path) -> None:
    *others, lost = listed.quorum
    for address in listed.quorum:
        await listed.start(address)
    await listed.fill()
    ip = host_of(lost)
    assert not await listed.known[others[0]].admit(ip)
    await listed.stop(lost)
    old_disk = listed.directory_of(lost).rename(tmp_path / "old")
    for _ in ("an empty disk", "the old disk, which knows the others already"):
        replica = await listed.start(lost)
        await eventually(lambda: all(f"cluster admit {ip}" in listed.warnings(each) for each in listed.quorum))
        assert not replica.status().quorum
        for address in others:
            assert await listed.known[address].admit(ip)
        await listed.leader()
        await listed.all_know("kept")
        assert not any(map(listed.warnings, others))
        await listed.stop(lost)
        shutil.rmtree(listed.directory_of(lost))
        shutil.copytree(old_disk, listed.directory_of(lost))


@pytest.mark.thorough("it restarts replicas six times")
async def test_a_cluster_is_upgraded_and_gets_an_authority_machine_by_machine(listed: Listed, tmp_path: Path) -> None:
    first, _, last = listed.quorum
    listed.old.update(listed.quorum)
    for address in listed.quorum:
        await listed.start(address)
    await listed.fill()
    for number, address in enumerate(listed.quorum):
        listed.old.remove(address)
        await listed.restart(address, f"upgraded-{number}")
        await eventually(lambda: listed.known[first].credentials.peers_without_tls == set(map(host_of, listed.old)))
    await listed.restart(first, "restarted")
    assert await answer(host_of(last), first, hello_of(listed, last)) == b""

    authority = Folder(tmp_path / "tls")
    for number, address in enumerate(listed.quorum[:2]):
        listed.optional[address] = authority
        await listed.restart(address, f"certified-{number}")


async def test_a_load_balancer_that_has_left_the_list_counts_as_removed(tmp_path: Path) -> None:
    shutil.copy(SAMPLE, tmp_path / FILE)
    stored = open_peers(tmp_path, ())
    members = ("192.168.1.2:9090", "192.168.1.4:9090")
    credentials = KnownPeers(members[0], members, tmp_path / OWN_KEY, stored, print).credentials
    assert credentials.peers_without_tls == {"192.168.1.4"}
    assert "was removed" in credentials.why_revoked(Identity(Role.LOAD_BALANCER, "192.168.1.3"))
    assert not credentials.why_revoked(Identity(Role.LOAD_BALANCER, "192.168.1.4"))

    (tmp_path / FILE).write_text("{")
    with pytest.raises(HostError, match="is damaged"):
        open_peers(tmp_path, ())
