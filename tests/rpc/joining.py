"""Provides a load balancer with a join port and real TLS on loopback."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from gale.config.lb import LbTls, parse_lb
from gale.core.admin.join_tokens import digest_of
from gale.core.state.commands import AddJoinToken
from gale.lb.cluster import joining
from gale.lb.cluster.authority import Authority
from gale.lb.cluster.joining import JoinPort
from gale.net.certificates import Pair, issue, make_ca, make_key, public_key_of, write
from gale.net.identities import Identity, Role
from gale.net.joining import JoinRequest, Reply, Token, ask, pinned_context
from gale.net.tls import Credentials
from gale.runtime.log import Refusals
from tests.rpc.box import Box, load_balancer
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S

LB, WEB = Identity(Role.LOAD_BALANCER, "127.0.0.1"), Identity(Role.NODE, "web-1")
HOUR_MS = 3_600_000


def ago(days: int) -> datetime:
    return datetime.now(UTC) - timedelta(days=days)


def tls_files(folder: Path, ca: Pair, issued: datetime) -> LbTls:
    (ca_cert, ca_key), (cert, key) = write(folder, "ca", ca), write(folder, "lb", issue(ca, LB, issued))
    return LbTls(ca_cert, cert, key, ca_key=ca_key)


@dataclass
class Cluster:
    """A Cluster is one load balancer with its join port."""

    box: Box
    port: JoinPort
    ca: Pair
    refusals: Refusals

    async def token(self, role: str = "node", for_ms: int = HOUR_MS) -> Token:
        token = replace(Token.generate(), authority=self.port.point().authority)
        await self.box.operator.commit_command(AddJoinToken(0, token.id, role, digest_of(token.secret), for_ms))
        return token

    async def join(self, token: Token, role: str = "node", name: str = "web-1", key: bytes = b"") -> Reply:
        address = self.port.point().address
        request = JoinRequest(role, name, token.id, token.secret, (key or public_key_of(make_key())).decode())
        return await ask(address, await pinned_context(address, token), request)


@pytest.fixture(name="cluster")
async def joinable_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(joining, "REFUSED_AFTER_S", 0.0)
    monkeypatch.setattr(joining, "HANDSHAKE_S", WAIT_S)
    monkeypatch.setattr(joining, "REQUEST_WITHIN_S", WAIT_S)
    ca, refusals = make_ca(ago(400)), Refusals("refused")
    tls = tls_files(tmp_path, ca, ago(0))
    config = parse_lb(tmp_path, '[public_interface]\nnet_interface_public = "eth0"')
    (address,) = free_addresses(1)
    port = JoinPort(
        address, config, Authority(tls, tmp_path / "ca.key"), Credentials(tls.ca, tls.cert, tls.key), refusals
    )
    async with load_balancer() as box:
        running = asyncio.create_task(port.run(box.operator))
        yield Cluster(box, port, ca, refusals)
        running.cancel()
        port.close()
