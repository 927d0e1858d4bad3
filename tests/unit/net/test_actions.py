"""Tests how a command that changes something is run and ended."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gale.net.subprocesses import run_action
from tests.support.waiting import until


async def test_values_arrive_as_variables_and_no_shell_reads_them(tmp_path: Path) -> None:
    file = tmp_path / "$EVENT; x"
    await run_action(("sh", "-c", 'printf %s "$EVENT" >"$0"', str(file)), 30, {"EVENT": "a $b `c`"})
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
        await run_action(command, timeout_s, {})


def test_a_command_and_its_children_die_with_the_daemon(tmp_path: Path) -> None:
    os.mkfifo(fifo := tmp_path / "open while they live")
    command = ("sh", "-c", 'exec >"$0"; sleep 0.5; sleep 600 & echo; wait', str(fifo))
    code = f"import uvloop; from gale.net.subprocesses import run_action; uvloop.run(run_action({command}, 600, {{}}))"
    with subprocess.Popen([sys.executable, "-c", code]) as daemon, fifo.open("rb", buffering=0) as output:
        assert output.read(1) == b"\n"
        daemon.kill()
        os.set_blocking(output.fileno(), False)
        until(lambda: None if output.read(1) == b"" else "the end of the command", 10)
