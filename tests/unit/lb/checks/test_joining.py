"""Tests that many nodes can join at once at little cost, and without harm to the nodes that are in use."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from gale.core.config.check import Check
from gale.core.health.checks.check_plan import CheckPlan, CheckPlanner
from gale.core.health.checks.data_paths import OwnSources
from gale.core.health.member_health import node_check_plan
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Ban, Report
from gale.core.steps import at_once
from gale.net.probe import Result
from tests.unit.check_rig import BOTH, FAILING, PASSING, WEB, A, B, Rig, named
from tests.unit.check_rig import rig_fixture as rig_fixture


def listing(count: int) -> str:
    return named(**{f"n{number}": f"10.2.{number // 250}.{1 + number % 250}" for number in range(count)})


def slowly(rig: Rig, cost_ms: int, dead: str = "") -> None:
    """Let each check take this much of the load balancer's CPU time."""

    def answer(address: str, _: Check) -> Result:
        rig.clock.now_ms += cost_ms
        return FAILING if address == dead else PASSING

    rig.answer = answer


@pytest.mark.thorough("its input is large")
def test_new_nodes_wait_for_the_checks_of_those_that_route(rig: Rig) -> None:
    """The first checks of all new nodes take more than twice `checks_timeout`."""
    rig.load(WEB + named(a=A, b=B))
    slowly(rig, 15)
    rig.asked.clear()
    rig.load(WEB + named(a=A, b=B) + listing(250), 10)
    assert rig.failures() == []
    assert min(rig.asked[A], rig.asked[B]) >= 4
    assert len(rig.serving()) > 50


@pytest.mark.thorough("thousands of checks")
def test_a_load_balancer_that_cannot_keep_up_removes_only_nodes_that_fail(rig: Rig) -> None:
    rig.load(WEB + named(a=A) + listing(250) + '[node_health]\ncheck = { tcp = 80 }\nchecks_timeout = "1s"')
    slowly(rig, 6, dead=A)
    rig.wait(8)
    assert rig.failures() == ["node a"]


@pytest.mark.thorough("its input is large")
def test_each_node_is_planned_once_and_nodes_join_together(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    planned = Counter[str]()
    monkeypatch.setattr(
        "gale.core.health.checks.check_plan.node_check_plan", lambda *a: planned.update([a[2]]) or node_check_plan(*a)
    )
    rig.load(WEB + 'node_health.checks_timeout = "60s"\n' + listing(300))
    planned.clear()
    entries, rig.takes_s = len(rig.consensus.log), 0.001
    slowly(rig, 1)
    rig.load(WEB + 'node_health.checks_timeout = "60s"\n' + listing(600), 4)
    assert len(rig.serving()) == 600
    assert max(planned.values()) <= 2  # for the edited file, and for the log's copy of it
    assert sum(isinstance(entry.command, Report) for entry in rig.consensus.log[entries:]) < 16


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
def test_planning_only_the_changes_gives_the_whole_plan(rig: Rig, seed: int) -> None:
    rng, own = random.Random(seed), OwnSources("10.0.0.1", "fd00::1")
    members = f'service = [{{ name = "web", port = 80, nodes = ["{A}:81", "agent:82", "10.1.0.3"] }}]\n'
    files = WEB + BOTH, WEB + named(a=B), members, members + '[[node]]\nname = "agent"\ncheck = { tcp = 22 }'
    planner, plan = CheckPlanner(), CheckPlan()
    rig.load(files[0])
    for _ in range(40):
        address, rig.flows_ended = rng.choice((A, B, "10.1.0.3")), rng.random() < 0.3
        if (draw := rng.random()) < 0.2:
            rig.load(rng.choice(files), 0.1)
        elif draw < 0.3:
            rig.loop.run_until_complete(rig.consensus.propose(Ban(rig.clock.now_ms, address, 1_000)))
        else:
            rig.lb.heartbeats.check(NodeInfo(rng.choice(("agent", address)), address, rng.randint(1, 2)), True)
        rig.wait(rng.choice((0.1, 0.1, 2)))
        inputs = rig.lb.state, rig.lb.me.shared, own, dict(rig.lb.health.second_checks)
        before = {name: replace(node) for name, node in plan.nodes.items()}
        whole = {**before, **at_once(CheckPlanner().plan_changes(*inputs, plan, 1))}
        plan.update(at_once(planner.plan_changes(*inputs, plan, 1)))
        assert plan.nodes == {name: node for name, node in whole.items() if node}
        assert set(plan.subjects) == {target for node in plan.nodes.values() for _, target in node.targets()}
