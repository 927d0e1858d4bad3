"""Tests that a client which waits for a greeting continues, although the ACK with its SYN cookie was lost."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from e2e.chaos.cluster import Cluster, until
from e2e.chaos.faults import Injector
from e2e.chaos.records import NEVER
from e2e.chaos.run import judge_connections, serving
from e2e.chaos.services import SERVICES
from e2e.chaos.workload import ANSWER, REQUEST
from tests.support.timeouts import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

WITH_COOKIES = [service for service in SERVICES if service.syn_cookies]
PORTS = ", ".join(str(service.ports[-1]) for service in WITH_COOKIES)
LOSE_ACKS = (
    "table bridge acks { chain loss { type filter hook forward priority 0; "
    f"tcp dport {{ {PORTS} }} tcp flags == ack drop; }}; }}"
)


@pytest.mark.parametrize("setup", ["pair", "pair+tc"])
def test_the_greeting_arrives_with_and_without_a_failover(setup: str, tmp_path: Path) -> None:
    cluster = Cluster(setup, WITH_COOKIES)

    async def lose_acks(injector: Injector, holder_dies: bool) -> None:
        await until(cluster.missing_standbys)
        cluster.run("switch", ["nft", LOSE_ACKS])
        connections = [
            injector.workload.open(service, "greeting", [REQUEST, ANSWER], version, Random())
            for service in WITH_COOKIES
            for version in cluster.targets
        ]
        await eventually(lambda: all(connection.client.established != NEVER for connection in connections))
        if holder_dies:
            await injector.lose_power(injector.holder())
        assert not any(connection.client.received for connection in connections)
        cluster.run("switch", ["nft", "delete table bridge acks"])
        result = await judge_connections(injector, settle_s=20)
        assert result.passed, result.details()
        assert not result.excused

    async def scenario() -> None:
        async with serving(cluster, tmp_path) as workload:
            for holder_dies in (False, True):
                await lose_acks(Injector(cluster, workload, Random()), holder_dies)

    asyncio.run(scenario())
