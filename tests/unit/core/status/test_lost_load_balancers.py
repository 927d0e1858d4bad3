"""Tests what the status says about a load balancer that is off."""

from gale.cli.tables import node_table
from gale.core.apply import recover_in_steps
from gale.core.state.commands import SetAlive
from gale.core.status.events import lost_at_ms
from gale.core.steps import at_once
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from tests.support.terminal import on_terminal
from tests.unit.core.sample_clusters import ANNA, NOW_MS, after, announce, installed

A, B = "10.0.0.2:9090", "10.0.0.3:9090"


def test_the_time_of_a_recovery_is_not_taken_for_the_time_of_the_loss() -> None:
    pair = after(installed(), announce(A), announce(B))
    assert lost_at_ms(after(pair, SetAlive(NOW_MS, B, False)).transitions, B) == NOW_MS
    alone = at_once(recover_in_steps(pair, A, (), ANNA, NOW_MS + 86_400_000, 100, (1, 99)))
    assert not alone.load_balancers[B].alive
    assert lost_at_ms(alone.transitions, B) is None


def test_a_node_is_not_shown_as_failing_at_a_load_balancer_that_is_off() -> None:
    pair = [pb.LoadBalancerStatus(address=A, role="leader"), pb.LoadBalancerStatus(address=B, role="unreachable")]
    node = pb.NodeStatus(id="web", phase="routing", checks={A: 3, B: 3})
    assert "1 of 1" in on_terminal([node_table(to_dict(pb.ClusterStatus(load_balancers=pair, nodes=[node])))])
