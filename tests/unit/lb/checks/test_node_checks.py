"""Tests one load balancer's health checks, from its file to its slot tables."""

from itertools import cycle

import pytest

from gale.core.conditions import problems_by_code
from gale.core.state.cluster_state import NodeInfo
from gale.net.probe import Result
from tests.unit.check_rig import BOTH, BY_HTTP, FAIL_OPEN, FAILING, MAIL_TOO, PASSING, WEB, A, B, Rig, named, web
from tests.unit.check_rig import rig_fixture as rig_fixture


def test_a_node_that_was_never_healthy_is_shown_with_the_reason(rig: Rig) -> None:
    rig.answer = lambda address, _: FAILING if address == B else PASSING
    rig.load(WEB + BOTH + BY_HTTP)
    assert rig.phases() == {A: "routing", B: "joining"}
    assert rig.lb.local_status().not_serving == {B: f"http://{B}:81/: ill"}
    assert "[[node]]" in rig.lb.heartbeats.check(NodeInfo(A, A), serving=True).refusal
    entries = len(rig.consensus.log)
    rig.wait(10)
    assert len(rig.consensus.log) == entries


def test_only_consecutive_checks_count(rig: Rig) -> None:
    answers = {A: cycle((PASSING, PASSING, FAILING)), B: cycle((PASSING, PASSING, PASSING, FAILING))}
    rig.answer = lambda address, _: next(answers[address])
    rig.load(WEB + BOTH, 20)
    assert (rig.serving(), rig.failures()) == ({B}, [])


def test_a_check_may_take_longer_than_checks_timeout_also_over_a_restart(rig: Rig) -> None:
    rig.takes_s = 3
    for _ in range(2):
        if rig.tasks:
            rig.stop()
        rig.load(WEB + BOTH + 'node_health = { checks_timeout = "1s", check = { tcp = 80, timeout = "4s" } }', 13)
        assert (rig.serving(), rig.failures()) == ({A, B}, [])
    rig.answer = lambda *_: FAILING
    rig.wait(5)
    assert not rig.serving()


def test_renamed_nodes_keep_their_slots(rig: Rig) -> None:
    rig.load(WEB + BOTH)
    view = rig.dataplane.view
    for names in ({"a": A, "b": B}, {"a": B, "b": A}, {"b": B, "c": A}):
        rig.load(WEB + named(**names), 7)
        assert rig.phases() == dict.fromkeys(names, "routing")
        assert (rig.dataplane.view.nodes, rig.dataplane.view.slots, rig.failures()) == (view.nodes, view.slots, [])


@pytest.mark.parametrize(("nodes", "name"), [("", "db"), ("", "other"), (', nodes = ["db"]', "db")])
def test_the_only_node_serves_until_its_successor_does(rig: Rig, nodes: str, name: str) -> None:
    service, rig.takes_s = f'service = [{{ name = "web", port = 80{nodes} }}]\n', 0.3
    rig.load(service + named(db=A), 2)
    rig.load(service + named(**{name: B}), 0.01)
    for _ in range(30):
        assert rig.serving()
        rig.wait(0.05)
    rig.wait(6)
    assert (rig.serving(), sorted(rig.phases().values())) == ({B}, ["draining", "routing"])
    rig.flows_ended = True
    rig.wait(1)
    rig.asked.clear()
    rig.wait(2)
    assert (rig.asked.keys(), sorted(rig.phases().values())) == ({B}, ["left", "routing"])


@pytest.mark.parametrize("quorum", [True, False])
def test_a_closed_port_affects_only_its_own_service(rig: Rig, quorum: bool) -> None:
    rig.load(MAIL_TOO + BOTH)
    rig.consensus.quorum = quorum
    rig.answer = lambda address, check: FAILING if (address, check.tcp) == (A, 25) else PASSING
    rig.wait(6)
    assert (rig.serving("web"), rig.serving("mail")) == ({A, B}, {B})
    rig.answer = lambda *_: PASSING
    rig.wait(6)
    assert rig.serving("mail") == {A, B}


def test_without_a_quorum_a_broken_link_removes_nothing_but_refusals_remove_all(rig: Rig) -> None:
    rig.load(MAIL_TOO + BOTH)
    rig.consensus.quorum, rig.answer = False, lambda *_: Result("no answer within 1 s")
    rig.wait(8)
    rig.answer = lambda *_: PASSING
    for _ in range(8):
        assert rig.serving() == {A, B}
        rig.wait(1)
    rig.answer = lambda *_: FAILING
    rig.wait(6)
    assert not rig.serving()


def test_equal_checks_run_once_and_may_say_drain(rig: Rig) -> None:
    check = 'check = { http = "/", port = 81, drain_status = 503 }'
    rig.load(f'service = [{{ name = "web", port = 80, {check} }}, {{ name = "mail", port = 25, {check} }}]\n{BOTH}')
    rig.asked.clear()
    rig.answer = lambda address, _: Result("503", drain=True) if address == A else PASSING
    rig.wait(10)
    assert rig.asked == {A: 6, B: 6}
    assert (rig.serving("web"), rig.serving("mail"), rig.failures()) == ({B}, {B}, [])


@pytest.mark.parametrize("text", [WEB + BY_HTTP, WEB + BY_HTTP.replace("81", "81, fall = 1"), web('check.http = "/"')])
def test_fail_open_keeps_nodes_that_accept_connections_while_all_fail(rig: Rig, text: str) -> None:
    rig.load(text + BOTH + FAIL_OPEN)
    rig.answer = lambda _, check: FAILING if check.http else PASSING
    rig.wait(15)
    assert "service web" in problems_by_code(rig.lb.conditions)["fail_open"]
    rig.answer = lambda *_: PASSING
    rig.wait(12)
    assert (rig.serving(), rig.failures(), problems_by_code(rig.lb.conditions)) == ({A, B}, [], {})
    rig.answer = lambda address, check: FAILING if check.http or address == A else PASSING
    rig.wait(8)
    assert rig.serving() == {B}
    rig.answer = lambda address, check: FAILING if check.http and address == B else PASSING
    rig.wait(17)
    assert rig.serving() == {A}


@pytest.mark.parametrize(
    ("policy", "reason", "ill", "left"),
    [
        (FAIL_OPEN, "the service is not well", {A, B}, {A, B}),
        (FAIL_OPEN, "the service is not well", {A}, {B}),
        (FAIL_OPEN, "not prepared", {A, B}, set()),
        ("", "the service is not well", {A, B}, set()),
    ],
)
def test_fail_open_with_gale_node(rig: Rig, policy: str, reason: str, ill: set[str], left: set[str]) -> None:
    rig.load(WEB + policy)
    for second in range(14):
        for address, from_s in ((A, 4), (B, 6)):
            rig.lb.heartbeats.check(NodeInfo(address, address), second < from_s or address not in ill, reason)
        rig.wait(1)
    assert (rig.serving(), len(rig.failures())) == (left, 2 - len(left))


@pytest.mark.parametrize(("addresses", "left"), [('"2001:db8::1"', set()), ('"2001:db8::1", "192.0.2.1"', {A})])
def test_a_node_that_ipv6_does_not_reach_is_named(rig: Rig, addresses: str, left: set[str]) -> None:
    rig.answer = lambda address, _: FAILING if ":" in address else PASSING
    rig.load(web(f"addresses = [{addresses}]") + named(db=A) + 'address6 = "fd00::5"', 12)
    assert "fd00::5 port 80 from fd00::1" in problems_by_code(rig.lb.conditions)["ways to nodes"]
    assert rig.serving() == left
    rig.answer = lambda *_: PASSING
    rig.wait(8)
    assert (rig.serving(), problems_by_code(rig.lb.conditions)) == ({A}, {})


BY_ADDRESS = web(f'nodes = ["{A}"]')


@pytest.mark.parametrize(("old", "new"), [(WEB + named(db=A), WEB), (BY_ADDRESS, BY_ADDRESS)])
def test_gale_node_continues_a_listed_node_under_another_name(rig: Rig, old: str, new: str) -> None:
    rig.load(old)
    numbers = set(rig.dataplane.view.nodes)
    rig.load(new)
    for _ in range(8):
        status = rig.lb.heartbeats.check(NodeInfo("agent", A), serving=True)
        rig.wait(1)
    assert (status.phase, status.refusal, rig.phases()) == ("routing", "", {"agent": "routing"})
    assert (set(rig.dataplane.view.nodes), rig.serving(), rig.cut) == (numbers, {A}, False)


def test_gale_node_does_not_displace_a_node_that_is_still_listed(rig: Rig) -> None:
    rig.load(WEB + named(db=A))
    assert "taken by node db" in rig.lb.heartbeats.check(NodeInfo("agent", A), serving=True).refusal
