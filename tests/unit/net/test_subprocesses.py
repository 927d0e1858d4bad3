"""Tests the priority at which external commands run, and that they leave no process or pipe behind."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest
import uvloop

from gale.net.subprocesses import first_line
from tests.support.timeouts import WAIT_S

REPORTS_PRIORITY = """
import os, time
for _ in range(2000):  # The parent lowers the priority just after the start.
    if os.nice(0) < 0:
        time.sleep(0.01)
print(os.nice(0))
"""


async def test_a_command_does_not_keep_a_raised_priority() -> None:
    before = os.nice(0)
    try:
        os.setpriority(os.PRIO_PROCESS, 0, -10)
    except PermissionError:
        pytest.skip("needs CAP_SYS_NICE to raise its own priority")
    try:
        assert await first_line((sys.executable, "-I", "-S", "-c", REPORTS_PRIORITY), WAIT_S) == "0\n"
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, before)


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[asyncio.subprocess.Process]]:
    """Keep every process that is started, so that the garbage collector cannot close what was left open."""
    processes = []
    start = asyncio.create_subprocess_exec

    async def start_and_keep(*words, **options) -> asyncio.subprocess.Process:
        processes.append(await start(*words, **options))
        return processes[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", start_and_keep)
    yield processes
    assert processes


def open_files() -> set[str]:
    """Return the pipes and sockets that this process has open. uvloop reads a command's output from a socket."""
    files = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            files.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return {file for file in files if file.startswith(("pipe:", "socket:"))}


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(
    ("command", "reason"), [(("cat", "/dev/zero"), "too long"), (("yes", "5"), "has not ended within")]
)
def test_output_that_is_not_read_leaves_no_pipe_open(run, command, reason: str, started) -> None:
    async def new_files() -> set[str]:
        await first_line(("true",), WAIT_S)  # The loop opens files of its own for its first command.
        before = open_files()
        with pytest.raises(ValueError, match=reason):
            await first_line(command, WAIT_S if command[0] == "cat" else 0.2)
        return open_files() - before

    assert run(new_files()) == set()


async def test_a_cancellation_during_the_cleanup_still_waits_for_the_command(
    started, monkeypatch: pytest.MonkeyPatch
) -> None:
    kill = os.killpg

    def kill_and_cancel(group: int, signal: int) -> None:
        kill(group, signal)
        call.cancel()

    monkeypatch.setattr(os, "killpg", kill_and_cancel)
    monkeypatch.setattr("gale.net.subprocesses.KILLED_WITHIN_S", WAIT_S)
    before = open_files()
    call = asyncio.create_task(first_line(("cat", "/dev/zero"), WAIT_S))
    with pytest.raises(asyncio.CancelledError):
        await call
    assert started[0].returncode is not None
    assert open_files() - before == set()
