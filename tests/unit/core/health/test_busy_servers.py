"""Tests that a server which is too busy for its checks keeps its connections for as long as its machine is alive."""

from collections.abc import Callable
from itertools import count

import pytest

from gale.core.config.check import Check
from gale.core.health.checks.causes import ALIVE, cause_of, shows_life
from gale.core.state.cluster_state import NodeInfo
from gale.net.probe import Result
from gale.net.prober import Prober
from gale.types import Counters, Traffic
from tests.unit.check_rig import BOTH, LONG, PASSING, SILENT, UNAVAILABLE, WEB, A, B, Rig, web
from tests.unit.check_rig import rig_fixture as rig_fixture

HUNG_UP = Result("not an HTTP answer: ''")
FULL = Result(f'{ALIVE}: unexpected answer: "-ERR max number of clients reached"')
PAGE = web('check = { http = "/" }') + BOTH
PATRONI = web(f'nodes = ["{A}", "{B}"], check = {{ http = "/primary", port = 8008 }}')


def answer(rig: Rig, a: Result, b: Result = PASSING, pings: bool = True) -> None:
    """Set the results of both servers' checks. Only a silent server's port is silent too."""

    def result(address: str, check: Check) -> Result:
        if check.ping:
            return PASSING if pings else SILENT
        return own if (own := {A: a, B: b}[address]) is SILENT or check.http else PASSING

    rig.answer = result


def until_s(rig: Rig, has_happened: Callable[[], bool]) -> float:
    started_ms = rig.clock.now_ms
    while not has_happened():
        rig.wait(0.05)
        assert rig.clock.now_ms < started_ms + 30_000
    return (rig.clock.now_ms - started_ms) / 1_000


@pytest.mark.parametrize("sign", ["ping", "reset", "traffic"])
@pytest.mark.parametrize("site", [WEB + BOTH, pytest.param(PAGE, marks=LONG)], ids=["port", "page"])
def test_a_full_server_keeps_its_connections_until_its_machine_dies(rig: Rig, site: str, sign: str) -> None:
    rig.load(site, 2)
    number = rig.lb.state.nodes[A].number
    answer(rig, SILENT, pings=sign == "ping")
    rig.resets_acks = {A} if sign == "reset" else set()
    for packets in range(24):
        rig.dataplane.counted = Counters(nodes={number: Traffic(out_packets=packets * (sign == "traffic"))})
        rig.wait(0.5)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)
    answer(rig, SILENT, pings=False)
    rig.resets_acks = set()
    assert until_s(rig, lambda: A not in rig.open_flows()) < 9


def test_a_firewall_before_the_first_service_does_not_hide_the_life_of_a_machine(rig: Rig) -> None:
    rig.load('service = [{ name = "blocked", port = 25 }, { name = "web", port = 80, check.http = "/" }]\n' + BOTH, 2)
    rig.answer = lambda address, check: PASSING if address == B or check.tcp == 80 else SILENT
    rig.wait(12)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)


def test_a_packet_counts_even_if_it_comes_before_the_check_is_overdue(rig: Rig) -> None:
    rig.load(PAGE, 2)
    number, packets = rig.lb.state.nodes[A].number, count(1)

    def send_one_packet_with_each_check(address: str, check: Check) -> Result:
        if address == A and check.http:
            rig.dataplane.counted = Counters(nodes={number: Traffic(out_packets=next(packets))})
        return SILENT if address == A else PASSING

    rig.answer = send_one_packet_with_each_check
    rig.wait(12)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)


@LONG
@pytest.mark.parametrize("quorum", [True, False])
def test_servers_that_are_all_full_outlast_the_wait_for_silent_members(rig: Rig, quorum: bool) -> None:
    rig.load(WEB + BOTH, 2)
    rig.consensus.quorum = quorum
    answer(rig, SILENT, SILENT)
    rig.wait(80)
    answer(rig, SILENT)
    rig.wait(15)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)


@pytest.mark.parametrize(("keys", "limit_s"), [("", 5.1), (', interval = "2s", fall = 2', 8.1), (", fall = 1", 3.4)])
def test_looking_for_signs_of_life_does_not_delay_the_reset_of_a_dead_machine(rig: Rig, keys: str, limit_s) -> None:
    rig.load(web(f"check = {{ tcp = true{keys} }}") + BOTH, 4)
    asked = rig.asked[A]
    until_s(rig, lambda: rig.asked[A] > asked)
    answer(rig, SILENT, pings=False)
    assert until_s(rig, lambda: A not in rig.open_flows()) < limit_s


@pytest.mark.parametrize("keys", ["", ', interval = "2s", fall = 2', ", fall = 1"])
def test_one_lost_probe_stays_out_of_the_log_unless_it_fails_the_server(rig: Rig, keys: str) -> None:
    rig.load(web(f'check = {{ http = "/"{keys} }}') + BOTH, 4)
    before, lost = rig.lb.state, {A: SILENT}
    rig.answer = lambda address, check: lost.pop(address, PASSING) if check.http else PASSING
    rig.wait(7)
    assert (lost, rig.cut, rig.lb.state is before) == ({}, False, "fall = 1" not in keys)


@pytest.mark.parametrize("busy", [SILENT, HUNG_UP], ids=["silent", "hung up"])
@pytest.mark.parametrize("site", [PATRONI, PAGE], ids=["primary", "other"])
def test_of_busy_servers_only_a_primary_loses_its_connections_by_a_wrong_answer(
    rig: Rig, site: str, busy: Result
) -> None:
    answer(rig, PASSING, UNAVAILABLE)
    rig.load(site, 8)
    answer(rig, busy, UNAVAILABLE)
    rig.wait(11)  # A silent last member gets new clients for one more `checks_timeout`.
    assert (rig.serving(), A in rig.open_flows()) == (set(), True)
    answer(rig, UNAVAILABLE, UNAVAILABLE)
    rig.wait(3.6)
    assert (A in rig.open_flows()) == (site is PAGE)


@pytest.mark.parametrize(("keys", "busy"), [("", SILENT), (', check.http = "/"', FULL)], ids=["silent", "full"])
def test_on_failure_reset_also_applies_to_a_busy_server(rig: Rig, keys: str, busy: Result) -> None:
    rig.load(web(f'on_failure = "reset"{keys}') + BOTH, 2)
    answer(rig, busy)
    assert until_s(rig, lambda: A not in rig.open_flows()) < 5.1


@LONG
@pytest.mark.parametrize(("site", "keeps"), [(PATRONI, False), (PAGE, True)], ids=["promoted", "back in service"])
def test_a_hung_primary_loses_its_connections_when_a_replica_is_promoted(rig: Rig, site: str, keeps: bool) -> None:
    answer(rig, PASSING, UNAVAILABLE)
    rig.load(site, 8)
    answer(rig, SILENT, UNAVAILABLE)
    rig.wait(70)
    assert A in rig.open_flows()
    answer(rig, SILENT)
    until_s(rig, lambda: B in rig.serving())
    for _ in range(20):
        rig.wait(0.5)
        assert (A in rig.open_flows()) == keeps


def check_in(rig: Rig, agent: Prober, result: Result | None, seconds: int) -> None:
    """Let both nodes send heartbeats. The agent of A has this result of its check, or with None is silent."""
    for _ in range(2 * seconds):
        if result:
            agent.record_result(result.problem or None)
            rig.lb.heartbeats.check(NodeInfo(A, A), agent.serving, agent.reason)
        rig.lb.heartbeats.check(NodeInfo(B, B), True, "")
        rig.wait(0.5)


@pytest.mark.parametrize("busy", [[SILENT] * 8, [FULL, FULL, SILENT, FULL, FULL]], ids=["silent", "full and once late"])
@pytest.mark.parametrize("end", [(UNAVAILABLE, 2), (None, 6)], ids=["demoted", "dead"])
def test_the_heartbeats_of_gale_node_show_that_its_machine_is_alive(rig: Rig, busy: list[Result], end: tuple) -> None:
    agent = Prober(Check(http="/replica", port=8008), 1, 1)
    rig.load(WEB)
    answer(rig, SILENT, pings=False)
    check_in(rig, agent, PASSING, 3)
    for result in busy:
        check_in(rig, agent, result, 1)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)
    check_in(rig, agent, *end)
    assert rig.open_flows() == {B}


def test_a_server_that_is_full_or_hangs_up_is_alive_but_cannot_claim_that_in_its_answer() -> None:
    closed = "the connection was closed"
    hung_up = HUNG_UP.problem, "Connection reset by peer", closed, f"unexpected answer in step 1: {closed}"
    assert all(shows_life(f"redis tcp 80: {problem}") for problem in (*hung_up, FULL.problem))
    assert cause_of(FULL.problem) == "unexpected answer"
    for quoted in ('unexpected answer: "{}"', "the answer is 503 {}", "not an HTTP answer: '{}'"):
        assert not any(shows_life(quoted.format(words)) for words in (*hung_up, ALIVE))
