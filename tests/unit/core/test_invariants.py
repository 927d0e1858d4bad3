"""Tests the invariants of the state, after each command in long random logs."""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gale.codec.commands import decode, encode
from gale.core.forwarding.plan import plan
from gale.core.forwarding.view import View
from gale.core.health.node_health import HealthChange, health_change, screen_report
from gale.core.state.cluster_state import MAX_TRANSITIONS, ClusterState, NodeInfo, Phase
from gale.core.state.commands import Command, Report, SetClock
from gale.core.state.outcome import Applied
from tests.support.fakes import after
from tests.unit.states import A, B, C, announce, applied, from_snapshot
from tests.unit.strategies import PLAIN, commands, proposed, put

logs = st.lists(commands, max_size=30)
slow = settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])


def started() -> ClusterState:
    """Return a state with three load balancers that agree, so that most generated reports count."""
    return applied(ClusterState(), announce(A, PLAIN, leads=True), announce(B, PLAIN), announce(C, PLAIN))


def run(log: Sequence[Command]) -> list[ClusterState]:
    states = [started()]
    for command in log:
        states.append(put(states[-1], command)[0])
    return states


def takes_part(info: NodeInfo, service: str) -> bool:
    return (not info.services or service in info.services) and (service != "web6" or info.address6 != "")


@slow
@given(logs)
def test_every_routing_node_of_a_service_has_its_share_and_no_other_node_has_a_slot(log: list[Command]) -> None:
    for state in run(log):
        for name, table in state.tables.items():
            held = Counter(memoryview(table.owners).cast("H"))
            weights = {
                node.number: node.weight
                for node in state.nodes.values()
                if node.phase is Phase.ROUTING and takes_part(node.info, name)
            }
            assert state.view().owners(name) <= weights.keys()
            total, slots = sum(weights.values()), held.total()
            assert all(abs(held[number] * total - slots * weight) < total for number, weight in weights.items())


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
        given = [address for addresses in state.view().nodes.values() for address in addresses if address]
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
        changed = (old.nodes, old.slots) != (new.nodes, new.slots)
        assert state.generation == before.generation + (changed or state.bans is not before.bans)


@slow
@given(logs)
def test_every_change_of_phase_is_recorded_in_order(log: list[Command]) -> None:
    states = run(log)
    for before, state in pairwise(states):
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
