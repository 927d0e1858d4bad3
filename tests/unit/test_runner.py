"""Answers about ten thousand nodes are made in slices of time, so that no other task waits for them."""

import pytest

from gale.core.shared_config import Service, SharedConfig
from gale.core.state import ClusterState, Node, NodeInfo, Phase, Reference
from gale.rpc.management.dataplane import counters_message
from gale.rpc.management.status import cluster_status, local_status
from gale.runner import TOGETHER, Slices, in_slices
from gale.types import ConsensusStatus, Counters, LocalStatus, Traffic
from tests.loop_turns import end_slices_at_once, turns

NODES = 10_000
ME = "10.0.0.1:9090"
SHARED = SharedConfig(services=(Service("default", 8080, 80),))


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    end_slices_at_once(monkeypatch)


def crowd() -> ClusterState:
    infos = [NodeInfo(f"node-{number}", f"10.1.{number >> 8}.{number & 255}") for number in range(1, NODES + 1)]
    nodes = {info.id: Node(info, number, Phase.ROUTING) for number, info in enumerate(infos, 1)}
    return ClusterState(reference=Reference(SHARED, enforced=False), nodes=nodes)


async def test_a_status() -> None:
    consensus = ConsensusStatus(ME, 1, True, 7, frozenset({ME}))
    own = local_status(LocalStatus(ME, "0.1.0", SHARED.hash, 7, consensus, {}, {}))
    status, taken = await turns(cluster_status(crowd(), own, {}))
    assert [node.id for node in status.nodes] == sorted(f"node-{number}" for number in range(1, NODES + 1))
    assert taken >= NODES // TOGETHER - 1


async def test_counters() -> None:
    counted = Counters(nodes={number: Traffic(number) for number in range(1, NODES + 1)})
    message, taken = await turns(counters_message(ME, 1, counted, crowd()))
    assert {name: traffic.in_packets for name, traffic in message.nodes.items()} == {
        f"node-{number}": number for number in range(1, NODES + 1)
    }
    assert taken >= NODES // TOGETHER - 1


async def test_a_slice_that_has_not_ended_is_worked_through(monkeypatch: pytest.MonkeyPatch) -> None:
    """A look at the clock is cheap; a turn of the loop is not."""
    monkeypatch.setattr("gale.runner.SLICE_S", 3_600.0)

    async def work() -> int:
        slices = Slices()
        for _ in range(100):
            await slices.rest()
        return sum([number async for number in in_slices(range(10 * TOGETHER))])

    total, taken = await turns(work())
    assert total == sum(range(10 * TOGETHER))
    assert taken <= 1
