"""Measures the busy time of the forwarder's core."""

import os
import re
import time
from dataclasses import dataclass
from pathlib import Path

from bench.forwarder_lab import FORWARDER_CORE
from gale.errors import HostError

STAT = Path("/proc/stat")
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
NICE, IDLE, IOWAIT, STEAL = 1, 3, 4, 7


@dataclass(frozen=True, slots=True)
class CpuSample:
    """A CpuSample records how much time a core had not spent on the benchmark at the monotonic time `at_s`.

    All other time counts as CPU time. That includes interrupts and softirqs, but not work at a lower priority (`nice`)
    or for another virtual machine (`steal`). It is derived like this because the kernel counts idle time to the
    microsecond, and the clock gives the rest.
    """

    at_s: float
    unused_s: float

    def busy_s(self, since: "CpuSample") -> float:
        return max(0.0, (self.at_s - since.at_s) - (self.unused_s - since.unused_s))


def cpu_sample() -> CpuSample:
    return CpuSample(time.monotonic(), unused_s(STAT.read_text(), FORWARDER_CORE))


def unused_s(stat: str, core: int) -> float:
    """Return a core's idle, waiting, nice and stolen time from the text of /proc/stat. Raises HostError without it."""
    line = re.search(rf"^cpu{core} (.+)$", stat, re.MULTILINE)
    if line is None:
        raise HostError(f"/proc/stat has no cpu{core}: that core must be online")
    times = [int(word) for word in line[1].split()]
    return sum(times[kind] for kind in (NICE, IDLE, IOWAIT, STEAL)) / TICKS_PER_S
