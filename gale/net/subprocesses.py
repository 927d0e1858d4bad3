"""Runs the commands of checks and weights."""

import asyncio
import os
import signal
from contextlib import suppress

from gale.core.redaction import program_of

KILLED_WITHIN_S = 0.5


async def first_line(command: tuple[str, ...], timeout_s: float) -> str:
    """The first line that a command prints. Raises ValueError: why there is none."""
    program = program_of(command)
    try:
        async with asyncio.timeout(timeout_s):
            code, line = await run_command(command, asyncio.subprocess.PIPE)
    except TimeoutError:
        raise ValueError(f"{program} has not ended within {timeout_s:.3g} s") from None
    except OSError as error:
        raise ValueError(f"{program}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{program} printed a line without an end") from None
    if code:
        raise ValueError(f"{program} ended with code {code}")
    return line.decode(errors="replace")


async def run_command(command: tuple[str, ...], output: int = asyncio.subprocess.DEVNULL) -> tuple[int, bytes]:
    """Run the command in a process group of its own, and kill what is left of the group. Returns its exit code and the
    first line of its output."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=output,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        line = await process.stdout.readline() if process.stdout else b""
        code = await process.wait()
    except BaseException:
        _kill_group(process.pid)
        # A process that waits for a dead disk or file server does not end even now.
        await asyncio.wait([asyncio.ensure_future(process.wait())], timeout=KILLED_WITHIN_S)
        raise
    _kill_group(process.pid)
    return code, line


def _kill_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)
