"""Tests that an agent whose cluster is silent tries the addresses of its node.toml, with real Raft, TLS and gRPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

import pytest

from gale.config import NodeConfig
from gale.config.node import NodeTls
from gale.core.state.cluster_state import Phase
from gale.net.identities import Role
from gale.node.agent import NodeAgent
from gale.runtime.systemd import ServiceManager
from tests.rpc.certificates import Folder
from tests.rpc.managed_cluster import Member, Site, retried
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("several load balancers")


class Outage(NamedTuple):
    """In an Outage, the machine in node.toml was given up, and the survivor has then stopped too."""

    site: Site
    agent: NodeAgent
    given_up: Member
    survivor: Member


async def await_only(agent: NodeAgent, lb: Member) -> None:
    await eventually(lambda: [(s.server, s.phase) for s in agent._sessions] == [(lb.api, Phase.ROUTING.value)])


@pytest.fixture
async def outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Outage]:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "node"))
    monkeypatch.setattr("gale.node.agent.CONTACT_CHECK_S", 0.2)
    async with aclosing(Site(tmp_path)) as site:
        first = await site.found()
        second = await site.join(first, 2)
        site.folder.issue(Role.NODE, "web")
        files = NodeTls(*(site.folder.path / name for name in ("ca.crt", "web.crt", "web.key")))
        config = NodeConfig("web", (first.api,), tls=files, address="127.0.0.9")
        agent = NodeAgent(config, lambda: config, ServiceManager.of({}))
        agent.open_wireguard()
        agent.bind_ports()
        agent.start()
        working = asyncio.create_task(agent.work_until_stopped())
        try:
            await eventually(lambda: len(agent._sessions) == 2)
            await first.stop()
            await retried(lambda: site.recover(second, first))
            await await_only(agent, second)
            await second.stop()
            yield Outage(site, agent, first, second)
        finally:
            agent._leaving.set()
            await working
            await agent.say_goodbye()


async def test_an_agent_finds_a_cluster_that_was_rebuilt_at_the_address_in_its_file(outage: Outage) -> None:
    await await_only(outage.agent, await outage.site.found())


async def test_a_machine_that_was_given_up_does_not_take_the_agent_from_its_cluster(outage: Outage) -> None:
    _, agent, given_up, survivor = outage
    await given_up.start()
    await eventually(lambda: any(s.server == given_up.api and s.phase for s in agent._sessions))
    assert agent._load_balancers.listed == (survivor.api,)
    await survivor.start()
    await await_only(agent, survivor)


async def test_an_unrelated_cluster_at_that_address_gets_no_heartbeat(outage: Outage, tmp_path: Path) -> None:
    site, agent, _, survivor = outage
    site.folder = Folder(tmp_path / "another authority")
    stranger = await site.found()
    await eventually(lambda: any(s.server == stranger.api and "certificate" in s.failure for s in agent._sessions))
    await survivor.start()
    await await_only(agent, survivor)
    assert not stranger.consensus.state.nodes
