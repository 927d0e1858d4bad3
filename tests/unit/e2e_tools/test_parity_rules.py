"""Tests that the parity suite fails on an undocumented difference, and on a row of the manual that is not true."""

import pytest

from e2e.parity.outcomes import HANGS, NEW, Cell, Outcome, Row, complaint, documented_rows
from e2e.parity.scenarios import SCENARIOS
from e2e.parity.server import ENDED, ENDED_LATE, WORKS

IDLE = Cell("idle", header=True)
WORKING, BOTH_ENDED, HALF_ENDED = Outcome(WORKS, WORKS), Outcome(ENDED, ENDED), Outcome(ENDED, HANGS)
ROW = Row("event", "open", WORKS, ENDED)


@pytest.mark.parametrize(
    ("peer", "gale", "rows", "words"),
    [
        (WORKING, WORKING, [], ""),
        (Outcome(ENDED_LATE, HANGS), BOTH_ENDED, [], ""),
        (WORKING, BOTH_ENDED, [ROW], ""),
        (WORKING, BOTH_ENDED, [], "no row"),
        (BOTH_ENDED, WORKING, [], "no row"),
        (BOTH_ENDED, HALF_ENDED, [], "no row"),
        (WORKING, BOTH_ENDED, [Row("event", NEW, WORKS, ENDED)], "no row"),
        (WORKING, WORKING, [ROW], "no difference"),
        (WORKING, HALF_ENDED, [ROW], "says 'works' and 'ended'"),
    ],
)
def test_differences_and_rows_must_match(peer: Outcome, gale: Outcome, rows: list[Row], words: str) -> None:
    message = complaint(IDLE, peer, gale, rows)
    assert words in (message or "") if words else message is None


def test_each_row_of_the_manual_names_a_scenario() -> None:
    names = [scenario.name for scenario in SCENARIOS]
    assert len(set(names)) == len(names)
    assert set() < {row.event for row in documented_rows()} <= set(names)
