"""Tests what a waiting command prints on standard error."""

import io
import os
import re
import sys
import termios
import time

import click
import pytest

from gale.cli import progress as module
from gale.cli.progress import progress
from tests.support.waiting import until

TICK_S = 0.005


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TERMINAL_EVERY_S", TICK_S)
    monkeypatch.setattr(module, "LOG_EVERY_S", TICK_S)


def command(output: str = "table") -> click.Context:
    context = click.Context(click.Command("drain"))
    context.params["output"] = output
    return context


def test_a_log_gets_whole_lines_of_the_outermost_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", log := io.StringIO())
    with command(), progress("2 left", 0) as shown, progress("inner", 0):
        until(lambda: None if "2 left" in log.getvalue() else "its line", within_s=1)
        shown.text = "1 left"
        until(lambda: None if "1 left" in log.getvalue() else "its line", within_s=1)
    assert re.fullmatch(r"(\[\d+ s\] [12] left\n)+", log.getvalue())


@pytest.mark.parametrize(("output", "after_s"), [("json", 0), ("yaml", 0), ("table", module.LOG_AFTER_S)])
def test_scripts_and_short_waits_get_nothing(output: str, after_s: float, capsys: pytest.CaptureFixture[str]) -> None:
    with command(output), progress("waiting", after_s):
        time.sleep(10 * TICK_S)
    assert capsys.readouterr() == ("", "")


def test_a_terminal_gets_one_line_that_fits_and_is_erased_before_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    screen, device = os.openpty()
    termios.tcsetwinsize(device, (24, 21))
    with open(screen, "rb", buffering=0) as reader, open(device, "w") as terminal:
        monkeypatch.setattr(sys, "stderr", terminal)
        with pytest.raises(KeyError), command(), progress("x" * 100):
            raise KeyError(written := reader.read(21))
        print("end", end="", file=terminal, flush=True)
        while not written.endswith(b"end"):
            written += reader.read(4096)
    assert re.fullmatch(rb"(\r\[\d s\] x{14})+\r {20}\rend", written)
