"""Tests the priority at which external commands run."""

import os
import sys

import pytest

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
