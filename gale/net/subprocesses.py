"""Runs external commands, such as those that check health, compute a weight or follow a floating address."""

import asyncio
import fcntl
import os
import signal
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager, suppress

from gale.core.text.redaction import program_of

KILLED_WITHIN_S = 0.5
ERRORS_MAX = 16_384
_FOR_THE_DAEMON = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")  # systemd logs each notification from a child.


async def first_line(command: tuple[str, ...], timeout_s: float) -> str:
    """Run a command, and return the first line that it prints. Raises ValueError with the reason if it fails."""
    return await _run_within(command, timeout_s, run_command(command, asyncio.subprocess.PIPE))


async def run_action(
    command: tuple[str, ...], timeout_s: float, variables: Mapping[str, str], errors: bytearray
) -> None:
    """Run a command that changes something, with further environment variables. Raises ValueError if it fails.

    It does not outlive this process, even after SIGKILL, so it cannot overlap with a command of the next start.
    `errors` receives the end of its error output, which may contain secrets.
    """
    theirs, ours = os.pipe()
    try:
        with _pipe_into(errors) as pipe:
            await _run_within(command, timeout_s, run_command(command, variables=variables, tether=theirs, errors=pipe))
    finally:
        os.close(theirs)
        os.close(ours)


@contextmanager
def _pipe_into(tail: bytearray) -> Iterator[int]:
    """Yield a pipe whose last bytes are kept. A child that outlives the command may go on writing to it."""
    loop = asyncio.get_running_loop()
    reading, writing = os.pipe()
    os.set_blocking(reading, False)

    def read() -> None:
        with suppress(BlockingIOError):
            if data := os.read(reading, 1 << 16):
                tail[:] = (tail + data)[-ERRORS_MAX:]
            else:
                loop.remove_reader(reading)
                os.close(reading)

    loop.add_reader(reading, read)
    try:
        yield writing
    finally:
        os.close(writing)
        read()


async def _run_within(command: tuple[str, ...], timeout_s: float, run: Awaitable[tuple[int, bytes]]) -> str:
    program = program_of(command)
    try:
        async with asyncio.timeout(timeout_s):
            code, line = await run
    except TimeoutError:
        raise ValueError(f"{program} has not ended within {timeout_s:.3g} s") from None
    except OSError as error:
        raise ValueError(f"{program}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{program} printed a line that is too long") from None
    if code:
        raise ValueError(f"{program} ended with code {code}")
    return line.decode(errors="replace")


async def run_command(
    command: tuple[str, ...],
    output: int = asyncio.subprocess.DEVNULL,
    variables: Mapping[str, str] | None = None,
    tether: int | None = None,
    errors: int = asyncio.subprocess.DEVNULL,
) -> tuple[int, bytes]:
    """Run a command, and return its exit code and the first line of its output.

    The command gets a process group of its own, and whatever remains of that group is killed afterwards. It does
    not keep the raised priority that gale-lb has under systemd. `tether` is the reading end of a pipe, which the
    command inherits. The kernel kills the group when the other end is closed.
    """
    environment = {name: value for name, value in os.environ.items() if name not in _FOR_THE_DAEMON}
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=output,
        stderr=errors,
        start_new_session=True,
        env={**environment, **(variables or {})},
        pass_fds=() if tether is None else (tether,),
    )
    with suppress(OSError):  # It may have ended already.
        if tether is not None:
            fcntl.fcntl(tether, fcntl.F_SETOWN, -process.pid)
            fcntl.fcntl(tether, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(tether, fcntl.F_SETFL, os.O_ASYNC)
        os.setpriority(os.PRIO_PGRP, process.pid, max(0, os.getpriority(os.PRIO_PROCESS, 0)))
    try:
        line = await process.stdout.readline() if process.stdout else b""
        return await process.wait(), line
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await close_process(process)


async def close_process(process: asyncio.subprocess.Process) -> None:
    """Kill a process if it still runs, close its pipes, and wait for its end, even if the caller is cancelled."""
    # A pipe with unread output would otherwise stay open. asyncio has no public method that closes it.
    process._transport.close()  # type: ignore[attr-defined]
    ended = asyncio.ensure_future(process.wait())
    # A process that is blocked on a dead disk or file server survives even SIGKILL, so limit the wait.
    try:
        await asyncio.wait([ended], timeout=KILLED_WITHIN_S)
    except asyncio.CancelledError:
        await asyncio.wait([ended], timeout=KILLED_WITHIN_S)
        raise
