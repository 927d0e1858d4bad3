"""Tests the order in which load balancers replace their programs, and the limits of their waits."""

import pytest

import gale
from gale.core.config.shared_config import SharedConfig
from gale.core.floating.swap_turns import ANSWER_MS, IDLE, PREPARING, SWAPPING, TURN_MS, SwapReport, awaited
from gale.core.state.cluster_state import ClusterState, Floating, LoadBalancer

A, B, C = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
BEGAN_MS, COMMIT = 100_000, 7


def waits_for(
    me: str,
    stages: dict[str, int | None],
    *,
    holders: tuple[str, ...] = (),
    new_holders: tuple[str, ...] = (),
    waited_ms: int = 0,
    age_ms: int = 0,
    applied: int = COMMIT,
) -> str:
    """Return the awaited peer. One whose stage is None has never reported, and `new_holders` hold new addresses."""
    state = ClusterState(
        load_balancers={name: LoadBalancer(name, "", gale.__version__, SharedConfig()) for name in (me, *stages)},
        floating={f"address of {name}": Floating(name) for name in (*holders, *new_holders)},
    )
    now_ms = BEGAN_MS + waited_ms
    heard = {name: SwapReport(now_ms - age_ms, stage, applied) for name, stage in stages.items() if stage is not None}
    served = {f"address of {name}" for name in holders}
    return awaited(state, served, me, SwapReport(BEGAN_MS, PREPARING, COMMIT), heard, now_ms)


@pytest.mark.parametrize(
    ("holders", "order"), [((), [A, B, C]), ((A,), [B, C, A]), ((A, B), [C, A, B]), ((A, B, C), [A, B, C])]
)
def test_one_goes_at_a_time_and_holders_go_last(holders: tuple[str, ...], order: list[str]) -> None:
    stages = dict.fromkeys((A, B, C), PREPARING)

    def free() -> list[str]:
        waiting = (name for name, stage in stages.items() if stage == PREPARING)
        return [
            me for me in waiting if not waits_for(me, {n: s for n, s in stages.items() if n != me}, holders=holders)
        ]

    for name in order:
        assert free() == [name]
        stages[name] = SWAPPING
        assert free() == []
        stages[name] = IDLE


def test_a_single_load_balancer_does_not_wait() -> None:
    assert not waits_for(A, {}, holders=(A,))


def test_an_address_that_only_the_new_programs_have_does_not_change_the_order() -> None:
    assert waits_for(A, {B: PREPARING}, holders=(A,), new_holders=(B,)) == B
    assert not waits_for(B, {A: PREPARING}, holders=(A,), new_holders=(B,))


def test_a_peer_that_needs_no_turn_delays_nobody() -> None:
    assert not waits_for(B, {A: IDLE})


def test_the_holder_waits_briefly_for_a_standby_that_has_not_applied_the_commit() -> None:
    assert waits_for(A, {B: IDLE}, holders=(A,), applied=COMMIT - 1) == B
    assert not waits_for(A, {B: IDLE}, holders=(A,), applied=COMMIT - 1, waited_ms=ANSWER_MS)


def test_a_dead_or_older_peer_delays_only_those_after_it_and_only_briefly() -> None:
    assert waits_for(B, {A: None}) == A
    assert not waits_for(B, {A: None}, waited_ms=ANSWER_MS)
    assert not waits_for(A, {B: None})


def test_a_peer_that_dies_while_it_loads_is_soon_ignored() -> None:
    assert not waits_for(B, {A: PREPARING}, waited_ms=2 * ANSWER_MS, age_ms=2 * ANSWER_MS)


def test_a_peer_that_swaps_keeps_its_turn_through_a_silence_even_if_it_went_out_of_order() -> None:
    assert waits_for(A, {B: SWAPPING}, waited_ms=TURN_MS - 1, age_ms=TURN_MS - 1) == B
    assert not waits_for(A, {B: SWAPPING}, waited_ms=TURN_MS, age_ms=TURN_MS)


def test_those_who_wait_for_a_hung_peer_still_take_turns() -> None:
    assert waits_for(B, {A: PREPARING, C: PREPARING}, waited_ms=TURN_MS - 1) == A
    assert not waits_for(B, {A: PREPARING, C: PREPARING}, waited_ms=TURN_MS)
    assert waits_for(C, {A: PREPARING, B: PREPARING}, waited_ms=TURN_MS) == B
    assert waits_for(C, {A: PREPARING, B: SWAPPING}, waited_ms=2 * TURN_MS) == B


@pytest.mark.parametrize("stage", [IDLE, PREPARING, SWAPPING, 200])
def test_every_wait_ends_whatever_the_peers_report(stage: int) -> None:
    assert not waits_for(C, {A: stage, B: stage}, waited_ms=3 * TURN_MS, applied=0)
