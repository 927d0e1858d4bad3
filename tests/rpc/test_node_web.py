"""Tests the metrics and health endpoints of gale-node, while it has a real session with a load balancer."""

import asyncio

import pytest

from gale.config import NodeConfig
from gale.core.config.check import Check
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import Drain
from gale.errors import HostError
from gale.net.prober import Prober
from gale.node.agent import local_address, snapshot
from gale.node.prepare.preparer import PreparationLoop, Preparer
from gale.node.prepare.undo_log import UndoFile
from gale.node.session import LoadBalancerSession
from gale.rpc.client import Server
from gale.web.node_metrics import NodeSite
from tests.rpc.box import load_balancer
from tests.rpc.web import served
from tests.support.timeouts import WAIT_S, eventually

AWAY = "127.0.0.1:1"
"""Nothing listens on this address."""


async def test_a_node_reports_its_probes_and_its_checks_to_load_balancers() -> None:
    site = NodeSite(lambda: snapshot(sessions, prober, preparation, node.refusals, None))
    async with load_balancer() as box, served(site.answer) as node:
        stop = asyncio.Event()
        prober = Prober(Check(tcp=int(box.nodes.rpartition(":")[2])), 0.1, 1)
        preparation = PreparationLoop(Preparer(UndoFile(), 2, "2001:db8::11"))
        config = NodeConfig("web", (box.nodes, AWAY))
        sessions = [
            LoadBalancerSession(config, Server(address), prober, preparation, asyncio.Event(), stop)
            for address in config.load_balancers
        ]
        assert (await node.get("/readyz"))[::2] == (503, "no load balancer answers\n")
        tasks = [asyncio.create_task(work) for work in (prober.run(), *(session.run() for session in sessions))]
        try:
            await eventually(lambda: box.phase() is Phase.ROUTING and sessions[0].phase == Phase.ROUTING)
            assert (await node.get("/readyz"))[::2] == (200, "1 of 2 load balancers send traffic to this node\n")
            assert (await node.get("/healthz"))[::2] == (200, "ok\n")
            assert (await node.get("/metrics", "POST"))[0] == 405
            metrics = dict(
                line.rsplit(" ", 1) for line in (await node.get("/metrics"))[2].splitlines() if line[:5] == "gale_"
            )
            assert float(metrics[f'gale_check_answers_total{{load_balancer="{box.nodes}"}}']) >= 3
            assert float(metrics[f'gale_checks_failed_total{{load_balancer="{AWAY}"}}']) >= 1
            assert metrics[f'gale_checks_sent_total{{load_balancer="{AWAY}"}}'] == "0.0"
            assert metrics[f'gale_told_phase{{load_balancer="{box.nodes}",phase="routing"}}'] == "1.0"
            assert metrics[f'gale_serving{{load_balancer="{box.nodes}"}}'] == "1.0"
            passed = float(metrics['gale_probes_total{result="passed"}'])
            assert passed >= 1
            assert 0 < float(metrics['gale_probe_seconds_total{result="passed"}']) < passed
            await box.operator.commit_command(Drain(0, "web", True))
            await eventually(lambda: sessions[0].phase == Phase.DRAINING)
            assert (await node.get("/readyz"))[::2] == (503, f"{box.nodes}: this node is draining\n")
        finally:
            stop.set()
            tasks[0].cancel()
            await asyncio.wait(tasks, timeout=WAIT_S)


def test_the_private_address_is_the_one_that_reaches_the_load_balancers() -> None:
    assert local_address(("nowhere.invalid:7070", "127.0.0.9:7070")) == "127.0.0.1"
    with pytest.raises(HostError, match=r'web.address: "private": there is no route to nowhere.invalid:7070'):
        local_address(("nowhere.invalid:7070",))
