"""Tests admin commands and linearizable reads over real gRPC, including their one-line errors."""

import asyncio
import re
from dataclasses import replace

import pytest

from gale.cli.command import Session
from gale.cli.subcommands import events
from gale.cli.subcommands.events import fetch, follow_events
from gale.core.state.cluster_state import Phase
from gale.errors import RemoteError
from gale.lb.cluster.replica_monitor import DISK_FAULT
from gale.node.drain import wait_until_drained
from gale.rpc.client import ask, fetch_cluster_status, operator_link, set_drain
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Flow
from tests.rpc.box import ADDRESS, GONE, Box, load_balancer, node, with_node
from tests.rpc.box import box_with_node as box_with_node
from tests.rpc.ctl import ctl, run_ctl
from tests.support.ctl import Finished
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("it waits for seconds")


async def test_drain_wait_returns_when_the_flows_have_ended(box: Box) -> None:
    web = box.consensus.state.nodes["web"].number
    flow = Flow("198.51.100.7", 40_000, "tcp", "default", "192.0.2.1", 8080, web, 40_000, "established", 0.1)
    box.dataplane.flows.all = [flow, replace(flow, state="ended"), replace(flow, node=web + 1)]

    async def wait(within: str) -> Finished:
        return await run_ctl(box, "node drain web --wait --within", within)

    late = await wait("2s")
    assert late.returncode == 1
    assert late.stdout.endswith(f"node web: some flows have not ended in time\n{ADDRESS}: 1 flows left\n")
    assert re.search(rf"(?m)^\[\d+ s\] draining web for up to 2 s: {ADDRESS}: 1 flows left\n", late.stderr)
    assert "draining web" not in late.stdout
    waiting = asyncio.create_task(wait("20s"))
    await asyncio.sleep(0.5)
    assert not waiting.done()
    box.dataplane.flows.all = []
    assert (await waiting).stdout.endswith("node web: drained, all flows have ended\n")


async def test_a_node_that_is_leaving_waits_for_its_flows() -> None:
    leaving, hurry = asyncio.Event(), asyncio.Event()
    async with load_balancer() as box, node(box.nodes, leaving=leaving) as session:
        await eventually(lambda: box.phase() is Phase.ROUTING)
        web = box.consensus.state.nodes["web"].number
        flow = Flow("198.51.100.7", 40_000, "tcp", "default", "192.0.2.1", 8080, web, 40_000, "established", 0.1)
        box.dataplane.flows.all = [flow]
        leaving.set()
        messages: list[str] = []
        waiting = asyncio.create_task(wait_until_drained([session], hurry, 20, messages.append))
        await eventually(lambda: session.flows == 1)
        assert box.phase() is Phase.DRAINING
        (status,) = (await fetch_cluster_status(box.api, 3))["nodes"]
        assert (status["phase"], status["drained"]) == ("draining", False)
        assert status["reason"] == "its gale-node is stopping"
        assert not waiting.done()
        await eventually(lambda: messages[-1:] == ["draining: 1 flows are left"])
        box.dataplane.flows.all = []
        await asyncio.wait_for(waiting, WAIT_S)
    assert box.phase() is Phase.LEFT


async def test_a_drain_that_the_kernel_does_not_have_yet_is_waited_for(box: Box) -> None:
    box.dataplane.refuse = lambda write: True
    await set_drain(box.api, "web", True, 3)
    (part,) = (await ask(box.api, "GetDraining", pb.GetDrainingRequest(node="web"), 3)).load_balancers
    assert (part.phase, part.HasField("flows")) == ("draining", False)
    box.dataplane.refuse = lambda write: False

    await eventually(lambda: not box.dataplane.view.owners("default"))
    await eventually(lambda: box.operator.flows_left("web") == 0)
    (part,) = (await ask(box.api, "GetDraining", pb.GetDrainingRequest(node="web"), 3)).load_balancers
    assert (part.HasField("flows"), part.flows) == (True, 0)


async def test_events_record_who_gave_a_command_and_why(box: Box) -> None:
    async with operator_link(replace(box.api, user="anna")) as link:
        anna = Session(link, 3)
        await anna.ask("SetWeight", pb.SetWeightRequest(node="web", weight=5, why="half\nbroken"))
        (event,) = await fetch(anna, 0, 1)
        assert (event["subject"], event["before"], event["after"]) == ("node web", "weight 2", "weight 5")
        assert (event["who"], event["cause"]) == ("anna at 127.0.0.1", "an operator sets its weight: half broken")
        assert event["index"] == len(box.consensus.log)
        assert not await fetch(anna, event["sequence"], 0)
        history = await fetch(anna, 0, 0)
    assert [entry["sequence"] for entry in history] == list(range(1, event["sequence"] + 1))
    assert {entry["who"] for entry in history} == {ADDRESS, "anna at 127.0.0.1"}


async def test_following_events_survives_a_failing_load_balancer(
    box: Box, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(events, "FOLLOW_S", 0.01)
    async with asyncio.timeout(WAIT_S), operator_link(box.api) as link:
        stream = follow_events(Session(link, 3), await fetch(Session(link, 3), 0, 1))
        assert (await anext(stream))["after"] == "routing"
        coming = asyncio.ensure_future(anext(stream))
        state = box.consensus.state
        box.consensus.state = replace(state, transitions=None)  # type: ignore[arg-type]
        await eventually(lambda: "retrying" in capsys.readouterr().err)
        assert not coming.done()
        box.consensus.state = state
        await ask(box.api, "SetWeight", pb.SetWeightRequest(node="web", weight=5), 3)
        assert (await coming)["after"] == "weight 5"


async def test_following_events_shows_each_one_once_when_the_quorum_renumbers_them(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "FOLLOW_S", 0.01)
    state = box.consensus.state

    def history(*subjects: str) -> None:
        numbered = enumerate(subjects, state.last_event + 1)
        more = (replace(state.transitions[-1], sequence=number, subject=subject) for number, subject in numbered)
        box.consensus.state = replace(state, transitions=(*state.transitions, *more))

    async with asyncio.timeout(WAIT_S), operator_link(box.api) as link:
        stream = follow_events(Session(link, 3), await fetch(Session(link, 3), 0, 1))
        await anext(stream)
        for subjects, expected in (("ab", "ab"), ("cabd", "cd"), ("cabdef", "ef"), ("cabdg", "g"), ("cabdgh", "h")):
            history(*subjects)
            assert [(await anext(stream))["subject"] for _ in expected] == list(expected)


async def test_any_load_balancer_can_transfer_the_leadership() -> None:
    quorum = (ADDRESS, GONE)
    async with load_balancer(quorum) as leader, load_balancer(quorum, GONE) as other:
        for box in (leader, other):
            box.consensus.connected, box.consensus.leader = frozenset(quorum), ADDRESS
            await leader.announced_to(box)
            await other.announced_to(box)
        asking = asyncio.create_task(ask(other.api, "HandOver", pb.HandOverRequest(to=GONE, why="tea"), 5))
        await eventually(lambda: leader.consensus.leader == GONE)
        assert not asking.done()
        other.consensus.leader = GONE
        assert (await asking).leader == GONE
        requested = [event for event in other.consensus.state.transitions if event.after == f"to be {GONE}"]
        assert [event.cause for event in requested] == ["an operator asks for it: tea"]
        assert (await ask(leader.api, "HandOver", pb.HandOverRequest(to=GONE), 5)).leader == GONE


async def test_a_failed_leadership_transfer_is_recorded_as_an_event(box: Box) -> None:
    with pytest.raises(RemoteError, match="there is nobody to hand over to"):
        await ask(box.api, "HandOver", pb.HandOverRequest(why="tea"), 5)
    ordered, ended = box.consensus.state.transitions[-2:]
    assert ordered.after == ended.before == "to be another one"
    assert (ended.subject, ended.after) == ("leader", ADDRESS)
    assert ended.cause.startswith("it was not handed over: there is nobody to hand over to")
    assert ended.who == ordered.who == "somebody at 127.0.0.1"


async def test_a_strong_read_goes_through_the_log_and_needs_a_quorum(box: Box) -> None:
    before = (await fetch_cluster_status(box.api, 3))["applied_index"]
    assert (await fetch_cluster_status(box.api, 3, strong=True))["applied_index"] == before + 1
    box.consensus.quorum = False
    with pytest.raises(RemoteError, match="not committed: there is no leader"):
        await fetch_cluster_status(box.api, 3, strong=True)
    assert not (await fetch_cluster_status(box.api, 3))["quorum"]


CASES = (
    ("node drain web", 0, "node web: draining"),
    ("node undrain web", 0, "node web: healthy"),
    ("node drain web -o json", 0, '"phase": "draining"'),
    ("node drain web -o json", 0, '"drained": true'),
    ("node list -o json", 0, '"drained": true'),
    ("node undrain web", 0, "node web: healthy"),
    ("node drain wbe", 1, "gale-ctl: SERVER: no node is called wbe"),
    ("node drain wbe --wait", 1, "gale-ctl: SERVER: no node is called wbe"),
    ("node drain ../web", 1, "gale-ctl: SERVER: refused: '../web' is not a valid node name"),
    ("node weight web 7", 0, "node web: healthy, weight 7"),
    ("node weight web own -o json", 0, '"weight": 2'),
    ("node weight web 0", 2, "'0': write 1 to 1000, or \"own\""),
    ("cluster transfer 10.9.9.9", 1, "'10.9.9.9' is not a load balancer: there are lb-0"),
    ("cluster transfer", 1, "there is nobody to hand over to"),
    ("events --last 1", 0, "is still the leader: it was not handed over"),
    ("cluster transfer lb-0 -o json", 0, '"leader": "127.0.0.1:9090"'),
    ("cluster transfer 127.0.0.1 -o json", 0, '"leader": "127.0.0.1:9090"'),
    ("events --last 1", 0, "The leader was asked to hand over to lb-0"),
    ("node ban web", 0, "node web: banned until unban, weight 2"),
    ("node ban web --for 10m", 0, "node web: banned until 20"),
    ("node ban web --for soon", 2, "'soon': write e.g."),
    ("node ban wbe -o json", 1, '{"error": "SERVER: no node is called wbe", "code": 1}'),
    ("node drain wbe -o yaml", 1, '{"error": "SERVER: no node is called wbe", "code": 1}'),
    ("node unban web -o json", 0, '"phase": "joining"'),
    ("events -o json", 0, '"subject": "node web"'),
    ("cluster status --strong --details", 0, "of 1 nodes healthy"),
)


@pytest.mark.parametrize(("command", "was_sent"), [("cluster remove 127.0.0.1", False), ("node weight web 3", True)])
async def test_without_a_quorum_a_command_says_what_to_do(monkeypatch, command: str, was_sent: bool) -> None:
    monkeypatch.setattr("gale.cli.command.PATIENCE_S", 0.01)
    async with with_node(quorum=(ADDRESS, "127.0.0.2:9090")) as box:
        box.consensus.quorum = False
        refusal = await ctl(box, command, code=1)
    assert refusal.startswith("gale-ctl: there is no quorum")
    assert "gale-ctl cluster recover" in refusal
    assert ("may still take effect" in refusal) == was_sent


async def test_a_refusal_names_a_full_disk(box: Box, monkeypatch) -> None:
    monkeypatch.setattr("gale.cli.command.PATIENCE_S", 0.01)
    box.consensus.quorum = False
    box.controller.conditions.report(DISK_FAULT.because("its disk cannot be written"))
    refusal = await ctl(box, "node weight web 3", code=1)
    assert "its disk cannot be written. Free some space" in refusal
    assert "recover" not in refusal


async def test_gale_ctl_prints_the_outcome_or_one_line(box: Box) -> None:
    box.consensus.host_names[box.consensus.leader] = "lb-0.example"
    for arguments, code, words in CASES:
        result = await run_ctl(box, arguments, code=code)
        output = result.stderr if code else result.stdout
        assert words.replace("SERVER", str(box.api)) in output, (arguments, output)
        assert code != 1 or (result.stdout, len(output.splitlines())) == ("", 1)
    await eventually(lambda: box.phase() is Phase.ROUTING, "the node joins again after its ban")
