"""Tests the control loop with in-memory adapters: from a check to the maps, and what happens when parts fail."""

import asyncio
from array import array
from collections import Counter
from dataclasses import replace
from importlib import import_module
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

import gale
from gale.core.balancing.round_robin import round_of, with_weights
from gale.core.config.shared_config import Service
from gale.core.forwarding.plan import SetSlots
from gale.core.forwarding.view import View
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.state.commands import Announce, Drain, Goodbye, Passed, Report
from gale.core.state.outcome import Applied, Rejected
from gale.errors import ConsensusError, DataplaneError
from gale.lb.loop.feature import Feature
from gale.lb.loop.reconciler import WRITES_MAX
from gale.lb.status.unhandled_errors import QUIET_MS, UnhandledErrors
from gale.types import Counters, Flow, Traffic
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock
from tests.unit.lb.box import DB, ME, SHARED, WEB, Box


async def test_checks_become_map_entries_and_programs_are_attached() -> None:
    box = await Box().routing(WEB)
    assert box.level()
    assert box.dataplane.view.owners("default") == {1}
    assert box.dataplane.attachments
    assert box.controller.local_status().generation == box.consensus.state.generation


async def test_round_robin_gets_the_weights_of_the_members_that_take_flows() -> None:
    service = replace(SHARED.services[0], balance="round_robin")
    heavy, spare = replace(DB, weight=3 * WEB.weight), NodeInfo("spare", "10.1.0.3", backup=True)
    box = await Box().routing(WEB, heavy, spare)

    def turns() -> Counter[str]:
        view = with_weights(box.consensus.state, replace(box.dataplane.view, services=(service,)), View())
        numbers = array("H", round_of(view.slots["default"], view.weights["default"]))
        return Counter(view.nodes[number].address for number in numbers)

    assert turns() == {WEB.address: 1, DB.address: 3}
    tables = {name: replace(table, balanced_for=None) for name, table in box.consensus.state.tables.items()}
    box.consensus.state = replace(box.consensus.state, tables=tables)  # This is how a snapshot restores them.
    assert turns() == {WEB.address: 1, DB.address: 3}
    await box.steps(70, (WEB, spare))
    assert turns() == {WEB.address: 1}
    await box.steps(70, (spare,))
    assert turns() == {spare.address: 1}


async def test_a_load_balancer_logs_whom_it_waits_for() -> None:
    box, others = Box(), ("10.0.0.2:9090", "10.0.0.3:9090")
    box.controller.local.me = replace(box.controller.me, members=(ME, *others))
    box.consensus.quorum = box.consensus.ready = False
    with capture_logs() as lines:
        await box.steps()
        box.consensus.connected = frozenset({ME, others[0]})
        await box.steps()
    awaited = [line["event"].partition("no contact with ")[2] for line in lines if "waits for" in line["event"]]
    assert awaited == [f"{others[0]}, {others[1]} yet", f"{others[1]} yet"]


async def test_a_stable_cluster_appends_nothing_and_only_a_silent_node_leaves_the_maps() -> None:
    box = await Box().routing(WEB, DB)
    commands = len(box.consensus.log)
    await box.steps(40, (WEB, DB))
    assert len(box.consensus.log) == commands
    await box.steps(70, (DB,))
    assert box.phase() is Phase.BANNED
    assert box.addresses() == {DB.address}
    await box.steps(220, (WEB, DB))
    assert box.phase() is Phase.ROUTING


async def test_a_write_that_the_kernel_refuses_is_retried_and_leaves_the_maps_safe() -> None:
    box = await Box().routing(WEB)
    refusals = [True] * 3
    box.dataplane.refuse = lambda write: isinstance(write, SetSlots) and bool(refusals) and refusals.pop()
    await box.steps(12, (WEB, DB))
    assert not refusals
    assert box.level()
    assert len(box.dataplane.view.owners("default")) == 2


async def test_without_a_quorum_nothing_is_proposed_and_dead_nodes_leave_the_local_maps() -> None:
    box = await Box().routing(WEB, DB)
    box.consensus.quorum = False
    before, commands = box.dataplane.view, len(box.consensus.log)
    await box.steps(70, (DB,))
    assert box.addresses() == {DB.address}
    assert (box.phase(), len(box.consensus.log)) == (Phase.ROUTING, commands)
    assert box.controller.local_status().degraded == ("web",)
    await box.steps(220, (WEB, DB))  # Its failure has got it banned for ten seconds.
    assert (box.dataplane.view, box.controller.local_status().degraded) == (before, ())
    await box.steps(70, (DB,))
    box.consensus.quorum = True
    await box.steps(4, (DB,))
    assert (box.phase(), box.controller.local_status().degraded, box.level()) == (Phase.BANNED, (), True)


async def test_after_a_local_link_failure_nodes_get_the_full_timeout_to_report_again() -> None:
    box = await Box().routing(WEB, DB)
    box.consensus.quorum = False
    await box.steps(100)
    box.consensus.quorum = True
    await box.steps(10)
    await box.steps(40, (DB,))
    assert box.phase() is Phase.ROUTING
    await box.steps(15, (DB,))
    assert box.phase() is Phase.BANNED


async def test_an_election_removes_no_node() -> None:
    box = await Box().routing(WEB, DB)
    await box.steps(50, (DB,))
    box.consensus.quorum = False
    await box.steps(19, (DB,))
    assert box.controller.local_status().degraded == ()


async def test_without_a_quorum_operators_change_nothing() -> None:
    box = await Box().routing(WEB, DB)
    box.consensus.quorum = False
    for call in (box.operator.commit_command(Drain(0, "db", True)), box.operator.barrier()):
        with pytest.raises(ConsensusError):
            await call


async def test_many_writes_are_spread_over_steps_and_each_leaves_the_maps_consistent() -> None:
    box = Box()
    infos = [NodeInfo(f"n{i}", f"10.{i // 65536}.{i // 256 % 256}.{i % 256}") for i in range(2 * WRITES_MAX + 5)]
    await box.consensus.propose(Announce(0, ME, "10.0.0.1:5555", gale.__version__, SHARED, False, True))
    await box.consensus.propose(Report(0, ME, tuple(Passed(info, 3) for info in infos)))
    written = []
    while not box.level():
        box.controller.step()
        written.append(len(box.dataplane.writes))
        assert not box.dataplane.attachments or box.level()
    assert written == [WRITES_MAX, 2 * WRITES_MAX, 2 * WRITES_MAX + 7]
    assert box.dataplane.attachments


async def test_the_maps_are_not_touched_until_the_replica_has_caught_up() -> None:
    box = Box()
    box.consensus.ready = False
    await box.steps(10, (WEB,))
    assert not box.dataplane.attachments
    assert not box.dataplane.writes
    assert not box.consensus.log


async def test_an_impostor_is_refused_and_neither_keeps_a_dead_node_nor_removes_a_live_one() -> None:
    spare = NodeInfo("spare", "10.1.0.99")  # A service's last member is not banned.
    box = await Box().routing(WEB, spare)
    commands, twin = len(box.consensus.log), NodeInfo("web", "10.1.0.9")
    await box.steps(4, (twin,))
    assert "name is taken" in box.gate.check(twin, serving=True).refusal
    box.gate.check(twin, serving=False)
    assert (await box.gate.goodbye(twin)).phase == "unknown"
    await box.steps(4, (WEB,))
    assert (box.phase(), len(box.consensus.log)) == (Phase.ROUTING, commands)
    await box.steps(70, (twin, spare))
    assert box.phase() is Phase.BANNED
    assert box.gate.check(WEB, serving=True).phase == "banned"


async def test_a_service_that_only_the_leader_has_does_not_keep_the_others_from_the_maps() -> None:
    box = await Box().routing(WEB)
    box.consensus.leader = "10.0.0.2:9090"
    more = replace(SHARED, services=(*SHARED.services, Service("mail", 25, 25)))
    await box.consensus.propose(Announce(0, "10.0.0.2:9090", "10.0.0.2:5555", gale.__version__, more, False, True))
    await box.steps(20, (WEB, DB))
    assert "mail" in box.consensus.state.tables
    assert len(box.dataplane.view.owners("default")) == 2


async def test_flows_of_a_removed_node_end_after_the_map_writes_but_those_of_a_draining_node_stay() -> None:
    box = await Box().routing(WEB, DB)
    number = box.consensus.state.nodes["web"].number
    assert isinstance(await box.operator.commit_command(Drain(0, "web", True)), Applied)
    assert await box.operator.commit_command(Drain(0, "wbe", True)) == Rejected("no node is called wbe")
    await box.steps(4, (WEB, DB))
    assert (box.phase(), box.dataplane.flows.departures) == (Phase.DRAINING, [])
    assert number in box.dataplane.view.nodes.keys() - box.dataplane.view.owners("default")
    loop = asyncio.create_task(box.controller.run())
    assert (await box.gate.goodbye(WEB)).phase == "left", "it returns when the goodbye is committed"
    loop.cancel()
    await box.steps(2, (DB,))
    assert (box.phase(), box.dataplane.flows.departures) == (Phase.LEFT, [(number, "node_removed")])
    assert number not in box.dataplane.view.nodes
    await box.steps(20, (DB,))
    assert len(box.dataplane.flows.departures) == 1


async def test_a_number_that_goes_to_another_address_at_once_loses_its_flows_too() -> None:
    box = await Box().routing(WEB)
    moved = replace(WEB, address="10.1.0.9")
    await box.consensus.propose(Report(0, ME, (Goodbye("web"), Passed(moved, 3))))
    await box.steps(1, (moved,))
    assert box.addresses() == {"10.1.0.9"}
    assert box.dataplane.flows.departures == [(1, "node_changed")]
    await box.consensus.propose(Report(0, ME, (Passed(replace(moved, address6="fd00::9"), 3),)))
    await box.steps(1, (moved,))
    assert box.dataplane.view.nodes == {1: ("10.1.0.9", "fd00::9", 0)}
    assert len(box.dataplane.flows.departures) == 1


async def test_flows_that_cannot_be_ended_are_a_problem_until_they_can() -> None:
    box = await Box().routing(WEB, DB)
    box.dataplane.flows.problem = "no socket"
    await box.steps(70, (DB,))
    assert box.controller.local_status().problems == {"flows": "no socket"}
    box.dataplane.flows.problem = ""
    await box.steps(1, (DB,))
    assert box.controller.local_status().problems == {}
    assert box.dataplane.flows.departures == [(1, "node_banned")]


@pytest.mark.thorough("minutes of simulated time")
async def test_the_kernel_is_verified_at_the_start_and_every_minute_with_a_warning_for_each_difference(
    capsys: pytest.CaptureFixture[str],
) -> None:
    box = Box()
    box.dataplane.differences = first = ("node 1: gone", "slots of default: 3 differ")
    await box.steps(2, (WEB,))
    assert not box.dataplane.differences
    box.dataplane.differences = ("node 1: gone",)
    await box.steps(60_000 // 50 - 4, (WEB,))
    assert box.dataplane.differences
    await box.steps(5, (WEB,))
    assert not box.dataplane.differences
    repair_lines = [line for line in capsys.readouterr().out.splitlines() if "data plane repaired" in line]
    assert [line.partition("difference=")[2].strip("'") for line in repair_lines] == [*first, "node 1: gone"]


@pytest.mark.thorough("minutes of simulated time")
@pytest.mark.parametrize("failure", [DataplaneError("map nodes: not there"), OSError(24, "Too many open files")])
async def test_a_failed_verification_is_logged_once_and_blocks_nothing_else(
    capsys: pytest.CaptureFixture[str], failure: Exception
) -> None:
    box = Box()
    box.dataplane.verify = Mock(side_effect=failure)
    await box.routing(WEB)
    assert box.level()
    await box.steps(1_300, (WEB,))
    del box.dataplane.verify
    await box.steps(1_300, (WEB,))
    problem_lines = [line for line in capsys.readouterr().out.splitlines() if "part=verification" in line]
    assert len(problem_lines) == 2
    assert str(failure) in problem_lines[0]
    assert "problem solved" in problem_lines[1]


async def test_the_reason_for_not_serving_is_kept_until_the_node_serves_again() -> None:
    box = await Box().routing(WEB, DB)
    box.gate.check(WEB, serving=False, reason="port 80: refused")
    box.gate.check(NodeInfo("stranger", "10.1.0.9"), serving=False, reason="never seen")
    box.gate.check(replace(DB, address="10.1.0.9"), serving=False, reason="an impostor's")
    assert box.controller.local_status().not_serving == {"web": "port 80: refused"}
    await box.steps(2, (DB,))
    assert box.phase() is Phase.BANNED
    box.gate.check(WEB, serving=True)
    assert box.controller.local_status().not_serving == {}


async def test_without_a_quorum_the_cause_of_a_removal_includes_the_nodes_own_reason(
    capsys: pytest.CaptureFixture[str],
) -> None:
    box = await Box().routing(WEB, DB)
    box.consensus.quorum = False
    await box.steps(25, (WEB, DB))
    box.gate.check(WEB, serving=False, reason="port 80: refused")
    await box.steps(2, (DB,))
    assert box.controller.local_status().degraded == ("web",)
    assert "that it is not serving: port 80: refused" in capsys.readouterr().out


async def test_while_the_previous_programs_forward_the_new_ones_wait_for_nodes_to_prepare() -> None:
    box = await Box().routing(WEB)
    again = Box()
    again.consensus = box.consensus
    again.dataplane.awaited = {WEB.address}
    again.controller = ControlLoop(box.controller.me, again.consensus, again.dataplane, again.clock)
    await again.steps(10)
    assert again.level()
    assert not again.dataplane.attachments
    assert again.operator.flows_left("nobody") is None, "its kernel forwards by what an earlier start knew"
    await again.steps(2, (WEB,))
    assert again.dataplane.attachments
    assert again.operator.flows_left("nobody") == 0


async def test_the_new_programs_do_not_wait_forever_for_nodes_to_prepare() -> None:
    box = await Box().routing(WEB)
    box.dataplane.awaited = {DB.address}
    box.controller = ControlLoop(box.controller.me, box.consensus, box.dataplane, box.clock)
    box.dataplane.attachments = {}
    await box.steps(SHARED.health.checks_timeout_ms // 50, (WEB,))
    assert not box.dataplane.attachments
    await box.steps(2, (WEB,))
    assert box.dataplane.attachments


async def test_programs_for_other_services_are_awaited_and_a_refusal_is_shown() -> None:
    box = Box()
    box.dataplane.loading = True
    await box.steps(100)
    assert box.dataplane.view.services == SHARED.services
    assert not box.dataplane.attachments
    box.dataplane.loading, box.dataplane.refusal = False, "no IPv6 here"
    await box.routing(WEB)
    assert box.dataplane.attachments
    assert box.controller.local_status().problems == {"services": "no IPv6 here"}


async def test_flows_of_a_failed_member_end_and_its_traffic_counts_for_its_node() -> None:
    box = await Box().routing(WEB)
    flow = Flow("192.0.2.1", 1, "tcp", "default", "192.0.2.80", 80, 7, 1, "established", 0)
    others = [replace(flow, service="mail"), replace(flow, node=1)]
    box.dataplane.flows.all = [flow, *others]
    box.dataplane.counted = Counters(nodes={1: Traffic(flows=1), 7: Traffic(flows=2)})
    state = box.consensus.state
    nodes = {"web": replace(state.nodes["web"], ports={81: 7})}
    box.consensus.state = replace(
        state, generation=state.generation + 1, nodes=nodes, failed={"default": frozenset({7})}
    )
    await box.steps(1)
    assert box.dataplane.flows.all == others
    assert (await box.operator.counters()).nodes == {1: Traffic(flows=3)}


async def test_a_fault_of_periodic_work_is_solved_only_when_that_work_succeeds(capsys) -> None:
    class Polling(Feature):
        name = "polling"

    box, poll = Box(), Mock(side_effect=OSError("too many open files"), return_value=None)
    feature = Polling(box.clock)
    feature.add_job(poll, 7_000)
    feature.add_job(lambda: None, 100)  # The success of other work proves nothing.
    box.controller.features.append(feature)
    await box.steps(200)
    assert box.controller.local_status().problems["polling"] == "too many open files"
    assert capsys.readouterr().out.count("part=polling") == 1
    poll.side_effect = None
    await box.steps(7_000 // 50)
    assert "polling" not in box.controller.local_status().problems


async def test_next_hops_that_cannot_be_refreshed_are_one_problem_until_they_can(capsys) -> None:
    box = await Box().routing(WEB)
    box.dataplane.refresh_neighbours = Mock(side_effect=OSError("too many open files"))
    await box.steps(70, (WEB,))
    assert "too many open files" in box.controller.local_status().problems["dataplane"]
    assert capsys.readouterr().out.count("part=dataplane") == 1
    del box.dataplane.refresh_neighbours
    await box.steps(1)
    assert "dataplane" not in box.controller.local_status().problems


async def test_proposals_that_keep_raising_are_a_problem_until_that_has_stopped_for_a_while() -> None:
    box = Box()
    box.controller.features.append(UnhandledErrors(box.clock))
    box.consensus.propose = Mock(side_effect=KeyError("web"))
    await box.steps(4)
    problem = box.controller.local_status().problems["internal error"]
    assert problem == "background work keeps failing: unexpected error KeyError('web')"
    del box.consensus.propose
    await box.steps(40)
    assert "internal error" in box.controller.local_status().problems
    box.clock.now_ms += QUIET_MS
    await box.steps(1)
    assert "internal error" not in box.controller.local_status().problems


@pytest.mark.parametrize("errors", [[KeyError("web")], [ConnectionResetError()] * 3])
async def test_a_single_error_and_errors_of_connections_are_only_logged(errors, caplog) -> None:
    feature = UnhandledErrors(ManualClock())
    for error in errors:
        asyncio.get_running_loop().call_exception_handler({"message": "it failed", "exception": error})
    assert (list(feature.conditions()), len(caplog.records)) == ([], len(errors))


def test_every_feature_has_a_name_for_its_problem() -> None:
    for module in ("load_balancer", "cluster.joining", "network.wireguard"):
        import_module(f"gale.lb.{module}")
    features = [feature for feature in Feature.__subclasses__() if feature.__module__.startswith("gale.")]
    assert len(features) > 15
    assert [feature for feature in features if not getattr(feature, "name", "")] == []


@pytest.mark.parametrize(("takes_ms", "checks"), [(0, 12), (100, 6)], ids=["quick checks", "slow checks"])
async def test_changing_interfaces_are_checked_in_every_step_unless_that_is_slow(takes_ms: int, checks: int) -> None:
    box = await Box().routing(WEB)
    box.clock.now_ms += 200

    def check_attachment() -> tuple[str, ...]:
        box.clock.now_ms += takes_ms
        return ()

    box.dataplane.check_attachment = Mock(side_effect=check_attachment)
    for _ in range(12):
        box.controller.reconciler.note_interface_change()
        await box.steps(1)
    assert box.dataplane.check_attachment.call_count == checks
