"""Tests the metrics and health endpoints of gale-node, while it has a real session with a load balancer."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from gale.core.config.check import Check
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import Drain
from gale.errors import HostError
from gale.net.prober import Prober
from gale.node.agent import local_address, snapshot
from gale.web.node_metrics import NodeSite
from tests.rpc.box import load_balancer, node
from tests.rpc.web import served
from tests.support.timeouts import eventually

AWAY = "127.0.0.1:1"
"""Nothing listens on this address."""


async def test_a_node_reports_its_probes_and_its_checks_to_load_balancers() -> None:
    site = NodeSite(lambda: snapshot([first, second], prober, first._preparation, web.refusals, None))
    async with load_balancer() as box, served(site.answer) as web, AsyncExitStack() as stack:
        prober = Prober(Check(tcp=int(box.nodes.rpartition(":")[2])), 0.1, 1)
        stack.callback(asyncio.create_task(prober.run()).cancel)
        first, second = [await stack.enter_async_context(node(address, prober)) for address in (box.nodes, AWAY)]
        await eventually(lambda: box.phase() is Phase.ROUTING and first.phase == Phase.ROUTING)
        assert (await web.get("/readyz"))[::2] == (200, "1 of 2 load balancers send traffic to this node\n")
        assert (await web.get("/healthz"))[::2] == (200, "ok\n")
        assert (await web.get("/metrics", "POST"))[0] == 405
        lines = (await web.get("/metrics"))[2].splitlines()
        metrics = dict(line.rsplit(" ", 1) for line in lines if line.startswith("gale_"))
        assert float(metrics[f'gale_check_answers_total{{load_balancer="{box.nodes}"}}']) >= 3
        assert float(metrics[f'gale_checks_failed_total{{load_balancer="{AWAY}"}}']) >= 1
        assert metrics[f'gale_checks_sent_total{{load_balancer="{AWAY}"}}'] == "0.0"
        assert metrics[f'gale_told_phase{{load_balancer="{box.nodes}",phase="routing"}}'] == "1.0"
        assert metrics[f'gale_serving{{load_balancer="{box.nodes}"}}'] == "1.0"
        passed = float(metrics['gale_probes_total{result="passed"}'])
        assert passed >= 1
        assert 0 < float(metrics['gale_probe_seconds_total{result="passed"}']) < passed

        await box.operator.commit_command(Drain(0, "web", True))
        await eventually(lambda: first.phase == Phase.DRAINING)
        assert (await web.get("/readyz"))[::2] == (503, f"{box.nodes}: this node is draining\n")


def test_the_private_address_is_the_one_that_reaches_the_load_balancers() -> None:
    assert local_address(("nowhere.invalid:7070", "127.0.0.9:7070")) == "127.0.0.1"
    with pytest.raises(HostError, match=r'web.address: "private": there is no route to nowhere.invalid:7070'):
        local_address(("nowhere.invalid:7070",))
