"""Tests that load balancers rest while nothing happens, and still react in time. The time is virtual."""

from collections.abc import Iterator
from dataclasses import replace
from unittest import mock

import pytest

from gale.core.conditions import Condition
from gale.core.config.shared_config import HealthPolicy
from gale.core.floating.lease import EXPIRY_WAIT_MS
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.raft.voting import ELECTION_MAX_S
from tests.sim.cluster import Cluster, Setting
from tests.sim.machine import Machine
from tests.sim.network import Host
from tests.support.control_loop import ControlLoop

pytestmark = pytest.mark.thorough("simulated clusters")

TIMEOUT_S, BAN_S = 3.0, 4.0
POLICY = HealthPolicy(2, round(1_000 * TIMEOUT_S), black_list_after_fails=1, black_list_expiry_ms=round(1_000 * BAN_S))
TURN_S = 0.01  # The tests look at the cluster this often.
EACH_HOLDS_AN_ADDRESS = pytest.mark.parametrize(("size", "floating"), [(3, 3)])


class Scene:
    """A Scene is a cluster without faults or operators, in which only nodes send their heartbeats."""

    def __init__(self, cluster: Cluster) -> None:
        self.world, self.network, self._holders = cluster.world, cluster.network, cluster.holders
        self.machines = list(cluster.machines.values())
        self.serving = {name: NodeInfo(name, f"10.1.0.{n}") for n, name in enumerate(("web", "db"), 1)}
        self.heartbeat_s = -TIMEOUT_S
        for machine in self.machines:
            machine.shared = replace(machine.shared, health=POLICY, services=machine.shared.services[:1])
            machine.boot()

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TURN_S)):
            if self.world.now_s - self.heartbeat_s >= TIMEOUT_S / 3:
                self.heartbeat_s = self.world.now_s
                for machine in self.machines:
                    for info in self.serving.values():
                        machine.receive_heartbeat(info, serving=True)
            self.world.run_until(self.world.now_s + TURN_S)

    def run_until_all_rest(self) -> None:
        for _ in range(1_500):
            self.run(TURN_S)
            loops = [loop for machine in self.machines for loop in (controller(machine).scheduler, machine.consensus)]
            if all(loop._pacer.is_resting for loop in loops):
                return
        pytest.fail("a load balancer does not come to rest")

    def holders(self) -> list[str]:
        return self._holders.holders(self.world.now_s)

    def seconds_until_served_without(self, machine: Machine) -> float:
        began_s = self.world.now_s
        while not {"", machine.address}.isdisjoint(self.holders()):
            self.run(TURN_S)
            assert self.world.now_s - began_s < 5
        return self.world.now_s - began_s

    def with_role(self, leads: bool) -> Machine:
        return next(machine for machine in self.machines if (machine.status().leader == machine.address) == leads)

    def phase(self, name: str) -> Phase:
        return self.machines[0].consensus.state.nodes[name].phase

    def addresses_in_maps(self) -> set[str]:
        views = (controller(machine).dataplane.view for machine in self.machines)
        return {node.address for view in views for node in view.nodes.values()}


def controller(machine: Machine) -> ControlLoop:
    assert machine.process
    assert machine.process.controller
    return machine.process.controller


@pytest.fixture
def floating() -> int:
    return 0


@pytest.fixture
def scene(size: int, floating: int) -> Iterator[Scene]:
    cluster = Cluster(1, Setting({"flap": 1}, size=size, floating=floating))
    with cluster.running():
        made = Scene(cluster)
        made.run_until_all_rest()
        assert made.phase("web") is Phase.ROUTING
        yield made


@pytest.mark.parametrize("size", [1])
def test_a_single_load_balancer_is_idle_for_most_of_each_second(scene: Scene) -> None:
    scene.run(3)
    turns = scene.world.turns
    scene.run(10)
    assert scene.world.turns - turns < 200, "one step or tick takes a few turns, and the full pace takes 3,000"


@pytest.mark.parametrize("size", [1, 3])
def test_a_rest_delays_neither_the_removal_of_a_silent_node_nor_the_end_of_its_ban(scene: Scene) -> None:
    web = scene.serving.pop("web")
    scene.run(scene.heartbeat_s + TIMEOUT_S - 0.05 - scene.world.now_s)
    assert web.address in scene.addresses_in_maps()
    scene.run(0.15)
    assert web.address not in scene.addresses_in_maps()
    scene.run(BAN_S - 0.2)
    assert scene.phase("web") is Phase.BANNED
    scene.run(0.25)
    assert scene.phase("web") is not Phase.BANNED


@pytest.mark.parametrize("size", [1])
def test_a_heartbeat_with_news_ends_the_rest(scene: Scene) -> None:
    web = scene.serving.pop("web")
    scene.machines[0].receive_heartbeat(web, serving=False)
    scene.run(0.04)
    assert web.address not in scene.addresses_in_maps()


@pytest.mark.parametrize("size", [1])
@pytest.mark.parametrize("suspended_s", [2.1, 2.6, 3.2])
def test_a_suspension_during_a_rest_fails_no_node(scene: Scene, suspended_s: float) -> None:
    scene.run(scene.heartbeat_s + TIMEOUT_S / 3 - 0.05 - scene.world.now_s)
    process = scene.machines[0].process
    assert process
    process.loop.pause(scene.world.now_s + suspended_s)
    scene.world.run_until(scene.world.now_s + suspended_s + 0.1)  # The heartbeats are read after the first step.
    scene.run(1)
    assert scene.phase("web") is Phase.ROUTING


@pytest.mark.parametrize("size", [3])
def test_a_resting_leader_records_the_loss_of_a_follower_at_once(scene: Scene) -> None:
    leader, follower = scene.with_role(True), scene.with_role(False)
    scene.run(1.2 - scene.world.now_s % 1)  # The loss then shows long before the step of the next whole second.
    follower.kill()
    scene.run(1.15)  # It counts as connected for a second after its last reply.
    assert not leader.consensus.state.load_balancers[follower.address].alive


@pytest.mark.parametrize(("size", "floating", "turns_max"), [(1, 1, 100), (3, 3, 500)])
def test_floating_addresses_stay_served_during_a_rest(scene: Scene, turns_max: int) -> None:
    holders, turns = scene.holders(), scene.world.turns
    assert all(holders)
    for _ in range(300):
        scene.run(TURN_S)
        assert scene.holders() == holders
    assert (scene.world.turns - turns) / 3 < turns_max, "at the full pace, three take over 2,000 turns a second"


@EACH_HOLDS_AN_ADDRESS
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_a_rest_does_not_delay_a_failover(scene: Scene, leads: bool) -> None:
    dying = scene.with_role(leads)
    assert dying.address in scene.holders()
    term = dying.status().term
    dying.cut_power()
    took_s = scene.seconds_until_served_without(dying)
    elections = max(machine.status().term for machine in scene.machines if machine is not dying) - term
    assert elections <= 2 * leads  # The two survivors may split the first vote.
    assert took_s < elections * ELECTION_MAX_S + EXPIRY_WAIT_MS / 1_000 + 0.15


@EACH_HOLDS_AN_ADDRESS
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_a_rest_does_not_delay_the_move_from_an_ineligible_holder(scene: Scene, leads: bool) -> None:
    faulty = scene.with_role(leads)
    assert faulty.address in scene.holders()
    controller(faulty).conditions.report(Condition("injected", "eth0 is down", blocks_addresses=True))
    controller(faulty).scheduler.hurry()
    assert scene.seconds_until_served_without(faulty) < 0.15


@pytest.mark.parametrize(("size", "floating"), [(3, 1)])
def test_a_resting_follower_does_not_look_for_a_leader_whose_heartbeats_arrive(scene: Scene) -> None:
    replica = scene.with_role(False).consensus._replica
    with mock.patch.object(replica, "tick", wraps=replica.tick) as tick:
        scene.run(3)
    assert 3 <= tick.call_count <= 12, "only whole seconds and the leader's empty appends cause ticks"


@EACH_HOLDS_AN_ADDRESS
def test_leases_continue_over_tcp_when_udp_is_blocked_during_a_rest(scene: Scene) -> None:
    holders, term = scene.holders(), scene.machines[0].status().term
    with mock.patch.object(Host, "send"):
        for _ in range(200):
            scene.run(TURN_S)
            assert scene.holders() == holders
    assert scene.machines[0].status().term == term


@pytest.mark.parametrize(("size", "floating"), [(3, 1)])
def test_one_late_reply_keeps_the_leader_awake_only_briefly(scene: Scene) -> None:
    leader, process = scene.with_role(True), scene.with_role(False).process
    assert process
    process.loop.pause(scene.world.now_s + 0.16)
    scene.run(0.155)
    assert not leader.consensus._pacer.is_resting
    scene.run(0.2)
    assert leader.consensus._pacer.is_resting
    assert controller(leader).scheduler._pacer.is_resting


@pytest.mark.parametrize(("size", "floating"), [(3, 1)])
def test_a_leader_rests_while_a_follower_is_off_and_notices_the_next_events(scene: Scene) -> None:
    leader = scene.with_role(True)
    first, second = (machine for machine in scene.machines if machine is not leader)
    first.cut_power()
    scene.machines.remove(first)
    scene.run(2)
    scene.run_until_all_rest()
    assert not leader.consensus.state.load_balancers[first.address].alive
    first.boot()
    scene.machines.append(first)
    scene.run(3)
    assert first.consensus.ready
    assert leader.consensus.state.load_balancers[first.address].alive
    first.cut_power()
    scene.machines.remove(first)
    scene.run(2)
    scene.run_until_all_rest()
    second.cut_power()
    scene.machines.remove(second)
    scene.run(ELECTION_MAX_S + 0.05)
    assert not leader.status().quorum
