"""Tests what the kernel is told about slots that move: their flags, their previous owners, and when they moved."""

import struct
from array import array

from hypothesis import given
from hypothesis import strategies as st

from gale.dataplane.balancing import slot_moves
from gale.dataplane.balancing.slot_moves import MOVED, FlaggedSlotTable, without_flags

NOW, LEARNING = 1_000_000, 15_000
SLOTS = 8
OWNERS = st.lists(st.integers(0, 5), min_size=SLOTS, max_size=SLOTS).map(lambda numbers: array("H", numbers).tobytes())
STEPS = st.lists(st.tuples(OWNERS, st.integers(0, 2 * LEARNING)), max_size=8)


def table(*owners: int) -> FlaggedSlotTable:
    return FlaggedSlotTable.of(array("H", owners).tobytes())


def owners(*numbers: int) -> bytes:
    return array("H", numbers).tobytes()


def moved(held: FlaggedSlotTable, wanted: bytes, now: int) -> FlaggedSlotTable:
    return slot_moves.with_new_owners(held, wanted, now, LEARNING)


def move(held: FlaggedSlotTable, slot: int) -> tuple[int, ...]:
    """Return when the slot was flagged, when its learning time began, and its previous owner."""
    return struct.unpack_from("=IIH", held.moves, 12 * slot)


def test_a_slot_that_moves_is_flagged_and_others_are_not() -> None:
    after = moved(table(1, 2, 0, 3), owners(1, 3, 3, 0), NOW)
    assert after.owners == owners(1, 3 | MOVED, 3, 0 | MOVED)
    assert (move(after, 1), move(after, 3)) == ((NOW, NOW, 2), (NOW, NOW, 3))
    assert (move(after, 0), move(after, 2)) == ((0, 0, 0), (0, 0, 0))
    assert (after.moved, after.owner(1)) == (frozenset({1, 3}), 3)


def test_the_first_owner_stays_recorded_during_the_learning_time() -> None:
    once = moved(table(1), owners(2), NOW)
    twice = moved(once, owners(3), NOW + LEARNING - 1)
    assert (twice.owners, move(twice, 0)) == (owners(3 | MOVED), (NOW, NOW, 1))
    later = moved(twice, owners(4), NOW + LEARNING)
    assert (later.owners, move(later, 0)) == (owners(4 | MOVED), (NOW, NOW + LEARNING, 3))


def test_an_unchanged_slot_keeps_its_record() -> None:
    once = moved(table(1, 1), owners(2, 1), NOW)
    assert moved(once, owners(2, 1), NOW + 10 * LEARNING) == once


def test_returning_to_the_previous_owner_is_a_move_too() -> None:
    """Connections may have been opened on the other owner in between."""
    back = moved(moved(table(1), owners(2), NOW), owners(1), NOW + 5)
    assert (back.owners, move(back, 0)) == (owners(1 | MOVED), (NOW, NOW, 1))


def test_a_slot_without_an_owner_keeps_its_last_real_owner_on_record() -> None:
    none = moved(table(1), owners(0), NOW)
    again = moved(none, owners(2), NOW + 2 * LEARNING)
    assert (again.owners, move(again, 0)) == (owners(2 | MOVED), (NOW, NOW, 1))


def test_the_learning_time_is_right_when_the_clock_wraps() -> None:
    begin = (1 << 32) - 5
    once = moved(table(1), owners(2), begin)
    assert move(moved(once, owners(3), 5), 0) == (begin, begin, 1)
    assert [slot for slot, _ in once.past_learning(5, LEARNING)] == []
    assert list(once.past_learning(begin + LEARNING & 0xFFFFFFFF, LEARNING)) == [(0, begin)]


def test_settled_slots_lose_their_flags() -> None:
    once = moved(table(1, 1), owners(2, 3), NOW)
    assert without_flags(once, [0]).owners == owners(2, 3 | MOVED)
    assert without_flags(once, once.moved) == table(2, 3)


def test_the_age_of_a_loss_is_that_of_the_last_slot_that_the_node_lost() -> None:
    held = moved(moved(table(1, 1, 2), owners(3, 1, 2), NOW), owners(3, 3, 2), NOW + 7)
    assert held.last_loss_age(1, NOW + 10) == 3
    assert held.last_loss_age(2, NOW + 10) is None


@given(STEPS)
def test_owners_are_those_that_were_asked_for(steps: list[tuple[bytes, int]]) -> None:
    """In addition, the node that is recorded as a slot's previous owner has really owned it."""
    held, now, past_owners = table(*[1] * SLOTS), NOW, [{1} for _ in range(SLOTS)]
    for wanted, pause in steps:
        now += pause
        held = moved(held, wanted, now)
        for slot, owner in enumerate(memoryview(wanted).cast("H")):
            assert held.owner(slot) == owner
            flagged = slot in held.moved
            assert flagged == (len(past_owners[slot] | {owner}) > 1)
            if flagged:
                since, began, previous = move(held, slot)
                assert since <= began <= now
                assert previous in past_owners[slot] - {0}
            past_owners[slot].add(owner)
