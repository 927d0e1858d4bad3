"""Runs the external commands that check a node's health or compute its weight."""

import asyncio
import os
import signal
from contextlib import suppress

from gale.core.redaction import program_of

KILLED_WITHIN_S = 0.5


async def first_line(command: tuple[str, ...], timeout_s: float) -> str:
    """Run a command, and return the first line that it prints. Raises ValueError with the reason if it fails."""
    program = program_of(command)
    try:
        async with asyncio.timeout(timeout_s):
            code, line = await run_command(command, asyncio.subprocess.PIPE)
    except TimeoutError:
        raise ValueError(f"{program} has not ended within {timeout_s:.3g} s") from None
    except OSError as error:
        raise ValueError(f"{program}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{program} printed a line that is too long") from None
    if code:
        raise ValueError(f"{program} ended with code {code}")
    return line.decode(errors="replace")


async def run_command(command: tuple[str, ...], output: int = asyncio.subprocess.DEVNULL) -> tuple[int, bytes]:
    """Run a command, and return its exit code and the first line of its output.

    The command gets a process group of its own, and whatever remains of that group is killed afterwards. It does
    not keep the raised priority that gale-lb has under systemd.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=output,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    with suppress(OSError):  # It may have ended already.
        os.setpriority(os.PRIO_PGRP, process.pid, max(0, os.getpriority(os.PRIO_PROCESS, 0)))
    try:
        line = await process.stdout.readline() if process.stdout else b""
        code = await process.wait()
    except BaseException:
        _kill_group(process.pid)
        # A process that is blocked on a dead disk or file server survives even SIGKILL, so limit the wait.
        await asyncio.wait([asyncio.ensure_future(process.wait())], timeout=KILLED_WITHIN_S)
        raise
    _kill_group(process.pid)
    return code, line


def _kill_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)
