"""Test the order in which members get their turns, and how it follows the state."""

from array import array
from collections import Counter
from dataclasses import replace

from gale.core.balancing.round_robin import round_of
from gale.core.forwarding.plan import SetSlots, WrittenView, plan
from gale.core.forwarding.slots import SlotTable, pack_weights, rebalance
from gale.core.forwarding.view import View


def turns(weights: dict[int, int], known: dict[int, int] | None = None, slots: int = 256) -> list[int]:
    """Return the round of a table that is balanced for `weights`, if the state has the weights `known`."""
    owners = rebalance(SlotTable.empty(slots), weights).owners
    return list(array("H", round_of(owners, pack_weights(weights if known is None else known))))


def test_a_round_is_as_short_as_the_weights_allow() -> None:
    assert turns({1: 100, 2: 100, 3: 100}) == [1, 2, 3]
    assert Counter(turns({1: 100, 2: 90, 7: 10})) == {1: 10, 2: 9, 7: 1}
    assert turns({}) == []


def test_light_members_are_spread_between_the_turns_of_a_heavy_one() -> None:
    order = turns({1: 4, 2: 1, 3: 1, 4: 1, 5: 1})
    assert all(1 <= order[first : first + 4].count(1) <= 3 for first in range(5))


def test_the_longest_round_gives_each_member_its_weight_and_spreads_its_turns() -> None:
    weights = {65_535 - index: 1_000 - index for index in range(64)} | {1: 1}
    owners = array("H", [*weights] * 1_009)[:65_536].tobytes()
    order = array("H", round_of(owners, pack_weights(weights)))
    assert Counter(order) == weights
    first_quarter = Counter(order[: len(order) // 4])
    assert all(abs(first_quarter[number] - weight / 4) < 2 for number, weight in weights.items())


def test_only_members_with_slots_get_turns() -> None:
    """Without a quorum, a load balancer takes slots from dead members, and may give them to a backup."""
    assert turns({1: 2, 3: 1}, known={1: 2, 2: 1, 3: 1}) == [1, 1, 3]
    assert turns({8: 1, 9: 1}, known={1: 1}) == [8, 9]


def test_a_round_is_never_longer_than_its_table() -> None:
    assert Counter(turns({1: 997, 2: 330})) == {1: 3, 2: 1}


def test_the_table_is_written_again_when_round_robin_is_switched() -> None:
    hashed = View(slots={"db": b"\1\0\2\0"})
    in_turn = replace(hashed, weights={"db": pack_weights({1: 1, 2: 1})})
    written = WrittenView(hashed)
    for view in (in_turn, hashed):
        (write,) = plan(written.view, view)
        assert write == SetSlots("db", hashed.slots["db"], view.weights.get("db", b""))
        written.take(write)
        assert written.view == view
