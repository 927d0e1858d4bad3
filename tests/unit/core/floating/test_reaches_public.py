"""Tests which silence on the public link shows that a stand-in is cut off."""

import pytest

from gale.core.floating.evidence.own_reach import OwnReach
from gale.core.floating.evidence.server_reach import ServerCount


@pytest.mark.parametrize(
    ("is_router", "rounds", "wanted"),
    [(True, [False], False), (True, [True, None], True), (False, [False], None), (False, [True, False], False)],
)
def test_only_a_router_or_a_neighbour_that_has_answered_before_must_answer(is_router, rounds, wanted):
    own, neighbours = OwnReach("10.0.0.1:9090"), ["203.0.113.1"]
    for second, answer in enumerate(rounds):
        witnesses = own.witnesses.to_probe(neighbours if is_router else [], neighbours, [])
        own.end_round(dict.fromkeys(witnesses, answer), False, False, ServerCount(None, None), None, 1_000 * second)
    assert own.reaches_public is wanted


def test_neither_a_server_nor_a_local_client_makes_up_for_a_silent_router():
    own = OwnReach("10.0.0.1:9090")
    for second in range(3):
        witnesses = own.witnesses.to_probe(["203.0.113.1"], ["203.0.113.9"], [])
        answers = {witness: not witness.is_router for witness in witnesses}
        own.end_round(answers, True, False, ServerCount(None, None), None, 1_000 * second)
        assert own.reaches_public is False
