"""Tests when leases of floating addresses end, and when an address may be given to another holder."""

import pytest

from gale.core.cluster.patience import USUAL_WAIT, Silence
from gale.core.floating.assignment import LoadBalancerReadiness
from gale.core.floating.lease import EXPIRY_WAIT_MS, LEASE_MS, HeldLeases, LeaseGrant, LeaseGranter, LeaseRequest
from gale.core.floating.swap_turns import SWAPPING, SwapReport
from gale.core.state.cluster_state import ClusterState, Floating
from gale.raft.heartbeat import Heartbeat
from gale.raft.heartbeat import decode_datagram as heartbeat
from gale.raft.heartbeat import encode_datagram as sealed_heartbeat
from gale.raft.lease_messages import LeaseMessage, decode_datagram, encode_datagram

A, B, C = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
ONE, TWO = "203.0.113.10", "203.0.113.11"
STATE = ClusterState(floating={ONE: Floating(B, 5), TWO: Floating(C, 6)})
TERM = 3


def lender(now_ms: int = 10_000) -> LeaseGranter:
    lender = LeaseGranter(TERM, now_ms)
    lender.update(STATE, now_ms)
    return lender


def ask(lender: LeaseGranter, peer: str, now_ms: int, leader_ms: int | None = None, ineligible: str = "") -> LeaseGrant:
    """Send a request from a peer that has received the last grant, and return the reply of a confirmed leader."""
    lender.receive_request(
        peer, LeaseRequest(TERM, 77, now_ms - 1 if leader_ms is None else leader_ms, ineligible), now_ms
    )
    return lender.grant(STATE, peer, now_ms - 40, now_ms)


def test_a_lease_counts_from_the_request_and_the_majority() -> None:
    held = HeldLeases()
    grant = LeaseGrant(TERM, 99_999, request_ms=1_000, age_ms=40, assignments=(5,))
    end_ms = 1_000 - 40 + LEASE_MS
    assert held.take(grant, now_ms=end_ms - 10)
    assert held.until_ms(5) == end_ms
    assert held.until_ms(6) == 0
    assert not held.take(grant, now_ms=end_ms - 5)  # The grant starts no new lease.
    assert not held.take(LeaseGrant(TERM, 99_999, 900, 0, (5,)), end_ms - 4)
    assert held.until_ms(5) == end_ms  # An earlier request does not shorten the lease.
    assert not HeldLeases().take(grant, now_ms=end_ms)  # The grant is read too late.


def test_the_leader_grants_a_lease_only_to_a_holder_that_receives_its_grants() -> None:
    leader = lender()
    assert ask(leader, B, 10_100) == LeaseGrant(TERM, 10_100, 77, 40, (5,))
    assert ask(leader, A, 10_100).assignments == ()
    leader = lender()
    assert ask(leader, B, 10_600, leader_ms=0).assignments == ()
    assert ask(leader, B, 10_700, leader_ms=10_700 - LEASE_MS - 1).assignments == ()
    assert ask(leader, B, 10_800, leader_ms=10_800 - LEASE_MS).assignments == (5,)


def test_no_lease_is_granted_without_a_majority_or_while_the_address_moves() -> None:
    leader = lender()
    ask(leader, B, 10_100)
    assert leader.grant(STATE, B, None, 10_100).assignments == ()
    moving = ClusterState(floating={ONE: Floating(B, 5, to=C)})
    assert leader.grant(moving, B, 10_100, 10_100).assignments == ()
    leader.withhold(ONE, 5)
    assert leader.grant(STATE, B, 10_100, 10_100).assignments == ()
    given_again = ClusterState(floating={ONE: Floating(B, 9)})
    leader.update(given_again, 10_150)
    assert leader.grant(given_again, B, 10_150, 10_150).assignments == (9,)


def test_leases_have_ended_some_time_after_the_last_one() -> None:
    leader = lender()
    ask(leader, B, 10_100)
    for now_ms in range(10_110, 10_100 + EXPIRY_WAIT_MS, 10):
        leader.update(STATE, now_ms)
        ask(leader, C, now_ms)
        assert leader.readiness(now_ms).ended_ms == {}
    now_ms = 10_100 + EXPIRY_WAIT_MS
    ask(leader, C, now_ms)
    assert leader.readiness(now_ms) == LoadBalancerReadiness(
        eligible_ms={C: now_ms - 10_110}, ended_ms={ONE: EXPIRY_WAIT_MS}, withheld=frozenset()
    )


def test_the_slowest_clock_ends_a_lease_before_the_fastest_counts_it_as_ended() -> None:
    twelfth = 1 / 12
    assert LEASE_MS / (1 - twelfth) < EXPIRY_WAIT_MS / (1 + twelfth)


def first_end_ms(leader: LeaseGranter, from_ms: int, silence_at) -> int:
    """Return when the leader first gives up ONE, whose holder has the silence `silence_at(ms since from_ms)`."""
    for now_ms in range(from_ms, from_ms + 3_000):
        leader.update(STATE, now_ms)
        silence = silence_at(now_ms - from_ms)
        if ONE in leader.ended_ms(now_ms, {B: silence} if silence else {}, USUAL_WAIT):
            return now_ms - from_ms
    raise AssertionError("it is never given up")


def granted(lengths_ms: list[int]) -> tuple[LeaseGranter, HeldLeases]:
    """Grant leases of these lengths to B, 50 ms apart and ending at 12,000 ms, without any delay on the network."""
    leader, held = lender(), HeldLeases()
    for now_ms in range(10_000, 12_001, 50):
        leader.update(STATE, now_ms)
        if (left := (12_000 - now_ms) // 50) < len(lengths_ms):
            leader.receive_request(B, LeaseRequest(TERM, now_ms, now_ms), now_ms)
            held.take(leader.grant(STATE, B, now_ms, now_ms, lengths_ms[-1 - left]), now_ms)
    return leader, held


@pytest.mark.parametrize(
    ("silence_at", "after_ms"),
    [
        pytest.param(lambda ms: Silence(ms, ms), 300, id="dead machine"),
        pytest.param(lambda ms: Silence(ms, 0), 1_000, id="starved daemon"),
        pytest.param(lambda ms: Silence(0, 0), 1_000, id="it is heard, but asks for nothing"),
        pytest.param(lambda ms: None, EXPIRY_WAIT_MS, id="killed daemon"),
    ],
)
def test_the_wait_for_a_holder_depends_on_its_silence(silence_at, after_ms: int) -> None:
    leader, _ = granted([250])
    assert first_end_ms(leader, 12_000, silence_at) == after_ms


@pytest.mark.parametrize("lengths_ms", [[250], [333], [400], [400, 250], [400, 250, 250], [250, 400]], ids=str)
def test_no_evidence_ends_an_assignment_before_its_longest_lease(lengths_ms: list[int]) -> None:
    """The holder computes the end as every release does, and both clocks are off by a twelfth."""
    leader, held = granted(lengths_ms)
    lasts_ms = held.until_ms(5) - 12_000
    assert lasts_ms >= lengths_ms[-1]
    assert lasts_ms / (11 / 12) < first_end_ms(leader, 12_000, lambda ms: Silence(9_999, 9_999)) / (13 / 12)


@pytest.mark.parametrize("from_ms", [10_000, 13_000], ids=["new", "stalled"])
def test_a_new_or_stalled_leader_waits_for_full_leases_even_if_the_holder_is_dead(from_ms: int) -> None:
    assert first_end_ms(lender(), from_ms, lambda ms: Silence(9_999, 9_999)) == EXPIRY_WAIT_MS


def test_the_leader_knows_how_long_each_load_balancer_has_been_eligible() -> None:
    leader = lender()
    for now_ms in range(10_000, 11_000, 50):
        ask(leader, A, now_ms)
        ask(leader, B, now_ms, ineligible="eth1 has no carrier")
        if now_ms != 10_500:
            ask(leader, C, now_ms)
    readiness = leader.readiness(11_000)
    assert readiness.eligible_ms == {A: 1_000, C: 1_000}
    assert readiness.ineligible == {B: "eth1 has no carrier"}
    ask(leader, A, 12_000)
    assert leader.readiness(12_000).eligible_ms == {A: 0}  # It was silent in between.


def test_the_leader_knows_when_a_majority_last_confirmed_it() -> None:
    leader = lender()
    assert leader.majority_confirmed_ms(lambda peers: True) is None
    for peer, confirmed_ms in ((A, 10_400), (B, 10_100), (C, 10_300)):
        ask(leader, peer, 10_400, leader_ms=confirmed_ms)
    assert leader.majority_confirmed_ms(lambda peers: True) == 10_400
    assert leader.majority_confirmed_ms(lambda peers: len(peers) >= 2) == 10_300
    assert leader.majority_confirmed_ms(lambda peers: B in peers) == 10_100
    assert leader.majority_confirmed_ms(lambda peers: False) is None


@pytest.mark.parametrize(
    "message",
    [
        LeaseRequest(TERM, 77, 88),
        LeaseRequest(TERM, 77, 88, "eth1 has no carrier"),
        LeaseRequest(TERM, 77, 88, "eth1 has no carrier", flows_lag_ms=5_000),
        LeaseGrant(TERM, 88, 77, 40),
        LeaseGrant(TERM, 88, 77, 40, tuple(range(64))),
        SwapReport(77, SWAPPING, 88),
    ],
)
def test_lease_messages_round_trip_and_are_not_taken_for_heartbeats(message: LeaseMessage) -> None:
    key = b"k" * 32
    datagram = encode_datagram(key, message)
    assert decode_datagram(key, datagram) == message
    assert decode_datagram(b"x" * 32, datagram) is None
    assert decode_datagram(key, datagram[:-1]) is None
    assert heartbeat(key, datagram) is None  # An older version takes them for forged heartbeats.
    assert heartbeat(key, datagram[:64]) is None  # It also reads at most 64 bytes.


def test_heartbeats_are_not_taken_for_lease_messages() -> None:
    key = b"k" * 32
    for asks in (True, False):
        assert decode_datagram(key, sealed_heartbeat(key, Heartbeat(asks, TERM, 77, tcp_silent=True))) is None
    assert decode_datagram(key, b"") is None
