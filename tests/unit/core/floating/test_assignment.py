"""Tests how floating addresses are assigned: the leader's decisions, and their effect on the state."""

from dataclasses import replace
from typing import Any

import pytest

from gale.core.admin.admin_commands import why_command_unsupported
from gale.core.cluster.roster import LEAVING, VOTER, Roster, RosterEntry
from gale.core.config.shared_config import FloatingAddress, Service, SharedConfig
from gale.core.floating.assignment import (
    REPORTS_MS,
    SETTLED_MS,
    SOURCELESS_MS,
    STARTUP_GRACE_MS,
    LoadBalancerReadiness,
    assignment,
)
from gale.core.floating.confirmation import STARTS, STOPS, STOPS_UNCONFIRMED, Confirmation, Move, must_confirm
from gale.core.floating.reach import Failure, Reach, Span
from gale.core.replication.next_proposal import next_proposal
from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import (
    Assign,
    AuditInfo,
    Command,
    DrainLoadBalancer,
    MoveAddress,
    Release,
    SetAlive,
    ShareSecret,
)
from gale.core.state.outcome import Applied, Rejected
from tests.unit.core.floating.log import ALL, ONE, SECRET, SHARED, TERM, TWO, A, B, C, Log, announce
from tests.unit.states import rejection
from tests.unit.strategies import configure


def held(configured: bool = True) -> Log:
    """Return a log in which A holds the first address, and B the second."""
    log = Log(configured=configured)
    log.give(ONE, A)
    log.give(TWO, B)
    return log


def ready(*eligible: str, ms: int = 0, **facts: Any) -> LoadBalancerReadiness:
    """Return the leader's view in which these load balancers have been eligible for `ms`."""
    return LoadBalancerReadiness(dict.fromkeys(eligible, ms), **facts)


def beside_0_2(state: ClusterState) -> ClusterState:
    old = replace(state.load_balancers[B], version="0.2.0")
    return replace(state, load_balancers={**state.load_balancers, B: old})


def proposal_of(state: ClusterState, shared: SharedConfig = SHARED, secret: bytes = b"") -> Command | None:
    """Return what the leader A proposes next, if its file has this configuration."""
    return next_proposal(
        state, announce(A, shared, leads=True), leads=True, connected=set(ALL), time_ms=5, secret=secret
    )


def test_a_new_address_has_no_holder_until_the_leader_gives_it_away() -> None:
    log = Log()
    assert log.state.floating == {ONE.name: Floating(index=1), TWO.name: Floating(index=1)}
    log.give(ONE, B)
    assert log.state.floating[ONE.name] == Floating(B, log.index)
    event = log.state.transitions[-1]
    assert (event.subject, event.before, event.after, event.cause) == (f"address {ONE.name}", "none", B, "it is new")


@pytest.mark.parametrize(("was", "term"), [(0, TERM), (3, TERM), (5, TERM - 1), (5, TERM + 1)])
def test_an_assignment_that_comes_late_has_no_effect(was: int, term: int) -> None:
    log = held()
    assert log.state.floating[ONE.name].index == 5
    before = log.state.floating
    outcome = log.put(Assign(0, ONE.name, was, C, term, True, "silent for 610 ms"))
    assert outcome == Rejected(f"address {ONE.name} has changed since")
    assert log.state.floating == before


def test_a_planned_move_waits_for_the_holder() -> None:
    log = held()
    assert log.put(Release(0, A, ONE.name, 5)) == Rejected(f"no move of address {ONE.name} is planned")
    assert isinstance(log.put(MoveAddress(0, "2001:db8::10", C, AuditInfo("anna", "new disks"))), Applied)
    moving = log.state.floating[ONE.name]
    assert (moving.holder, moving.index, moving.to) == (A, 5, C)
    event = log.state.transitions[-1]
    assert (event.before, event.after, event.who) == (A, f"to be {C}", "anna")
    assert isinstance(log.put(Release(0, B, ONE.name, 5)), Rejected)
    assert isinstance(log.put(Release(0, A, ONE.name, 4)), Rejected)
    assert isinstance(log.put(Release(0, A, ONE.name, 5)), Applied)
    assert log.state.floating[ONE.name] == Floating(C, log.index, ordered=True)
    event = log.state.transitions[-1]
    assert (event.before, event.after, event.cause) == (A, C, "an operator moves it: new disks")


def test_a_move_back_gives_the_holder_a_new_index() -> None:
    """The holder may have stopped answering already, and its release may still be in flight."""
    log = held()
    log.put(MoveAddress(0, ONE.name, C))
    log.put(MoveAddress(0, ONE.name, A))
    assert log.state.floating[ONE.name] == Floating(A, log.index, ordered=True)
    assert isinstance(log.put(Release(0, A, ONE.name, 5)), Rejected)


@pytest.mark.parametrize(
    ("order", "words"),
    [
        (
            MoveAddress(0, "203.0.113.99", B),
            "203.0.113.99 is not a floating address: there are 203.0.113.10, 203.0.113.11",
        ),
        (MoveAddress(0, ONE.name, "10.0.0.9:9090"), "no load balancer is at 10.0.0.9:9090"),
        (MoveAddress(0, ONE.name, C), f"load balancer {C} is drained"),
        (DrainLoadBalancer(0, "10.0.0.9:9090", True), "no load balancer is at 10.0.0.9:9090"),
    ],
)
def test_an_invalid_command_is_refused(order: Command, words: str) -> None:
    log = held()
    log.put(DrainLoadBalancer(0, C, True))
    before = log.state.floating, log.state.drained
    outcome = log.put(order)
    assert words in rejection(outcome)
    assert (log.state.floating, log.state.drained) == before


@pytest.mark.parametrize(
    "edited",
    [
        replace(ONE, public=("203.0.113.9", *ONE.public)),
        replace(ONE, public=ONE.public[1:]),
        replace(ONE, public=("203.0.113.9",)),
        replace(ONE, ranges=("203.0.113.64/26",)),
        replace(ONE, public=(), ranges=("203.0.113.9-203.0.113.10",), source=("10.0.0.112",)),
        replace(ONE, source=("10.0.0.112", "fd00::112")),
    ],
)
def test_an_edited_table_keeps_its_assignment(edited: FloatingAddress) -> None:
    log = held()
    before = log.state.floating
    assert isinstance(log.put(configure(replace(SHARED, floating=(TWO, edited)))), Applied)
    assert log.state.floating == {edited.name: before[ONE.name], TWO.name: before[TWO.name]}
    assert assignment(log.state, ONE, A) == before[ONE.name], "the data plane may not have the edit yet"


def test_no_two_tables_share_an_assignment_after_a_split_or_a_merger() -> None:
    log = held()
    before = log.state.floating
    leaving, staying = FloatingAddress(ONE.public[:1], ("10.0.0.112",)), replace(ONE, public=ONE.public[1:])
    log.put(configure(replace(SHARED, floating=(leaving, staying, TWO))))
    new = Floating(index=log.index)
    assert log.state.floating == {leaving.name: new, staying.name: before[ONE.name], TWO.name: before[TWO.name]}
    log.put(configure(replace(SHARED, floating=(replace(TWO, public=(*TWO.public, *ONE.public)),))))
    assert log.state.floating == {TWO.name: before[TWO.name]}


def test_beside_an_older_version_an_edited_table_is_a_new_one() -> None:
    log = held()
    log.put(announce(C, version="0.9.0"))
    moved = replace(ONE, source=("10.0.0.112", "fd00::110"))
    log.put(configure(replace(SHARED, floating=(moved, replace(TWO, prefer="10.0.0.3")))))
    assert log.state.floating == {ONE.name: Floating(index=log.index), TWO.name: Floating(B, 6)}
    log.put(configure(replace(SHARED, floating=())))
    assert log.state.floating == {}


def test_the_leader_gives_new_addresses_to_those_with_the_fewest() -> None:
    log = Log()
    everybody = ready(*ALL, ended_ms={ONE.name: REPORTS_MS, TWO.name: REPORTS_MS})
    assert log.decide(everybody) == (ONE.name, A, True, "it is new")
    log.give(ONE, A)
    assert log.decide(replace(everybody, ended_ms={TWO.name: REPORTS_MS})) == (TWO.name, B, True, "it is new")


def test_new_addresses_wait_for_load_balancers_that_start() -> None:
    log = Log()
    assert log.decide(ready(B, ms=STARTUP_GRACE_MS, ended_ms={ONE.name: STARTUP_GRACE_MS - 1})) is None
    waited = ready(B, ms=STARTUP_GRACE_MS, ended_ms={ONE.name: STARTUP_GRACE_MS})
    assert log.decide(waited) == (ONE.name, B, True, "it is new")


def test_the_first_load_balancer_to_finish_a_slow_start_does_not_get_all_addresses() -> None:
    log = Log()
    first = ready(B, ms=STARTUP_GRACE_MS - 1, ended_ms={ONE.name: 3 * STARTUP_GRACE_MS})
    assert log.decide(first) is None
    for dead in (A, C):
        log.put(SetAlive(0, dead, False))
    assert log.decide(first) == (ONE.name, B, True, "it is new"), "nobody is left to wait for"


def test_an_address_leaves_a_silent_holder_and_no_other() -> None:
    log = held()
    assert log.decide(ready(*ALL)) is None
    assert log.decide(ready(B, C, ended_ms={ONE.name: 523})) == (ONE.name, C, True, "silent for 523 ms")
    assert log.decide(ready(ended_ms={ONE.name: 523})) is None
    assert log.decide(ready(*ALL, ended_ms={ONE.name: 523})) is None  # The holder is back.
    back = ready(*ALL, ended_ms={ONE.name: 523}, withheld={ONE.name})
    assert log.decide(back) == (ONE.name, A, True, "silent for 523 ms")


def test_an_address_moves_away_from_a_drained_or_ineligible_holder() -> None:
    log = held()
    ineligible = ready(B, C, ineligible={A: "its public interface has no carrier"})
    assert log.decide(ineligible) == (ONE.name, C, False, "its public interface has no carrier")
    assert log.decide(ready(ineligible=ineligible.ineligible)) is None
    log.put(DrainLoadBalancer(0, A, True))
    assert log.decide(ready(*ALL)) == (ONE.name, C, False, "it is drained")
    log.put(DrainLoadBalancer(0, C, True))
    assert log.decide(ready(*ALL)) == (ONE.name, B, False, "it is drained")
    log.put(MoveAddress(0, ONE.name, B))
    assert log.decide(ready(*ALL)) is None  # The move is in progress.


def test_an_address_returns_to_the_one_it_prefers_unless_an_operator_moved_it() -> None:
    log = Log(replace(SHARED, floating=(replace(ONE, prefer="10.0.0.3"),)))
    log.give(ONE, A)
    assert log.decide(ready(*ALL, ms=SETTLED_MS - 1)) is None
    settled = ready(*ALL, ms=SETTLED_MS)
    assert log.decide(settled) == (ONE.name, C, False, "it prefers 10.0.0.3")
    log.put(MoveAddress(0, ONE.name, B))
    log.put(Release(0, A, ONE.name, log.state.floating[ONE.name].index))
    assert log.decide(settled) is None


def test_with_routes_a_load_balancer_without_a_source_gets_one() -> None:
    shared = SharedConfig(floating=(replace(ONE, routed=True), replace(TWO, public=(), routed=True)))
    log = Log(shared)
    for address in shared.floating:
        log.give(address, A)
    assert log.decide(LoadBalancerReadiness(eligible_ms={A: SETTLED_MS, B: SOURCELESS_MS - 1})) is None
    waited = LoadBalancerReadiness(eligible_ms={A: SETTLED_MS, B: SOURCELESS_MS})
    assert log.decide(waited) == ("10.0.0.110", B, False, f"{B} has none")
    log.give(shared.floating[0], B)
    assert log.decide(ready(*ALL, ms=SETTLED_MS)) is None, "a third one has none, others one each"


def test_with_routes_a_preference_takes_no_machines_last_source() -> None:
    tables = tuple(replace(table, routed=True, prefer=A.partition(":")[0]) for table in (ONE, replace(TWO, public=())))
    log = Log(SharedConfig(floating=tables))
    for table, holder in zip(tables, (A, B), strict=True):
        log.give(table, holder)
    assert log.decide(ready(A, B, ms=SETTLED_MS)) is None


def test_with_routes_a_table_without_a_source_does_not_replace_one() -> None:
    bare = replace(ONE, public=("203.0.113.99",), source=(), routed=True)
    log = Log(SharedConfig(floating=(bare, replace(ONE, routed=True), replace(TWO, public=(), routed=True))))
    for address in log.state.shared.floating:
        log.give(address, B if address == bare else A)
    decision = log.decide(ready(A, B, ms=SETTLED_MS))
    assert decision == ("10.0.0.110", B, False, f"{B} has none")


@pytest.mark.parametrize(("routed", "expected"), [(False, [B]), (True, [B, C])])
def test_with_routes_everybody_who_gets_clients_must_confirm_a_move(routed: bool, expected: list[str]) -> None:
    shared = SharedConfig(floating=(replace(ONE, routed=routed), replace(TWO, routed=routed)))
    log = Log(shared)
    for name in ALL:
        log.put(announce(name, shared, leads=name == A, version="0.6.0"))
    log.give(shared.floating[0], A)
    log.give(shared.floating[1], C)
    assert must_confirm(log.state, Move(shared.floating[0].name, A, B)) == expected


def test_another_file_keeps_an_address_away_until_the_log_has_the_configuration() -> None:
    log = held(configured=False)
    log.put(announce(C, replace(SHARED, floating=(replace(ONE, source=("10.0.0.113",)), TWO))))
    assert log.decide(ready(B, C, ended_ms={ONE.name: 610})) == (ONE.name, B, True, "silent for 610 ms")
    log.put(configure(SHARED))
    assert log.decide(ready(B, C, ended_ms={ONE.name: 610})) == (ONE.name, C, True, "silent for 610 ms")


def test_floating_addresses_wait_until_no_load_balancer_runs_0_2() -> None:
    """They would skip the commands, and their states would differ."""
    state = Log(SharedConfig(), configured=False).state
    assert proposal_of(beside_0_2(state)) is None
    assert why_command_unsupported(beside_0_2(state), MoveAddress(0, ONE.name, B))
    assert why_command_unsupported(beside_0_2(state), DrainLoadBalancer(0, B, True))
    assert proposal_of(state).shared.floating == SHARED.floating
    # A load balancer that is downgraded to 0.2 takes no address away from the others.
    assert proposal_of(beside_0_2(held().state)) is None


def test_new_keys_are_not_announced_while_an_older_version_runs() -> None:
    """They would drop them, and their states would differ."""
    state = Log(SharedConfig(), configured=False).state
    shared = SharedConfig(services=(Service("web", 80, 80, affinity="client"),))
    assert proposal_of(beside_0_2(state), shared).shared.services == (Service("web", 80, 80),)
    assert proposal_of(state, shared).shared.services == shared.services


def test_the_leader_chooses_one_secret_before_it_gives_addresses_away_and_never_shows_it() -> None:
    log = Log()
    log.state = replace(log.state, secret=b"")
    readiness = ready(*ALL, ended_ms={ONE.name: REPORTS_MS, TWO.name: REPORTS_MS})
    assert log.decide(readiness) is None
    assert not next_proposal(log.state, announce(A, leads=True), leads=False, connected=ALL, time_ms=5, secret=SECRET)
    command = proposal_of(log.state, secret=SECRET)
    assert command == ShareSecret(5, SECRET)
    assert isinstance(log.put(ShareSecret(5, b"short")), Rejected)
    outcomes = [log.put(ShareSecret(5, secret)) for secret in (SECRET, SECRET, SECRET[::-1])]
    assert ([type(outcome) for outcome in outcomes], log.state.secret) == ([Applied, Rejected, Rejected], SECRET)
    shown = repr((command, log.state, log.state.transitions, outcomes))
    assert repr(SECRET)[2:-1] not in shown
    assert SECRET.hex() not in shown
    assert proposal_of(log.state, secret=SECRET[::-1]) is None
    assert log.decide(readiness) is not None


def test_no_secret_is_proposed_without_floating_addresses_or_beside_version_0_2() -> None:
    for state, shared in ((beside_0_2(Log().state), SHARED), (Log(SharedConfig()).state, SharedConfig())):
        assert proposal_of(replace(state, secret=b""), shared, SECRET) is None


def one_address() -> Log:
    log = Log(SharedConfig(floating=(ONE,)))
    log.give(ONE, A)
    return log


@pytest.mark.parametrize(
    ("lags_ms", "holder"),
    [({}, B), ({B: 5_000}, C), ({B: 2_100, C: 1_900}, B), ({B: 9_000, C: 1_900}, C)],
    ids=["both are current", "one was cut off", "the holder is silent for both", "both lag, one much more"],
)
def test_a_failover_prefers_the_load_balancer_that_has_the_flows(lags_ms: dict[str, int], holder: str) -> None:
    readiness = ready(B, C, ended_ms={ONE.name: 700}, flows_lag_ms=lags_ms)
    assert one_address().decide(readiness)[1] == holder


def test_a_load_balancer_that_has_just_returned_is_the_last_choice() -> None:
    log, returned = one_address(), {A: SETTLED_MS, B: 200, C: SETTLED_MS}
    failover = LoadBalancerReadiness({B: 200, C: SETTLED_MS}, ended_ms={ONE.name: 700})
    assert log.decide(failover)[1] == C
    assert log.decide(replace(failover, eligible_ms={B: 200}))[1] == B
    assert log.decide(replace(failover, flows_lag_ms={C: 5_000}))[1] == B
    log.put(DrainLoadBalancer(0, A, True))
    assert log.decide(LoadBalancerReadiness(returned))[1] == C


@pytest.mark.parametrize("cause", ["drain", "remove", "stop", "prefer", "fewer servers"])
def test_a_move_that_can_wait_needs_the_confirmation_of_its_target(cause: str) -> None:
    log = Log(SharedConfig(floating=(replace(ONE, prefer="10.0.0.2" if cause == "prefer" else ""),)))
    log.give(ONE, A)
    readiness, reaches = ready(*ALL, ms=SETTLED_MS), []
    if cause == "drain":
        log.put(DrainLoadBalancer(0, A, True))
    elif cause == "remove":
        roster = Roster()
        for name in ALL:
            roster = roster.with_entry(RosterEntry(name, name, LEAVING if name == A else VOTER))
        log.state = replace(log.state, roster=roster)
    elif cause == "stop":
        readiness = ready(B, C, ineligible={A: STOPS})
    elif cause == "fewer servers":
        reaches = [Reach(A, servers=Span(1, 1)), Reach(B, servers=Span(2, 2))]

    def target() -> str | None:
        decision = log.decide(readiness, *reaches)
        return decision and decision[1]

    assert target() == B
    log.confirmations[B] = Confirmation.AWAITED
    assert target() is None
    log.confirmations[B] = Confirmation.OVERDUE
    assert target() == (None if cause == "prefer" else C)
    log.confirmations[C] = Confirmation.OVERDUE
    assert target() is None
    assert log.decide(readiness, Reach(A, any_server=Span(0, 0)), Reach(B, any_server=Span(1, 1))), "it cannot serve"
    for reason in ("eth1 has no carrier", STOPS_UNCONFIRMED):
        assert log.decide(ready(B, C, ineligible={A: reason}))


def test_only_a_lasting_difference_between_load_balancers_moves_an_address() -> None:
    log, readiness = one_address(), ready(A, B)

    def move(holder: Span, standby: Span) -> object:
        return log.decide(readiness, Reach(A, any_server=holder), Reach(B, any_server=standby))

    assert move(Span(0, 0), Span(1, 1)) == (ONE.name, B, False, "it reaches no server")
    assert not any(move(Span(0, 0), standby) for standby in (Span(0, 0), Span(0, 1), Span()))
    assert not any(move(holder, Span(1, 1)) for holder in (Span(0, 1), Span()))


def test_a_drain_does_not_send_the_address_where_it_cannot_work_and_is_undone_if_it_did() -> None:
    log, readiness = one_address(), ready(A, B)
    log.put(DrainLoadBalancer(0, A, True))
    assert log.decide(readiness, Reach(A, public=Span(2, 2)), Reach(B, public=Span(0, 0))) is None
    log.give(ONE, B)
    failure = Failure(0, False, log.index, 0)
    assert log.decide(readiness, Reach(B, failures=(failure,)))[1] == A
    log.give(ONE, A)
    assert log.decide(readiness, Reach(B, failures=(replace(failure, is_old=True),))) is None
    log.give(ONE, B)
    assert log.decide(readiness, Reach(B, failures=(failure,))) is None, "an earlier failure does not end a new attempt"


def test_the_best_candidate_replaces_a_dead_holder_even_if_all_are_impaired() -> None:
    log = one_address()
    readiness = ready(C, ineligible={B: "eth2 has no carrier"}, ended_ms={ONE.name: 700})
    log.put(DrainLoadBalancer(0, C, True))
    assert log.decide(readiness)[1] == C
    assert log.decide(replace(readiness, eligible_ms={}))[1] == B
    assert log.decide(replace(readiness, eligible_ms={}, without_grants={B})) is None


def test_a_new_address_waits_for_the_machine_on_which_keepalived_has_it() -> None:
    log, master = Log(), Reach(C, on_interface=(0,))
    assert log.decide(ready(*ALL, ended_ms={ONE.name: REPORTS_MS - 1})) is None
    waited = ready(A, B, ms=SETTLED_MS, ineligible={C: STARTS}, ended_ms={ONE.name: SETTLED_MS})
    assert log.decide(waited, master) is None
    assert log.decide(replace(waited, ineligible={C: "eth0 is down"}), master)[1] == A
    assert log.decide(replace(waited, eligible_ms=dict.fromkeys(ALL, 0), ineligible={}), master)[1] == C


def test_an_address_follows_keepalived_only_to_a_machine_that_can_serve() -> None:
    log, master, everybody = held(), Reach(C, on_interface=(0,)), ready(*ALL)
    assert log.decide(everybody, master)[:3] == (ONE.name, C, False)
    assert log.decide(everybody, master, Reach(A, on_interface=(0,))) is None
    assert log.decide(everybody, replace(master, any_server=Span(0, 0)), Reach(A, any_server=Span(1, 1))) is None
    assert log.decide(ready(A, B, ineligible={C: "eth0 is down"}), master) is None
