"""Tests when gale overtakes another program, and which of those that stay in front it reports."""

from gale.core.machine.filter_order import REORDERINGS_MAX, REORDERINGS_WITHIN_MS, Obstacle, Reorderings, suspects

SIDES = ("public", "private")


def after_a_fight() -> Reorderings:
    """Each round has another ID, because the other program may be loaded anew whenever it attaches."""
    history = Reorderings()
    for number in range(REORDERINGS_MAX):
        history = history.facing([number], 1_000 * number)
        assert not history.yielded_to
    return history.facing([77], 10_000)


def test_gale_yields_to_a_program_for_as_long_as_that_stays() -> None:
    assert after_a_fight().yielded_to == {77}
    assert after_a_fight().facing([77], 100 * REORDERINGS_WITHIN_MS).yielded_to == {77}


def test_another_program_is_overtaken_once_the_fight_is_long_past() -> None:
    assert after_a_fight().facing([78], 20_000).yielded_to == {78}
    assert not after_a_fight().facing([78], REORDERINGS_WITHIN_MS).yielded_to


def test_a_program_that_is_restarted_now_and_then_is_always_overtaken() -> None:
    history = Reorderings()
    for number in range(10):
        history = history.facing([77], number * REORDERINGS_WITHIN_MS // 2)
        assert not history.yielded_to


def test_traffic_clears_a_filter_only_where_it_has_passed_and_while_flows_are_answered() -> None:
    on_side, elsewhere = Obstacle("private", "a filter"), Obstacle("lo", "a filter")
    insisting = Obstacle("private", "a program", insists=True)
    found = dict.fromkeys((on_side, elsewhere, insisting), 50)
    assert suspects(found, 50, SIDES, is_unanswered=False) == [on_side, elsewhere, insisting]
    assert suspects(found, 51, SIDES, is_unanswered=False) == [elsewhere, insisting]
    assert suspects(found, 51, SIDES, is_unanswered=True) == [on_side, elsewhere, insisting]
