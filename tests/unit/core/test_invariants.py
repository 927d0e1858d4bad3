"""Tests the invariants of the state, after each command in long random logs."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import fields
from itertools import pairwise

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gale.codec.commands import decode, encode
from gale.core.config.shared_config import Service
from gale.core.forwarding.plan import plan
from gale.core.forwarding.view import View
from gale.core.health.node_health import HealthChange, health_change, screen_report
from gale.core.state.cluster_state import (
    DOWN,
    DRAIN,
    MAX_TRANSITIONS,
    SLOW_START_STEPS,
    Choice,
    ClusterState,
    NodeInfo,
    Phase,
    Votes,
)
from gale.core.state.commands import Command, Configure, Report, ReportMembers, ReportVerdicts, Resolve, SetClock
from gale.core.state.outcome import Applied
from tests.support.fakes import after
from tests.support.rules import has_todays_rules
from tests.unit.states import from_snapshot
from tests.unit.strategies import (
    CHECK_KEY,
    SERVICES,
    changes,
    commands,
    lookups,
    member_reports,
    proposed,
    put,
    started,
    verdicts,
)

logs = st.lists(commands, max_size=30)
slow = settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])


def run(log: Sequence[Command]) -> list[ClusterState]:
    states = [started()]
    for command in log:
        states.append(put(states[-1], command)[0])
    assert all(map(has_todays_rules, states))
    return states


def refusing(state: ClusterState) -> dict[str, object]:
    return {name: node.refusing for name, node in state.nodes.items() if node.refusing}


def takes_part(info: NodeInfo, service: str) -> bool:
    return (not info.services or service in info.services) and (service != "web6" or info.address6 != "")


def expected_weights(state: ClusterState, service: Service) -> dict[int, int]:
    """Return the weights for a service that lists no members and has no check. Backups count only without others."""
    routing = [n for n in state.nodes.values() if n.phase is Phase.ROUTING and takes_part(n.info, service.name)]
    primaries = [node for node in routing if not node.info.backup]
    backups_wait = state.choices.get(service.name, Choice()).waiting is not None
    return {
        node.number: node.weight * (node.slow_start.get(service.name, SLOW_START_STEPS) if service.slow_start_ms else 1)
        for node in (primaries if primaries or backups_wait else routing)
    }


def test_the_generated_commands_take_effect() -> None:
    """A command that is always rejected, or changes nothing, would let every invariant hold."""
    changed: dict[type, set[str]] = defaultdict(set)

    @settings(slow, max_examples=20)
    @given(st.tuples(changes, lookups, member_reports, verdicts))
    def collect(log: Sequence[Command]) -> None:
        for command in log:
            before, state = run([command])
            changed[type(command)] |= {
                f.name for f in fields(state) if getattr(state, f.name) != getattr(before, f.name)
            }

    collect()
    assert changed[Configure] >= {"history", "tables"}
    assert changed[Resolve] >= {"answers", "reference"}
    assert changed[ReportMembers] >= {"nodes", "tables"}
    assert changed[ReportVerdicts] >= {"nodes", "tables"}


@slow
@given(logs)
def test_every_routing_node_of_a_service_has_its_share_and_no_other_node_has_a_slot(log: list[Command]) -> None:
    for state in run(log):
        for name, table in state.tables.items():
            service = state.shared.by_name[name]
            weights = expected_weights(state, service) if service in SERVICES else state.weights(name)
            held = Counter(memoryview(table.owners).cast("H"))
            assert held.keys() - {0} == weights.keys()
            total, slots = sum(weights.values()), held.total()
            assert all(abs(held[number] * total - slots * weight) < total for number, weight in weights.items())
        for node in state.nodes.values():
            if node.results.get(CHECK_KEY, Votes()).result in (DOWN, DRAIN):
                assert node.number not in state.slot_owners("checked")


@slow
@given(logs)
def test_equal_logs_give_equal_states_also_through_the_codec(log: list[Command]) -> None:
    proposals = [proposed(command, 7, epoch=1_753_000_000_000) for command in log]
    decoded = [decode(encode(proposal)) for proposal in proposals]
    assert decoded == proposals
    assert run(log)[-1] == run([proposal.command for proposal in decoded])[-1]


@slow
@given(logs, logs)
def test_a_state_survives_its_snapshot_and_then_evolves_like_the_original(
    log: list[Command], rest: list[Command]
) -> None:
    state = run(log)[-1]
    other = from_snapshot(state)
    assert other == state
    for command in rest:
        (state, outcome), (other, its_outcome) = put(state, command), put(other, command)
        assert (state, outcome) == (other, its_outcome)


@slow
@given(logs)
def test_the_address_index_matches_the_nodes_and_no_number_or_address_is_used_twice(log: list[Command]) -> None:
    for state in run(log):
        numbers = [node.number for node in state.nodes.values()]
        assert len(numbers) == len(set(numbers))
        # A node that only keeps its connections may share its address with its successor.
        given = [address for node in state.nodes.values() if node.phase.forwards for address in node.info.addresses]
        assert len(given) == len(set(given))
        index: dict[str, tuple[str, ...]] = {}
        for name, node in sorted(state.nodes.items()):
            for address in node.info.addresses:
                index[address] = (*index.get(address, ()), name)
        assert state.addresses == index
        for names in index.values():
            assert sum(any(state.nodes[name].checks.values()) for name in names) <= 1


@slow
@given(logs)
def test_phases_agree_with_the_votes_of_the_load_balancers(log: list[Command]) -> None:
    for state in run(log)[1:]:
        for node in state.nodes.values():
            verdict = health_change(
                node.checks, node.info.reports_to, state.voters(), state.shared.health.checks_before_routing
            )
            if node.phase.forwards and node.info.reports_to == 3 and state.transitions:
                assert verdict is not HealthChange.FALLS or node.phase is Phase.DRAINING
            assert node.banned_until_ms is None or node.phase is Phase.BANNED  # A ban may have no end.
            assert node.phase is not Phase.LEFT or not node.checks


@slow
@given(logs)
def test_time_and_generation_never_run_backwards_and_views_are_numbered(log: list[Command]) -> None:
    states = run(log)
    for command, (before, state) in zip(log, pairwise(states), strict=True):
        assert state.clock_ms >= before.clock_ms or isinstance(command, SetClock)
        old, new = before.view(), state.view()
        changed = (
            (old.nodes, old.slots, old.failed) != (new.nodes, new.slots, new.failed)
            or (before.shared.services, before.shared.floating) != (state.shared.services, state.shared.floating)
            or state.bans is not before.bans
        )
        # Refusing ports decide which flows survive a failure, so a change of them counts even before there is one.
        may_change = changed or before.failed != state.failed or refusing(before) != refusing(state)
        assert changed <= state.generation - before.generation <= may_change


@slow
@given(logs)
def test_every_change_of_phase_is_recorded_in_order(log: list[Command]) -> None:
    states = run(log)
    for command, (before, state) in zip(log, pairwise(states), strict=True):
        if isinstance(command, ReportVerdicts):  # It records the reporter's own events, and no others.
            assert {event.identity for event in command.events} <= {event.identity for event in state.transitions}
            continue
        recorded = {t.subject for t in state.transitions if t not in before.transitions}
        for name, node in state.nodes.items():
            if name not in before.nodes or before.nodes[name].phase is not node.phase:
                assert f"node {name}" in recorded
    sequences = [transition.sequence for transition in states[-1].transitions]
    assert sequences == list(range(1, len(sequences) + 1))
    assert len(sequences) <= MAX_TRANSITIONS


@slow
@given(logs)
def test_a_screened_report_is_accepted_completely(log: list[Command]) -> None:
    state = started()
    for command in log:
        if isinstance(command, Report):
            screened, _ = screen_report(state, command)
            state, outcome = put(state, screened)
            assert not isinstance(outcome, Applied) or not outcome.refusals
        else:
            state, _ = put(state, command)


@slow
@given(logs, st.data())
def test_a_plan_cut_off_after_any_write_leaves_no_slot_without_its_node(
    log: list[Command], data: st.DataObject
) -> None:
    views = [View(), *(state.view() for state in run(log))]
    old, new = data.draw(st.sampled_from(views)), views[-1]
    view = old
    for write in plan(old, new):
        view = after(view, write)  # This raises if a slot would refer to a missing node.
        assert all(view.owners(service) <= view.nodes.keys() for service in view.slots)
        rest = view
        for again in plan(view, new):  # A new process that takes over from here reaches the same view.
            rest = after(rest, again)
        assert (rest.nodes, rest.slots) == (new.nodes, new.slots)
    assert (view.nodes, view.slots) == (new.nodes, new.slots)
