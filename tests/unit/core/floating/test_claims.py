"""Tests who keeps an address that two load balancers have answered for, and what counts as a served client."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gale.core.floating.claims import ServedClients, beats, is_outranked
from gale.core.floating.reach import UNLIMITED, Claim

HOUR, SPLIT = 3_600_000, 12_000
BUSY, IDLE = {"idle_ms": 100}, {"idle_ms": 60_000}
CUT_OFF = {"is_cut_off": True}


@pytest.mark.parametrize(
    ("holder", "standby", "winner"),
    [
        (BUSY, IDLE | CUT_OFF, "holder"),
        (BUSY, BUSY, "holder"),
        (IDLE, IDLE, "holder"),
        (IDLE, BUSY | CUT_OFF, "holder"),
        (BUSY | CUT_OFF, IDLE, "holder"),
        (BUSY | CUT_OFF, BUSY | CUT_OFF, "holder"),
        ({"age_ms": 2_000, **IDLE}, IDLE, "holder"),
        (IDLE, BUSY, "standby"),
        (BUSY | CUT_OFF, BUSY, "standby"),
        (IDLE | CUT_OFF, IDLE, "standby"),
        ({"age_ms": 2_000, **BUSY}, BUSY, "standby"),
    ],
)
def test_both_sides_name_the_same_winner(holder, standby, winner):
    claims = {"holder": Claim(0, **{"age_ms": HOUR} | holder), "standby": Claim(0, SPLIT, **standby)}
    for name, own in claims.items():
        others = {other: claim for other, claim in claims.items() if other != name}
        assert is_outranked(own, others, "holder") is (name != winner)


times = st.integers(0, 20_000) | st.just(UNLIMITED - 1)
any_claim = st.builds(Claim, st.just(0), times, times, st.booleans())


@given(any_claim, any_claim)
def test_two_claims_never_beat_each_other(one, other):
    assert not (beats(one, other) and beats(other, one))


@pytest.mark.parametrize(
    ("verdicts", "is_served"),
    [
        (["forwarded", "returned"], True),
        (["bridged"], True),
        (["opened", "forwarded"], False),
        (["returned"], False),
        (["address_answered", "probe_answered", "not_a_reply", "no_service", "flow_mirrored", "to_holder"], False),
    ],
)
def test_only_traffic_in_both_directions_shows_a_served_client(verdicts, is_served):
    clients = ServedClients()
    clients.record({}, 1_000)
    clients.record(dict.fromkeys(verdicts, 5), 1_100)
    clients.record({}, 1_200)  # New programs have taken over.
    assert (clients.last_ms == 1_000) if is_served else (clients.last_ms < 0)
