"""Tests that tables are not cut off on narrow terminals."""

import re

import pytest
from rich.table import Table

from gale.cli.terminal import render_text
from tests.support.terminal import on_terminal

ADDRESSES = [f"192.168.1.{last}:9090" for last in (2, 3, 4)]
REASON = "its configuration differs: node_health.checks_timeout is 3000 here, 5000 there"


def wide_table(reason: str = REASON) -> Table:
    table = Table("load balancer", "role", "applied", "config", "programs", "reason", box=None)
    for address in ADDRESSES:
        table.add_row(address, "[green]follower[/]", "17", "3c70e101", "private tc, public native", reason)
    return table


@pytest.mark.parametrize("width", [40, 77, 80, 90, 100, 110, 120, 200])
def test_a_table_fits_any_terminal_and_keeps_its_words_whole(width: int) -> None:
    text = on_terminal([wide_table()], width)
    assert max(map(len, text.splitlines())) <= width
    words = re.findall(r"[^\s;]+", text)
    assert all(words.count(word) == 3 for word in ("follower", "17", "3c70e101", "native", *REASON.split()))


def test_columns_that_do_not_fit_move_below_their_row_with_their_heading() -> None:
    lines = on_terminal([wide_table("it is slow, and has not answered")], 80).splitlines()
    assert lines[1].split() == [ADDRESSES[0], "follower", "17", "3c70e101", "private", "tc,", "public", "native"]
    assert lines[2] == "     reason: it is slow, and has not answered"


def test_a_word_that_is_wider_than_the_terminal_is_folded() -> None:
    table = Table("a", "b", box=None)
    table.add_row("x" * 100, "y" * 100)
    text = on_terminal([table], 80)
    assert (text.count("x"), text.count("y")) == (100, 100)
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("term", ["xterm", "dumb", "unknown"])
def test_no_kind_of_terminal_cuts_a_word(term: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", term)
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "x" * 70 in render_text([wide_table("x" * 70)], again=False)


def test_a_wide_terminal_and_a_pipe_get_one_line_for_each_row() -> None:
    assert len(on_terminal([wide_table()], 200).splitlines()) == 4
    assert len(render_text([wide_table()], again=False).splitlines()) == 4
