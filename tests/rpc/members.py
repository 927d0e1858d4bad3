"""Provides a load balancer with two services that share their servers."""

from functools import partial

import pytest

from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.machine.hosts import Host
from gale.core.state.commands import Passed, Report
from gale.core.state.listed_nodes import info_of
from gale.rpc.management.service import ManagementApi
from tests.rpc.box import ADDRESS, configured
from tests.rpc.ctl import ctl

A, B, C = "10.0.0.5", "10.0.0.6", "10.0.0.7"
TEN_LINES = SharedConfig(
    HealthPolicy(3, 600_000), (Service("default", 80, 80),), nodes=(ListedNode(A, A), ListedNode(B, B))
)
MACHINE = Host("", "", ("10.0.0.2/24",), ("10.0.0.2",), frozenset({("0.0.0.0", 22, "tcp"), ("127.0.0.1", 25, "tcp")}))


@pytest.fixture(name="box")
async def two_services(monkeypatch):
    """Yield a load balancer with the service `default`, and an operator's service `api` on the same servers."""
    monkeypatch.setattr("tests.rpc.box.ManagementApi", partial(ManagementApi, describe_host=lambda _: MACHINE))
    async with configured(shared=TEN_LINES) as box:
        await passes(box)
        await ctl(box, f"service set api --port 8000 --target-port 8080 --node {A},{B}")
        yield box


async def passes(box, *agents):
    """Let all listed nodes and these agents pass their checks."""
    infos = [*(info_of(node, 1) for node in box.consensus.state.shared.listed.values()), *agents]
    await box.consensus.propose(Report(0, ADDRESS, tuple(Passed(info, 3) for info in infos)))
