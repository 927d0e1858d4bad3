"""Tests the admission of agents and certificates, with real streams, signatures and TLS."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from gale.core.admin.admissions import Channel
from gale.core.state.cluster_state import Phase
from gale.errors import RemoteError
from gale.net.agent_keys import load_secret, make_proof, proved_key, source_towards
from gale.net.identities import Role
from gale.net.tls import Credentials
from gale.rpc.client import Server, fetch_local_status, node_link, operator_link
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1 import node_pb2
from tests.rpc.box import Box, load_balancer, node
from tests.rpc.certificates import heartbeat
from tests.rpc.ctl import ctl
from tests.rpc.managed_cluster import Member, Site, retried
from tests.support.timeouts import WAIT_S, eventually

HOME, AWAY = "127.0.0.11", "127.0.0.99"


@asynccontextmanager
async def guarded() -> AsyncIterator[Box]:
    """Run a load balancer that takes all agents for machines of its clients' network."""
    async with load_balancer(configures=True) as box:
        box.node_api._agents = admissions = box.controller.admissions()
        admissions.channel = lambda source: Channel.ELSEWHERE
        box.controller.features.append(admissions)
        yield box


async def test_a_proof_counts_only_for_its_name_and_address(tmp_path: Path) -> None:
    secret = load_secret(tmp_path / "state")
    assert (load_secret(tmp_path / "state"), load_secret(tmp_path / "state/identity/below")) == (secret, b"")
    here, there = [make_proof(secret, "web", await source_towards("127.0.0.1:1", source)) for source in ("", AWAY)]
    assert proved_key(here, "web", "127.0.0.1") == proved_key(there, "web", AWAY) != ""
    assert [proved_key(here, "web", AWAY), proved_key(here, "db", "127.0.0.1"), proved_key(b"?", "web", AWAY)] == [
        ""
    ] * 3


async def test_the_stored_secret_of_each_release_gives_the_same_key(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).parents[1] / "unit/samples/identity-format-1", tmp_path / "identity")
    proof = make_proof(load_secret(tmp_path), "web", HOME)
    assert proved_key(proof, "web", HOME) == "02fbd6fe6987b003e791350782ef8539de997eef0eec8fbd0f362fde419ef41b"


async def test_an_agent_waits_is_admitted_keeps_its_name_and_stays_out_after_its_removal() -> None:
    async with guarded() as box:
        async with node(box.nodes, secret=b"own", source=HOME) as session:
            await eventually(lambda: "gale-ctl node admit web" in session.refusal)
            assert f"gale-node web at {HOME} waits for admission" in await ctl(box, "status", code=None)
            assert not box.consensus.state.nodes
            assert "-> admitted" in await ctl(box, "node admit web --dry-run")
            assert not box.consensus.state.admissions
            assert HOME in await ctl(box, "node admit web")
            await eventually(lambda: box.phase() is Phase.ROUTING and box.consensus.state.admissions["node web"].keys)
            assert not box.controller.local_status().waiting

            async def goodbye() -> AsyncIterator[node_pb2.Check]:
                yield heartbeat(condition=node_pb2.CONDITION_GOODBYE)

            async def sockets() -> AsyncIterator[node_pb2.SocketReport]:
                yield node_pb2.SocketReport(node="web")

            box.node_api._sockets = object()  # The stream must end before it gets that far.
            async with node_link(Server(box.nodes, source=HOME)) as link:
                assert ["another machine" in reply.refusal async for reply in link.checks(goodbye())] == [True]
                with pytest.raises(RemoteError, match="another machine"):
                    await anext(link.sockets(sockets()))
            assert box.phase() is Phase.ROUTING
        async with node(box.nodes, secret=b"other", source=AWAY) as session:
            await eventually(lambda: "belongs to another machine" in session.refusal)
        async with node(box.nodes, secret=b"own", source=AWAY):
            await eventually(lambda: box.phase() is Phase.ROUTING)
        await ctl(box, "node remove web --yes")
        async with node(box.nodes, secret=b"own", source=HOME) as session:
            await eventually(lambda: "it was removed" in session.refusal)
        await eventually(lambda: not box.controller.local_status().warnings)


@pytest.mark.thorough("several load balancers")
async def test_only_recorded_certificates_count_after_a_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Member, "has_authority", True)
    async with aclosing(Site(tmp_path)) as site:
        first = await site.found()
        second = await site.join(first, 2)

        async def refusal(credentials: Credentials) -> str:
            try:
                await fetch_local_status(Server(first.api, credentials), WAIT_S)
            except RemoteError as error:
                return str(error)
            return ""

        anna, unused = site.folder.issue(Role.OPERATOR, "anna"), site.folder.issue(Role.READER, "bob")
        assert not await refusal(anna)
        await site.ctl(first, "tls list")
        await eventually(lambda: {"operator anna", "operator admin"} <= first.consensus.state.admissions.keys())
        assert "operator admin, operator anna;" in await site.ctl(first, f"cluster remove {second.ip} --yes")
        assert not await refusal(anna)
        for forged in (
            unused,
            site.folder.issue(Role.OPERATOR, "eve"),
            site.folder.issue(Role.LOAD_BALANCER, first.ip),
        ):
            assert "only recorded certificates" in await refusal(forged)
        assert first.consensus._replica.transport.why_not_admitted(first.ip, forged.who.key)
        for line in (f"tls admit {site.folder.path / 'bob.crt'}", "tls revoke anna"):
            assert "nothing was changed" in await site.ctl(first, f"{line} --dry-run")
        for outcome in ("bob: admitted", "admitted already"):
            assert outcome in await site.ctl(first, f"tls admit {site.folder.path / 'bob.crt'}")
        assert not await refusal(unused)

        async def endless() -> AsyncIterator[pb.SetClientBansRequest]:
            yield pb.SetClientBansRequest()
            await asyncio.sleep(WAIT_S)

        async with operator_link(Server(first.api, anna)) as link:
            call = asyncio.create_task(link.ask("SetClientBans", endless(), WAIT_S))
            await eventually(lambda: first.credentials.open_calls)
            await retried(lambda: site.ctl(first, "tls revoke anna"))
            with pytest.raises(RemoteError, match="certificate is revoked"):
                await call
        assert "was revoked" in await site.ctl(first, f"tls admit {site.folder.path / 'anna.crt'}", code=1)


@pytest.mark.thorough("several load balancers")
async def test_a_load_balancer_follows_a_leader_that_has_joined_while_it_was_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Member, "has_authority", True)
    async with aclosing(Site(tmp_path)) as site:
        first = await site.found()
        await site.join(first, 2)
        await site.remove(first, await site.join(first, 3))
        absent = await site.join(first, 4)
        await absent.stop()
        new = await site.join(first, 5)
        await retried(lambda: first.consensus.hand_over(new.address))
        await absent.start()
        await eventually(lambda: new.address in absent.consensus.state.roster.voters)
