"""Tests how the busy time of a core is read."""

import pytest

from bench import core_time
from bench.core_time import CpuSample
from gale.errors import HostError

STAT = """\
cpu  200 20 300 4000 50 6 70 8 0 0
cpu0 100 10 100 2000 25 3 35 4 0 0
cpu1 100 10 200 2000 25 3 35 4 0 0
intr 1
ctxt 123456
btime 7
"""


def test_a_core_is_unused_while_idle_waiting_nice_or_stolen() -> None:
    assert core_time.unused_s(STAT, 1) == (10 + 2000 + 25 + 4) / core_time.TICKS_PER_S


def test_a_missing_core_is_named_in_the_error() -> None:
    with pytest.raises(HostError, match="no cpu7"):
        core_time.unused_s(STAT, 7)


def test_all_other_time_of_a_core_is_busy_time() -> None:
    assert CpuSample(12.0, 7.5).busy_s(CpuSample(10.0, 7.0)) == pytest.approx(1.5)
    assert CpuSample(12.0, 9.1).busy_s(CpuSample(10.0, 7.0)) == 0.0  # Ticks are coarser than the clock.
