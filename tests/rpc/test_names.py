"""Tests that gale-ctl and the page use the same names and states, and that JSON keeps its values."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from gale.cli.command import Session
from gale.cli.subcommands.events import fetch, follow_for_people
from gale.core.state.cluster_state import Transition
from gale.rpc.client import operator_link
from gale.web.site import Site
from tests.rpc.box import ADDRESS, GONE, Box, load_balancer, node
from tests.rpc.ctl import ctl
from tests.rpc.web import json_at
from tests.support.timeouts import eventually

PEER = "127.0.0.2:9090"
COMMANDS = (
    *("status", "events", "node list", "node show web", "node undrain web", "node drain web --dry-run"),
    *("service show default", "counters --interval 0", "dataplane verify", "config show lb-0", "config diff"),
    *("flows list", "flows count", "flows resets", "flows kill --all", "cluster transfer lb-9"),
)


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    async with load_balancer((ADDRESS, GONE)) as box, node(box.nodes):
        box.consensus.host_names |= {ADDRESS: "lb-0.example.com", GONE: "lb-1"}
        await eventually(lambda: box.phase() == "routing")
        yield box


async def test_people_see_no_raft_address_and_no_routing(box: Box) -> None:
    for command in COMMANDS:
        shown = (await ctl(box, command, code=(0, 1))).replace("checks_before_routing", "")
        assert "lb-" in shown or "healthy" in shown, shown
        assert not [word for word in (ADDRESS, GONE, "routing", " docs/") if word in shown], shown


def record(box: Box, *events: str) -> None:
    """Append events of the form "SUBJECT|BEFORE|AFTER|CAUSE" to the state."""
    state = box.consensus.state
    numbered = enumerate(events, state.last_event + 1)
    more = (Transition(number, state.clock_ms, *event.split("|")) for number, event in numbered)
    box.consensus.state = replace(state, transitions=(*state.transitions, *more))


DIES = "member db|routing|failed|its check for sql says down", "node db|routing|failed|checks missed at lb-0"
DIED = "Node db has failed: it missed its checks at lb-0."


async def test_a_failed_server_is_one_event_for_people_and_two_in_json(box: Box) -> None:
    record(box, *DIES)
    assert [line.split(maxsplit=2)[2] for line in (await ctl(box, "events")).splitlines() if " db " in line] == [DIED]
    assert [event["subject"] for event in json.loads(await ctl(box, "events --last 2 -o json"))] == [
        "member db",
        "node db",
    ]
    page = await json_at(Site(box.operator, {}))
    assert [row["text"] for row in page["wording"]["events"] if " db " in row["text"]] == [DIED]
    assert [row["subject"] for row in page["events"][:2]] == ["node db", "member db"]


async def test_following_folds_a_failed_server_but_not_a_failed_service(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gale.cli.subcommands.events.FOLLOW_S", 0.01)
    monkeypatch.setattr("gale.core.status.server_events.FAILS_WITHIN_MS", 50)
    printed: list[str] = []
    monkeypatch.setattr(Session, "print", lambda _, result: printed.extend(result.render()))
    async with operator_link(box.api) as link:
        session = Session(link, 3)
        following = asyncio.create_task(follow_for_people(session, await fetch(session, 0, 0), 1, 0, {}))
        record(box, *DIES, "member web|routing|failed|its check for api says down")
        await eventually(lambda: len(printed) >= 3)
        following.cancel()
    assert [line.partition(" ")[2] for line in printed[1:]] == [DIED, "Member web has failed: its check for api fails."]


async def test_repeats_are_counted_for_people_and_listed_in_json(box: Box) -> None:
    why = f"routing at {ADDRESS}"
    for verb in ("drain", "undrain") * 2:
        await ctl(box, f"node {verb} web --why", why)
    _, joined, drained, undrained = (await ctl(box, "events --last 3")).splitlines()
    assert joined.endswith("Node web is healthy: it passed 3 checks at lb-0.")
    assert all(why in line and "(2 times since " in line for line in (drained, undrained))
    events = json.loads(await ctl(box, "events --last 5 -o json"))
    assert [event["after"] for event in events] == ["routing", "draining", "routing", "draining", "routing"]
    assert events[0]["cause"] == f"3 checks passed at {ADDRESS}"
    rows = (await json_at(Site(box.operator, {})))["wording"]["events"][:3]
    assert [row["times"] for row in rows] == [2, 2, 1]
    assert joined.endswith(rows[2]["text"])


async def test_a_machine_may_take_the_name_of_a_removed_one(box: Box) -> None:
    box.consensus.host_names[PEER] = "lb-0"
    assert await ctl(box, "cluster transfer lb-0") == "leader lb-0\n"


async def test_a_name_that_two_machines_have_is_neither_shown_nor_accepted(box: Box) -> None:
    box.consensus.host_names[GONE] = "lb-0.example.org"
    assert f"there are {ADDRESS}, {GONE}" in await ctl(box, "cluster transfer lb-0", code=1)


@pytest.mark.parametrize("first", ["status", "events", "cluster transfer lb-1 --dry-run"])
async def test_a_restarted_load_balancer_learns_a_dead_ones_name_from_a_peer(first: str) -> None:
    quorum = (ADDRESS, GONE, PEER)
    async with load_balancer(quorum) as restarted, load_balancer(quorum, PEER) as peer:
        peer.consensus.host_names[GONE] = "lb-1"
        await peer.announced_to(restarted)
        assert "'lb-1' is not a load balancer" not in await ctl(restarted, first, code=(0, 1))
        assert "\nlb-1: " in await ctl(restarted, "flows count")
