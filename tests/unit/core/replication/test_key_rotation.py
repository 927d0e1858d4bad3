"""Tests that a removed load balancer's key stops being valid, while the others keep understanding each other."""

from dataclasses import replace
from itertools import pairwise

import pytest

import gale
from gale.core.floating.link_check import Beacons
from gale.core.replication.key_rotation import keys_in_force
from gale.core.replication.next_proposal import next_proposal
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import RotateKey
from gale.core.state.outcome import Applied, Rejected
from tests.unit.core.floating.log import ALL, A, B, Log, announce


def states_after_removal(log: Log, key: str = "removed") -> list[ClusterState]:
    """Revoke a certificate, and return all states of the next three minutes."""
    log.state = replace(log.state, revoked=log.state.revoked | {key})
    states, me, begin_ms = [log.state], announce(A, leads=True), log.state.clock_ms
    alive = {address for address in ALL if log.state.load_balancers[address].alive}
    for now_ms in range(begin_ms, begin_ms + 180_000, 5_000):
        command = next_proposal(
            log.state,
            replace(me, version=gale.__version__),
            leads=True,
            connected=alive,
            time_ms=now_ms,
            secret=now_ms.to_bytes(32),
        )
        if command:
            assert isinstance(command, RotateKey)
            assert isinstance(log.put(command), Applied)
            assert isinstance(log.put(command), Rejected)
            states.append(log.state)
    return states


def have_contact(one: ClusterState, other: ClusterState) -> bool:
    ends, received = [(Beacons("a"), one), (Beacons("b"), other)], list[bytes]()
    for now_ms, (beacons, state) in enumerate(ends * 2):
        received = [beacons.next_round(received, state.secret, now_ms, b"reach", keys_in_force(state))]
    return all(beacons.has_contact and beacons.reaches for beacons, _ in ends)


def change(log: Log, address: str, **changes: object) -> None:
    known = log.state.load_balancers
    log.state = replace(log.state, load_balancers={**known, address: replace(known[address], **changes)})


@pytest.fixture
def log() -> Log:
    log = Log()
    for address in ALL:
        change(log, address, version=gale.__version__)
    return log


def test_each_removal_ends_the_old_key_without_a_gap(log: Log) -> None:
    for key in ("first", "second"):
        states = states_after_removal(log, key)
        assert not have_contact(states[0], states[-1])
        assert all(have_contact(*pair) for pair in pairwise(states))
        assert states[-1].clock_ms - states[-2].clock_ms > 69_000, "cookies are valid for this long"
        assert states[-1].signing.other == states[-1].signing.current
        assert states[-1].secret == states[0].secret
        assert repr(states[-1].signing.current) not in repr(states[-1])


@pytest.mark.parametrize("obstacle", [{"alive": False}, {"version": "0.6.0"}])
def test_the_change_waits_until_all_can_follow(log: Log, obstacle: dict[str, object]) -> None:
    change(log, B, **obstacle)
    (before,) = states_after_removal(log)
    change(log, B, alive=True, version=gale.__version__)
    assert not have_contact(before, states_after_removal(log)[-1])


def test_a_downgraded_load_balancer_is_understood(log: Log) -> None:
    before, *_ = states_after_removal(log)
    change(log, B, version="0.6.0")
    assert have_contact(before, log.state)
