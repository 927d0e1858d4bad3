"""Tests what a load balancer decides without a quorum, and what becomes of it after a restart and with the quorum."""

import asyncio
from pathlib import Path

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.state.commands import Announce, Ban, BanClients, Drain, Missed, Passed, Report, SetAlive
from gale.lb.loop.verdict_file import VerdictFile
from gale.types import Counters
from tests.support.control_loop import ControlLoop
from tests.unit.lb.box import Box

ME, OTHER, THIRD = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
TIMEOUT_MS, EVERY_MS = 3_000, 1_000
SHARED = SharedConfig(HealthPolicy(3, TIMEOUT_MS), (Service("default", 8080, 80),))
NODES = tuple(NodeInfo(name, f"10.1.0.{number}", reports_to=3) for number, name in enumerate("abcd", 1))
INFOS = {info.id: info for info in (*NODES, NodeInfo("e", "10.1.0.5", reports_to=3), NodeInfo("f", "10.1.0.6"))}


class Survivor(Box):
    """A Survivor is one load balancer of a cluster with the nodes a to d. The others' votes never change."""

    async def start(self, members=(ME, OTHER, THIRD), version=gale.__version__, directory=None) -> "Survivor":
        self.me = Announce(0, ME, "", gale.__version__, SHARED, False, False, members)
        self.file = directory and VerdictFile(directory)
        self.consensus.leader = OTHER
        for address in members:
            runs = gale.__version__ if address == ME else version
            await self.consensus.propose(Announce(0, address, "", runs, SHARED, False, address == OTHER, members))
        for address in members:
            await self.consensus.propose(Report(0, address, tuple(Passed(info, 3) for info in NODES)))
        self.restart()
        await self.elapse(2_000)
        return self

    def restart(self) -> None:
        self.controller = ControlLoop(self.me, self.consensus, self.dataplane, self.clock, True, self.file)
        self.controller.in_force.load()

    async def alone(self) -> "Survivor":
        self.consensus.quorum = False
        await self.elapse(2_000)
        return self

    async def elapse(self, ms: int, sending: str = "abcd", not_serving: str = "") -> set[str]:
        """Let time pass while some nodes send heartbeats, each at its own moment. Return all values of `in_use`."""
        seen = set()
        for _ in range(ms // 50):
            for position, (name, info) in enumerate(INFOS.items()):
                if name in sending and (self.clock.now_ms + 200 * position) % EVERY_MS < 50:
                    self.gate.check(info, name not in not_serving)
            self.dataplane.counted = Counters(verdicts=dict.fromkeys(("forwarded", "returned"), self.clock.now_ms))
            await self.steps(1)
            if saving := self.controller.in_force._saving._task:
                await asyncio.wait([saving])
            seen.add(self.in_use)
        return seen

    @property
    def in_use(self) -> str:
        view = self.dataplane.view
        addresses = {view.nodes[number].address for number in view.owners("default")}
        return "".join(name for name, info in INFOS.items() if info.address in addresses)


async def survivor(**options) -> Survivor:
    return await (await Survivor().start(**options)).alone()


async def test_a_silent_node_is_removed_within_the_timeout_but_a_broken_own_link_changes_no_verdict():
    lb = await survivor()
    committed = lb.consensus.state
    await lb.elapse(TIMEOUT_MS + 100, "bcd")
    assert (lb.in_use, lb.controller.local_status().degraded, lb.consensus.state) == ("bcd", ("a",), committed)
    assert lb.operator.state.transitions[-1].cause == f"checks missed at {ME}"
    assert await lb.elapse(20_000, "") | await lb.elapse(2_800, "b") == {"bcd"}, "nor does its repair"
    await lb.elapse(1_400, "b")
    assert lb.in_use == "b"


async def test_only_a_removed_nodes_slots_move_and_the_quorum_moves_none():
    lb = await survivor()
    a, b = (lb.consensus.state.nodes[name].number for name in "ab")
    tables = [lb.dataplane.view.slots["default"]]
    for sending in ("bcd", "cd", "acd", "abcd"):
        await lb.elapse(4_000, sending)
        assert lb.in_use == sending
        tables.append(lb.dataplane.view.slots["default"])
    full, without_a, without_ab, with_a, again = (memoryview(table).cast("H") for table in tables)
    assert all(old in (new, a) for old, new in zip(full, without_a, strict=True))
    assert all(old in (new, b) for old, new in zip(without_a, without_ab, strict=True))
    assert all(new in (old, a) for old, new in zip(without_ab, with_a, strict=True))
    assert all(new in (old, b) for old, new in zip(with_a, again, strict=True))
    assert tables[-1] != lb.consensus.state.view().slots["default"]
    lb.consensus.quorum = True
    await lb.elapse(500)
    assert (lb.dataplane.view.slots["default"], lb.level()) == (tables[-1], True)


async def test_an_agent_leaves_at_once_and_returns_after_three_heartbeats():
    lb = await survivor()
    await lb.elapse(1_050, not_serving="b")
    lb.controller.health.goodbye(lb.controller.state, INFOS["c"], lb.clock.now_ms)
    await lb.elapse(100, "ad")
    assert await lb.elapse(2_000) == {"ad"}
    await lb.elapse(1_100)
    assert lb.in_use == "abcd"


async def test_a_node_missed_earlier_is_removed_but_one_that_never_reported_here_is_not():
    lb = await Survivor().start()
    await lb.consensus.propose(Report(0, OTHER, (Passed(INFOS["f"], 3),)))
    await lb.elapse(4_000, "bcd")
    assert lb.in_use == "abcdf"
    lb.consensus.quorum = False
    await lb.elapse(9_000, "bcd")
    assert lb.in_use == "bcdf"


async def test_timed_bans_end_and_other_bans_and_drains_stay():
    lb = await Survivor().start()
    now_ms = lb.clock.wall_ms()
    for command in (Ban(now_ms, "a"), Ban(now_ms, "b", 3_000), Drain(now_ms, "c", True)):
        await lb.consensus.propose(command)
    await lb.consensus.propose(BanClients(now_ms, ("192.0.2.1",), True, 3_000))
    await lb.alone()
    assert (lb.in_use, len(lb.dataplane.view.bans)) == ("d", 1)
    await lb.elapse(5_000, "bad")
    assert INFOS["c"].address not in lb.addresses()
    assert await lb.elapse(4_000) == {"bd"}
    assert not len(lb.dataplane.view.bans)
    lb.consensus.quorum = True
    assert await lb.elapse(500) == {"bd"}
    assert [lb.phase(name).value for name in "abc"] == ["banned", "routing", "draining"]
    assert not len(lb.consensus.state.bans)


async def test_the_quorum_brings_back_no_outdated_verdict_and_changes_no_number():
    lb = await Survivor().start()
    for address in (ME, OTHER, THIRD):
        await lb.consensus.propose(Report(0, address, (Missed("b"),)))
    await lb.alone()
    await lb.elapse(4_000, "bcde")
    nodes, events = lb.dataplane.view.nodes, [event.identity for event in lb.operator.state.transitions]
    lb.consensus.quorum = True
    await lb.consensus.propose(Report(0, OTHER, (Passed(INFOS["f"], 1),)))  # It takes the number that e has here.
    assert await lb.elapse(5_000, "bcde") == {"bcde"}
    assert (lb.dataplane.view.nodes, lb.level(), lb.controller.in_force.private) == (nodes, True, None)
    assert [event.identity for event in lb.consensus.state.transitions if event.identity in events] == events
    assert len({node.number for node in lb.consensus.state.nodes.values()}) == 6


async def test_a_load_balancer_that_returns_leaves_time_for_a_survivors_report():
    lb = await Survivor().start()
    lb.restart()
    await lb.elapse(1_200, "abcde")
    assert "e" not in lb.consensus.state.nodes
    await lb.elapse(1_200, "abcde")
    assert "e" in lb.consensus.state.nodes


async def test_a_minority_discards_its_verdicts_if_the_majority_has_continued():
    lb = await survivor()
    await lb.elapse(4_000, "bcd")
    lb.consensus.quorum = True
    for alive in (False, True):
        await lb.consensus.propose(SetAlive(0, ME, alive))
    await lb.elapse(200, "bcd")
    assert (lb.in_use, lb.phase("a"), lb.level()) == ("abcd", Phase.ROUTING, True)


async def test_half_of_a_split_pair_takes_no_server_from_the_other_half_and_obeys_operators_meanwhile():
    lb = await survivor(members=(ME, OTHER))
    await lb.elapse(4_000, "bcd")
    lb.consensus.quorum, lb.consensus.connected = True, frozenset({ME, OTHER})
    await lb.consensus.propose(Ban(0, "d"))
    await lb.elapse(150, "bcd")
    assert lb.in_use == "bc"
    for _ in range(80):
        await lb.elapse(50)
        assert lb.phase("a") is Phase.ROUTING
    assert (lb.in_use, lb.controller.in_force.private) == ("abc", None)


async def test_an_older_partner_gets_only_ordinary_votes_and_time_to_agree():
    lb = await survivor(members=(ME, OTHER), version="0.7.0")
    await lb.elapse(4_000, "bcd")
    lb.consensus.quorum = True
    assert await lb.elapse(TIMEOUT_MS, "bcd") == {"bcd"}
    await lb.consensus.propose(Report(0, OTHER, (Missed("a"),)))
    assert await lb.elapse(200, "bcd") == {"bcd"}
    assert (lb.phase("a"), lb.controller.in_force.private) == (Phase.FAILED, None)
    assert "ReportVerdicts" not in {type(proposal.command).__name__ for proposal in lb.consensus.log}


async def test_verdicts_and_events_survive_a_restart_and_their_file_goes_with_the_quorum(tmp_path: Path):
    lb = await survivor(directory=tmp_path)
    await lb.elapse(4_000, "bcde")
    nodes, events = lb.dataplane.view.nodes, lb.operator.state.transitions
    lb.restart()
    assert await lb.elapse(4_000, "bcde") == {"bcde"}
    assert (lb.dataplane.view.nodes, lb.operator.state.transitions[:-1]) == (nodes, events)
    assert "has started without" in lb.operator.state.transitions[-1].cause
    content = (tmp_path / "verdicts").read_bytes()
    lb.consensus.quorum = True
    await lb.elapse(500, "bcde")
    assert not (tmp_path / "verdicts").exists()
    (tmp_path / "verdicts").write_bytes(content)  # A power cut can undo the deletion.
    assert lb.file.read(lb.consensus.state) is None


async def test_a_damaged_or_unwritable_file_stops_no_decision(tmp_path: Path, capsys):
    (tmp_path / "verdicts").mkdir()
    lb = await survivor(directory=tmp_path)
    await lb.elapse(4_000, "bcd")
    assert lb.in_use == "bcd"
    assert "stored verdicts are ignored" in capsys.readouterr().out
    assert any("would not survive a restart" in problem.text for problem in lb.controller.local_status().conditions)
    (tmp_path / "verdicts").rmdir()
    await lb.elapse(4_000, "bcd")
    assert "disk" not in lb.controller.local_status().problems, "a repaired disk is no longer named"
