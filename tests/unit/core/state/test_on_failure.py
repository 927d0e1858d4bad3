"""Tests what a failed check does to open connections, and when a check with its own timing fails."""

from collections.abc import Callable

import pytest

import gale
from gale.codec.commands import decode, encode
from gale.core.config.check import Check
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Announce, Ban, RefusingPorts, Report, ReportMembers
from gale.core.state.on_failure import ALL_PORTS, MACHINE
from gale.net.probe import Result
from gale.net.prober import Prober
from tests.unit.check_rig import (
    BOTH,
    LONG,
    ME,
    PASSING,
    REFUSED,
    SILENT,
    UNAVAILABLE,
    WEB,
    A,
    B,
    Rig,
    commit,
    web,
)
from tests.unit.check_rig import rig_fixture as rig_fixture

pytestmark = pytest.mark.thorough("minutes of simulated time")

Answer = Callable[[Check], Result]


def only_a(answer: Answer) -> Callable[[str, Check], Result]:
    return lambda address, check: answer(check) if address == A else PASSING


def stopping(check: Check) -> Result:
    """Respond like a server that has closed all its ports."""
    return REFUSED


def dead(check: Check) -> Result:
    return SILENT


def not_ready(check: Check) -> Result:
    return UNAVAILABLE if check.http else PASSING


def throughout(rig: Rig, seconds: float, holds: Callable[[], bool], at_each_step: Callable[[], object] = int) -> None:
    """Assert that the condition holds in every state that the log goes through, and in the maps."""
    for _ in range(int(10 * seconds)):
        at_each_step()
        rig.wait(0.1)
        assert holds()
    assert not rig.cut


CHECK_VARIANTS = {
    "default": WEB + BOTH,
    "tcp": WEB + BOTH + "node_health.check = { tcp = 80 }",
    "http": WEB + BOTH + 'node_health.check = { http = "/" }',
    "url": WEB + BOTH + 'node_health.check = { http = "http://{address}/healthz" }',
    "another port of the same server": WEB + BOTH + 'node_health.check = { http = "/", port = 81 }',
    "command": WEB + BOTH + 'node_health.check = { command = ["check"] }',
    "at once": WEB + BOTH + 'node_health.check = { tcp = true, fall = 1, interval = "1s" }',
    "of the service": web('check = { http = "/" }') + BOTH,
    "of the service at once": web("check = { tcp = true, fall = 1 }") + BOTH,
    "two ports": 'service = [{ name = "web", port = 80 }, { name = "tls", port = 443 }]\n' + BOTH,
    "members": web(f'nodes = ["{A}:8080", "{B}:8080"]'),
    "members of a live node": web(f'nodes = ["{A}:8080", "{B}"]') + BOTH + "node_health.check = { tcp = 22 }",
    "banned at once": WEB + BOTH + "node_health.black_list_after_fails = 1",
}


@pytest.mark.parametrize(
    "variant",
    [
        variant if variant in ("default", "of the service") else pytest.param(variant, marks=LONG)
        for variant in CHECK_VARIANTS
    ],
)
def test_a_graceful_stop_keeps_connections_until_the_machine_dies(rig: Rig, variant: str) -> None:
    rig.load(CHECK_VARIANTS[variant], 2)
    rig.answer = only_a(lambda check: PASSING if check.tcp == 22 else REFUSED)
    throughout(rig, 12, lambda: A in rig.open_flows())
    assert rig.serving() == {B}
    entries = len(rig.consensus.log)
    rig.wait(5)
    assert len(rig.consensus.log) == entries
    rig.answer = only_a(dead)
    rig.wait(10)
    assert rig.open_flows() == {B}


@LONG
@pytest.mark.parametrize("variant", ["default", "of the service", "two ports"])
def test_connections_outlive_a_restart_of_the_server_and_of_gale_lb(rig: Rig, variant: str) -> None:
    rig.load(CHECK_VARIANTS[variant], 2)
    rig.answer = only_a(stopping)
    rig.wait(8)
    rig.stop()
    rig.load(CHECK_VARIANTS[variant], 0.1)
    throughout(rig, 6, lambda: A in rig.open_flows())
    rig.answer = only_a(lambda _: PASSING)
    throughout(rig, 8, lambda: A in rig.open_flows())
    assert (rig.serving(), rig.lb.state.nodes[A].refusing) == ({A, B}, ())
    rig.answer = only_a(dead)
    rig.wait(8)
    assert rig.open_flows() == {B}


@pytest.mark.parametrize("whole_node", [False, True])
@pytest.mark.parametrize(
    ("answer", "kept"),
    [
        (stopping, {"keep", "usual"}),
        (not_ready, {"keep", "usual"}),
        (dead, {"keep"}),
        (lambda check: SILENT, {"keep", "usual"}),  # The machine still answers pings.
        (lambda check: REFUSED if check.http else PASSING, {"keep", "usual"}),  # Only the health page has died.
    ],
)
def test_each_service_chooses_for_itself(rig: Rig, whole_node: bool, answer: Answer, kept: set[str]) -> None:
    check = 'check = { http = "/ready", port = 8008 }'
    choices = {"keep": 'on_failure = "keep"\n', "reset": 'on_failure = "reset"\n', "usual": ""}
    text = BOTH + "node_health." + (check if whole_node else "check = { ping = true }") + "\n"
    for port, (name, key) in enumerate(choices.items(), 1):
        text += f'[[service]]\nname = "{name}"\nport = {port}\n{key}{"" if whole_node else check}\n'
    rig.load(text, 2)
    rig.answer = only_a(lambda check: PASSING if check.ping and answer is not dead else answer(check))
    rig.wait(8)
    assert rig.phases()[A] == ("failed" if whole_node or answer is dead else "routing")
    assert all(rig.serving(name) == {B} for name in choices)
    assert {name for name in choices if A in rig.open_flows(name)} == kept
    commit(rig, Ban(0, A))
    assert all(rig.open_flows(name) == {B} for name in choices)


@pytest.mark.parametrize("variant", [name for name in CHECK_VARIANTS if "http" in CHECK_VARIANTS[name]])
@pytest.mark.parametrize("mode", ["l4", "l2"])
@pytest.mark.parametrize("failing", [{A}, {A, B}])
def test_a_health_page_that_says_503_ends_no_connection(rig: Rig, variant: str, mode: str, failing: set[str]) -> None:
    rig.load(CHECK_VARIANTS[variant].replace('"web", port = 80', f'"web", port = 80, mode = "{mode}"'), 2)
    rig.answer = lambda address, check: not_ready(check) if address in failing else PASSING
    rig.wait(70 if variant == "of the service" else 8)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({A, B} - failing, {A, B}, False)
    rig.answer = lambda *_: PASSING
    rig.wait(8)
    assert (rig.serving(), rig.cut, rig.lb.state.nodes[A].refusing) == ({A, B}, False, ())


@pytest.mark.parametrize("keys", ["", ", fall = 1"])
def test_a_failed_command_keeps_the_connections_of_a_live_machine_only(rig: Rig, keys: str) -> None:
    rig.load(WEB + BOTH + f'node_health.check = {{ command = ["check"]{keys} }}', 2)
    rig.answer = lambda address, check: (
        Result("ended with code 1") if check.command else SILENT if address == B else PASSING
    )
    rig.wait(75)
    assert rig.open_flows() == {A}


@pytest.mark.parametrize(
    ("check", "role"),
    [
        *((Check(http=path), "master") for path in ("/primary", "/master", "/leader", "http://db:8008/read-write")),
        *((Check(http=path), "replica") for path in ("/replica", "/replica?lag=10MB", "/sync", "/asynchronous")),
        *((Check(http=path), "") for path in ("/", "/health", "/readiness", "/read-only", "/primary-colours")),
        (Check(tcp=6379, protocol="redis", role="replica"), "replica"),
        (Check(tcp=6379, protocol="redis"), ""),
    ],
)
def test_which_checks_select_a_role(check: Check, role: str) -> None:
    assert check.selects_role == role


@pytest.mark.parametrize("version", ["0.9.0", gale.__version__])
def test_a_demoted_primary_loses_only_the_connections_of_its_role(rig: Rig, version: str) -> None:
    """The machine fails the check of a third service too, and is vouched for because of that."""
    services = ((5432, 5432, "web", "primary"), (5433, 5432, "read", "replica"), (80, 80, "site", "health"))
    table = '[[service]]\nport = {}\ntarget_port = {}\nname = "{}"\ncheck = {{ http = "/{}", port = 8008 }}\n'
    pages = {A: {"/primary", "/health"}, B: {"/replica", "/health"}}
    rig.answer = lambda address, check: UNAVAILABLE if check.http and check.http not in pages[address] else PASSING
    rig.load(BOTH + "node_health.check = { ping = true }\n" + "".join(table.format(*one) for one in services), 6)
    rig.consensus.connected = frozenset({ME})
    commit(rig, Announce(0, "10.0.0.2:9090", "", version, rig.lb.me.shared, False, False, (ME,)))
    pages.update({A: {"/replica"}, B: {"/primary", "/health"}})
    rig.wait(8)
    assert [rig.open_flows(name) for name in ("web", "read", "site")] == [{B}, {A}, {A, B}]


def test_a_machine_that_fails_only_a_role_check_is_not_probed_or_vouched_for(rig: Rig) -> None:
    rig.answer = lambda address, check: UNAVAILABLE if check.http and address == B else PASSING
    rig.load(web('check = { http = "/primary", port = 8008 }') + BOTH + "node_health.check = { ping = true }", 15)
    assert (rig.lb.health.machines.watched, rig.lb.state.nodes[B].refusing) == ({}, ())


@pytest.mark.parametrize("text", [WEB + BOTH, web(f'nodes = ["{A}:8080", "{B}"]'), web(f'nodes = ["{A}", "{B}"]')])
def test_a_server_may_be_removed_first_and_stopped_then(rig: Rig, text: str) -> None:
    rig.load(text, 2)
    rig.load(text.replace(f'{{ address = "{A}" }}, ', "").replace(f'"{A}:8080", ', "").replace(f'"{A}", ', ""), 2)
    rig.answer = only_a(stopping)
    throughout(rig, 10, lambda: A in rig.open_flows())
    rig.flows_ended = True
    rig.wait(1)
    assert (rig.phases()[A], rig.open_flows()) == ("left", {B})


@pytest.mark.parametrize("quorum", [True, pytest.param(False, marks=LONG)])
@pytest.mark.parametrize("keys", ["", "keep", "reset"])
def test_nodes_with_gale_node(rig: Rig, quorum: bool, keys: str) -> None:
    """The agent's probe fails, then the agent dies, and then its machine."""
    rig.load(web(f'on_failure = "{keys}"') if keys else WEB)
    heartbeats(rig, 2, A, B)
    rig.consensus.quorum = quorum
    kept = ({B}, {B}, True) if keys == "reset" else ({B}, {A, B}, False)
    rig.answer = only_a(dead)  # Its heartbeats are sign enough.
    heartbeats(rig, 12, B, failing="the service is unhealthy: the answer is 503")
    assert (rig.serving(), rig.open_flows(), rig.cut) == kept
    rig.answer = only_a(stopping)
    heartbeats(rig, 12, B)
    assert (rig.serving(), rig.open_flows(), rig.cut) == kept
    rig.answer = only_a(dead)
    heartbeats(rig, 6, B)
    assert rig.open_flows() == ({A, B} if keys == "keep" else {B})


def heartbeats(rig: Rig, seconds: int, *serving: str, failing: str = "") -> None:
    """Let the agents at these addresses report. With `failing`, that of A reports this reason."""
    for _ in range(2 * seconds):
        for address in (*serving, *([A] if failing else [])):
            rig.lb.heartbeats.check(NodeInfo(address, address), address in serving, failing)
        rig.wait(0.5)


@pytest.mark.parametrize(("answer", "limit_s"), [(not_ready, None), (dead, 5)])
def test_a_killed_agent_ends_connections_only_with_its_machine(rig: Rig, answer: Answer, limit_s: int | None) -> None:
    rig.load(WEB)
    heartbeats(rig, 3, A, B)
    rig.answer = only_a(answer)
    heartbeats(rig, limit_s or 70, B)
    assert (rig.serving(), rig.open_flows(), rig.cut) == (({B}, {B}, True) if limit_s else ({B}, {A, B}, False))


@pytest.mark.parametrize("keys", ["", "keep"])
@pytest.mark.parametrize("end", ["returns", "dies", "finishes", "banned", "restarted gale-lb"])
def test_a_node_whose_agent_has_left_keeps_its_connections(rig: Rig, keys: str, end: str) -> None:
    text = web(f'on_failure = "{keys}"') if keys else WEB
    rig.load(text)
    heartbeats(rig, 3, A, B)
    assert rig.loop.run_until_complete(rig.lb.heartbeats.goodbye(NodeInfo(A, A))).phase == "left"
    heartbeats(rig, 20, B)
    assert (rig.serving(), rig.open_flows(), rig.cut) == ({B}, {A, B}, False)
    if end == "dies":
        rig.answer = only_a(dead)
    elif end == "banned":
        commit(rig, Ban(0, A))
    elif end == "restarted gale-lb":
        rig.stop()
        rig.load(text, 0.1)
    rig.flows_ended = end == "finishes"
    heartbeats(rig, 20 if end == "finishes" else 7, B, *([A] if end == "returns" else []))
    if end in ("returns", "restarted gale-lb"):
        assert (rig.open_flows(), rig.cut) == ({A, B}, False)
    else:
        heartbeats(rig, 6, B)
        assert (rig.open_flows(), rig.lb.state.nodes[A].refusing, rig.lb.health.machines.watched) == ({B}, (), {})


def test_a_primary_whose_agent_has_left_loses_its_connections_when_it_is_demoted(rig: Rig) -> None:
    primaries = {A}
    rig.answer = lambda address, check: UNAVAILABLE if check.http and address not in primaries else PASSING
    rig.load(web('check = { http = "/primary", port = 8008 }'))
    heartbeats(rig, 6, A, B)
    rig.loop.run_until_complete(rig.lb.heartbeats.goodbye(NodeInfo(A, A)))
    primaries.add(B)
    heartbeats(rig, 8, B)
    assert (rig.serving(), rig.open_flows()) == ({B}, {A, B})
    primaries.remove(A)
    heartbeats(rig, 7, B)
    assert rig.open_flows() == {B}


def test_a_primary_that_only_its_agent_checks_loses_its_connections_when_it_is_replaced(rig: Rig) -> None:
    agent = Prober(Check(http="/primary", port=8008), 1, 1)
    agent.record_result(REFUSED.problem)  # Patroni has died, and PostgreSQL keeps running.
    rig.load(WEB)
    heartbeats(rig, 3, A)
    heartbeats(rig, 8, failing=agent.reason)
    assert (rig.serving(), rig.open_flows()) == (set(), {A})
    heartbeats(rig, 3, B, failing=agent.reason)
    assert rig.serving() == rig.open_flows() == {B}


def test_a_restart_of_gale_lb_does_not_end_the_idle_l2_connections_of_an_agent_that_has_left(rig: Rig) -> None:
    rig.load(text := web('mode = "l2"'))
    heartbeats(rig, 3, A, B)
    rig.loop.run_until_complete(rig.lb.heartbeats.goodbye(NodeInfo(A, A)))
    rig.stop()
    rig.flows_ended = True  # Without the agent, idle connections do not show in the count.
    rig.load(text, 0.1)
    heartbeats(rig, 10, B)
    assert rig.open_flows() == {A, B}


def test_on_failure_reset_also_applies_to_an_agent_that_leaves(rig: Rig) -> None:
    rig.load(web('on_failure = "reset"'))
    heartbeats(rig, 3, A, B)
    rig.loop.run_until_complete(rig.lb.heartbeats.goodbye(NodeInfo(A, A)))
    rig.wait(0.1)
    assert rig.open_flows() == {B}


def test_with_an_older_load_balancer_the_log_gets_no_new_fields(rig: Rig) -> None:
    rig.load(CHECK_VARIANTS["two ports"], 2)
    rig.answer = only_a(stopping)
    rig.wait(7)
    assert rig.open_flows() == {A, B}
    rig.consensus.connected = frozenset({ME})
    commit(rig, Announce(0, "10.0.0.2:9090", "", "0.4.0", rig.lb.me.shared, False, False, (ME,)))
    assert rig.open_flows() == {B}
    before = len(rig.consensus.log)
    rig.answer = lambda *_: REFUSED
    rig.wait(7)
    assert (rig.serving(), rig.open_flows()) == (set(), set())
    reports = [proposal.command for proposal in rig.consensus.log[before:]]
    assert {type(report) for report in reports} == {Report, ReportMembers}
    assert "efus" not in repr(reports).replace("refusing=()", "")


def test_an_entry_for_a_live_machine_that_is_committed_late_is_withdrawn(rig: Rig) -> None:
    rig.load(WEB + BOTH)
    commit(rig, ReportMembers(0, ME, (), (RefusingPorts(A, MACHINE, ALL_PORTS),)))
    rig.wait(1)
    assert rig.lb.state.nodes[A].refusing == ()


def test_events_name_the_service_and_the_reason(rig: Rig) -> None:
    rig.load('service = [{ name = "web", port = 80 }, { name = "mail", port = 25 }]\n' + BOTH, 2)
    rig.answer = only_a(stopping)
    rig.wait(7)
    causes = [event.cause for event in rig.lb.state.transitions if event.after == "failed"]
    assert "its check for mail says down: tcp 25: Connection refused" in causes
    assert any(cause.endswith("Connection refused; it is out of web, mail; open connections go on") for cause in causes)
    assert all(decode(encode(proposal)) == proposal for proposal in rig.consensus.log)


# These tests cover the timing of a single check.

TIMED = '{ http = "/", interval = "3s", fall = 3, rise = 2 }'


@LONG
@pytest.mark.parametrize("text", [web(f"check = {TIMED}") + BOTH, f"{WEB}{BOTH}node_health.check = {TIMED}"])
def test_three_failures_at_three_seconds_survive_eight_slow_seconds(rig: Rig, text: str) -> None:
    rig.load(text, 2)
    for _ in range(8):  # Each round starts at another moment between two checks.
        rig.answer = only_a(dead)
        rig.wait(8)
        rig.answer = only_a(lambda _: PASSING)
        rig.wait(6.4)
    assert rig.failures() == []
    rig.answer = only_a(dead)
    rig.wait(18.2)
    assert rig.serving() == {B}


@LONG
@pytest.mark.parametrize("where", ["check = {}", "node_health.check = {}"])
@pytest.mark.parametrize(("interval_s", "fall", "rise"), [(0.2, 2, 1), (1, 1, 5), (20, 2, 2), (2, 10, 3)])
def test_a_check_falls_and_rises_by_its_own_counts(
    rig: Rig, where: str, interval_s: float, fall: int, rise: int
) -> None:
    check = where.format(f'{{ http = "/", interval = "{int(1_000 * interval_s)}ms", fall = {fall}, rise = {rise} }}')
    rig.load(web(check) + BOTH if check.startswith("check") else WEB + BOTH + check, 1 + rise * interval_s)
    for result, count, after in ((UNAVAILABLE, fall, {B}), (PASSING, rise, {A, B})):
        asked: list[float] = []

        def answer(check: Check, result: Result = result, asked: list[float] = asked) -> Result:
            asked += [rig.loop.time()] * bool(check.http)
            return result if check.http else PASSING

        rig.answer = only_a(answer)
        while rig.serving() != after:
            assert len(asked) <= count
            rig.wait(0.1)
        assert len(asked) == count
        assert asked[-1] - asked[0] == pytest.approx((count - 1) * interval_s, abs=0.1)
        assert rig.loop.time() - asked[-1] < 0.2


def test_a_short_timeout_does_not_delay_a_failure(rig: Rig) -> None:
    rig.load(WEB + BOTH + 'node_health.check = { tcp = 80, timeout = "200ms" }', 1.6)
    rig.answer = only_a(dead)
    rig.wait(3.7)  # The last good result came at the start.
    assert rig.serving() == {B}


def test_gale_node_counts_its_probes() -> None:
    prober, serving = Prober(Check(tcp=80, rise=2, fall=3), 1, 1), ""
    for result in "++--+---+-++":
        prober.record_result(None if result == "+" else "why")
        serving += "+" if prober.serving else "-"
    assert serving == "+++++++----+"
