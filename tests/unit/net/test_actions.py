"""Tests how a command that changes something is run and ended."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gale.lb.floating.address_commands import save_errors
from gale.net.subprocesses import ERRORS_MAX, run_action
from tests.support.waiting import until


async def test_values_arrive_as_variables_and_no_shell_reads_them(tmp_path: Path) -> None:
    file = tmp_path / "$EVENT; x"
    await run_action(("sh", "-c", 'printf %s "$EVENT" >"$0"', str(file)), 30, {"EVENT": "a $b `c`"}, bytearray())
    assert file.read_text() == "a $b `c`"


@pytest.mark.parametrize(
    ("command", "timeout_s", "reason"),
    [
        (("sh", "-c", "echo Sesame; echo Sesame >&2; exit 3"), 30, "sh ended with code 3"),
        (("sleep", "60"), 0.1, "sleep has not ended within 0.1 s"),
        (("/no/program", "Sesame"), 30, "/no/program: No such file or directory"),
    ],
)
async def test_a_failure_is_named_without_arguments_or_output(command, timeout_s: float, reason: str) -> None:
    with pytest.raises(ValueError, match=f"^{reason}$"):
        await run_action(command, timeout_s, {}, bytearray())


def test_a_command_and_its_children_die_with_the_daemon(tmp_path: Path) -> None:
    os.mkfifo(fifo := tmp_path / "open while they live")
    command = ("sh", "-c", 'exec >"$0"; sleep 0.5; sleep 600 & echo; wait', str(fifo))
    call = f"run_action({command}, 600, {{}}, bytearray())"
    code = f"import uvloop; from gale.net.subprocesses import run_action; uvloop.run({call})"
    with subprocess.Popen([sys.executable, "-c", code]) as daemon, fifo.open("rb", buffering=0) as output:
        assert output.read(1) == b"\n"
        daemon.kill()
        os.set_blocking(output.fileno(), False)
        until(lambda: None if output.read(1) == b"" else "the end of the command", 10)


@pytest.mark.parametrize("before", ["", "sleep 600 &", "head -c 5000000 /dev/zero >&2;"])
async def test_the_end_of_the_error_output_is_kept(before: str) -> None:
    with pytest.raises(ValueError, match=r"code 1$"):
        await run_action(("sh", "-c", f"{before} echo why >/dev/stderr; exit 1"), 30, {}, errors := bytearray())
    assert errors.endswith(b"why\n")
    assert len(errors) <= ERRORS_MAX


async def test_a_command_that_prints_without_end_times_out() -> None:
    with pytest.raises(ValueError, match="has not ended"):
        await run_action(("sh", "-c", "yes why >&2"), 1, {}, errors := bytearray())
    assert b"why\n" in errors


async def test_a_detached_child_neither_delays_the_call_nor_loses_its_pipe(tmp_path: Path) -> None:
    os.mkfifo(fifo := tmp_path / "go on")
    script = """(setsid sh -c 'echo; cat "$0" >&2' "$0" &) | read started"""
    await run_action(("sh", "-c", script, str(fifo)), 30, {}, errors := bytearray())
    fifo.write_text("late")
    await asyncio.to_thread(until, lambda: None if errors == b"late" else "its output", 10)


async def test_error_output_is_saved_as_harmless_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.lb.floating.address_commands.SAVE_S", 60)
    file = tmp_path / "errors"
    assert await save_errors(bytearray(), file) == "it has no error output"
    assert await save_errors(bytearray(b"a\x1b[2J\xff\rb"), file) == f"its error output is in {file}"
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("a\\u001b[2J\ufffd\nb\n", 0o600)
    assert (await save_errors(bytearray(b"a"), file / "below")).endswith("Not a directory")
