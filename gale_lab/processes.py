"""Starts, finds and signals the processes of a lab.

A process is identified by its pid together with its start time, because pids are reused.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from gale.errors import LabError
from gale_lab import netns

PROC = Path("/proc")
POLL_S = 0.01
COMMAND_TIMEOUT_S = 20
LOAD_BALANCER_NICE = -10  # This is the value in systemd/gale-lb.service.
_SET_HOST_NAME = "import _socket, os, sys; _socket.sethostname(sys.argv[1]); os.execvp(sys.argv[2], sys.argv[2:])"


@dataclass(frozen=True, slots=True)
class Process:
    """A Process identifies one process. `start` is field 22 of /proc/PID/stat, in clock ticks since boot."""

    pid: int
    start: int


def namespace_command(namespace: str, command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` in a network namespace. It still sees the host's /sys and bpffs."""
    return ["/usr/bin/nsenter", f"--net={netns.path(namespace)}", "--", *command]


def with_host_name(name: str, command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` under a host name of its own, and without a process in between."""
    return ["unshare", "--uts", "--", sys.executable, "-ISc", _SET_HOST_NAME, name, *command]


def spawn(namespace: str, command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None) -> Process:
    """Start `command` in a namespace, in a session of its own, and append its output to `log`.

    `environment` is added to the environment of this process.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    actions = [(os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0)]
    actions += [(os.POSIX_SPAWN_OPEN, output, str(log), flags, 0o644) for output in (1, 2)]
    argv = namespace_command(namespace, command)
    try:
        variables = {**os.environ, **(environment or {})}
        try:
            pid = os.posix_spawn(argv[0], argv, variables, file_actions=actions, setsid=True)
        except NotImplementedError:  # A Python that was built for an old C library, such as conda-forge's, lacks it.
            pid = os.posix_spawnp("setsid", ["setsid", *argv], variables, file_actions=actions)
    except FileNotFoundError:
        raise LabError(f"{argv[0]} is missing: install the package util-linux") from None
    return child(pid)


def raise_priority(pid: int) -> None:
    """Give a gale-lb the priority that its systemd unit would, so that other programs cannot delay its leases."""
    set_priority(pid, LOAD_BALANCER_NICE)


def set_priority(pid: int, nice: int) -> None:
    """Set the nice value of a process and its children.

    The process must lead a session of its own. Linux may divide CPU time among sessions first ("autogroups"), so the
    session gets the priority too. Without CAP_SYS_NICE, nothing changes.
    """
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, pid, nice)
        (PROC / str(pid) / "autogroup").write_text(str(nice))


def child(pid: int) -> Process:
    """Identify a child of this process.

    A child stays in /proc until it is waited for, so its start time can be read even if it has exited.
    """
    start = _stat(pid)
    return Process(pid, start[1] if start else 0)


def alive(process: Process) -> bool:
    """Return whether a process is running. A child that has exited is reaped, so that it does not stay a zombie."""
    with suppress(ChildProcessError):
        os.waitpid(process.pid, os.WNOHANG)
    stat = _stat(process.pid)
    return stat is not None and stat[0] not in "ZX" and stat[1] == process.start


def state(process: Process) -> str | None:
    """Return the kernel's letter for a process's state, such as "T" for stopped, or None if the process is gone."""
    stat = _stat(process.pid)
    return stat[0] if stat and stat[1] == process.start else None


def send(process: Process, number: signal.Signals) -> None:
    """Send a signal to a process, unless it has exited or its pid now belongs to another process."""
    try:
        descriptor = os.pidfd_open(process.pid)
    except OSError:
        return
    try:
        if alive(process):
            signal.pidfd_send_signal(descriptor, number)
    except ProcessLookupError:
        pass
    finally:
        os.close(descriptor)


def wait_gone(processes: Iterable[Process], within_s: float) -> list[Process]:
    """Wait up to `within_s` for the processes to exit, and return those that are still running."""
    deadline = time.monotonic() + within_s
    left = [process for process in processes if alive(process)]
    while left and time.monotonic() < deadline:
        time.sleep(POLL_S)
        left = [process for process in left if alive(process)]
    return left


def end(processes: Sequence[Process], grace_s: float) -> None:
    """Send SIGTERM, and SIGKILL to those that still run after `grace_s`. Raises LabError if one survives that."""
    for process in processes:
        send(process, signal.SIGTERM)
    kill(wait_gone(processes, grace_s))


def kill(processes: Sequence[Process]) -> None:
    """Send SIGKILL and wait for the processes to exit. Raises LabError if one survives."""
    for process in processes:
        send(process, signal.SIGKILL)
    if left := wait_gone(processes, 5):
        raise LabError(f"process {', '.join(str(process.pid) for process in left)} did not exit, even after SIGKILL")


def in_namespaces(namespaces: Iterable[str]) -> list[Process]:
    """Return every process that runs in one of the namespaces, no matter who started it."""
    inodes = set()
    for namespace in namespaces:
        with suppress(FileNotFoundError):
            inodes.add(netns.path(namespace).stat().st_ino)
    processes = []
    for entry in PROC.iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # The process has exited meanwhile.
                if (entry / "ns/net").stat().st_ino in inodes and (stat := _stat(int(entry.name))):
                    processes.append(Process(int(entry.name), stat[1]))
    return processes


def _stat(pid: int) -> tuple[str, int] | None:
    """Return the state letter and the start time of a process, or None if there is no such process."""
    try:
        text = (PROC / str(pid) / "stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = text.rpartition(")")[2].split()  # The process name before them may contain spaces and parentheses.
    return fields[0], int(fields[19])


def run_command(command: Sequence[str], text: str = "") -> str:
    """Run a command with `text` as its input, and return its output. Raises LabError with its error output."""
    try:
        result = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
    except FileNotFoundError:
        raise LabError(f"{command[0]} is not installed") from None
    if result.returncode:
        raise LabError(f"{' '.join(command)}: {' '.join(result.stderr.split()) or f'exit code {result.returncode}'}")
    return result.stdout
