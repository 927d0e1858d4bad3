"""Places threads on the two cores, and measures their CPU time."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum

from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE
from gale_lab.processes import PROC


class Priority(IntEnum):
    """A Priority is a real-time priority on the load's core. All of them go before the carousel, which never sleeps.

    The reflector can fill that core against a contestant in XDP, and while it opens connections for a later turn.
    gale's daemons must then go before it, or the holder would lose its lease. At other times, the reflector goes first.
    """

    BUSY_REFLECTOR = 1
    DAEMON = 2
    REFLECTOR = 3
    WAITING_MACHINE = 4
    BENCHMARK = 5


def run_on_test_core(pids: Iterable[int]) -> None:
    _place(pids, FORWARDER_CORE, os.SCHED_OTHER, 0)


def run_on_load_core(pids: Iterable[int], priority: Priority) -> None:
    _place(pids, LOAD_CORE, os.SCHED_RR | os.SCHED_RESET_ON_FORK, priority)


def _place(pids: Iterable[int], core: int, policy: int, priority: int) -> None:
    for pid in pids:
        for task in (PROC / str(pid)).glob("task/*"):
            with suppress(ProcessLookupError):
                os.sched_setscheduler(int(task.name), policy, os.sched_param(priority))
                os.sched_setaffinity(int(task.name), {core})


@contextmanager
def real_time(priority: Priority) -> Iterator[None]:
    """Give this thread a priority. With BENCHMARK, it reads the clock and the counters together."""
    os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(priority))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of these processes with all their threads. Raises OSError if one of them has ended."""
    return sum(time.clock_gettime(_cpu_clock(pid)) for pid in pids)


def _cpu_clock(pid: int) -> int:
    """Return what clock_getcpuclockid(3) would, which Python lacks."""
    return ~pid << 3 | 2
