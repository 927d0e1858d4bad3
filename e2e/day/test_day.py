"""Runs the short day. The release check runs a long one."""

import shutil
import subprocess
import sys

import pytest

from e2e.comparison.programs import STREAM_MODULE
from e2e.parity.backends import POSTGRESQL
from tests.support import disks
from tests.support.release_steps import DAY_PACKAGES
from tests.support.released import ROOT

PROGRAMS = "conntrack curl dig haproxy keepalived redis-server rsyslogd sshd unbound wireguard-go"
IS_INSTALLED = POSTGRESQL and STREAM_MODULE.exists() and all(map(shutil.which, PROGRAMS.split()))


@pytest.mark.thorough("it takes minutes")
@pytest.mark.timeout(900)
@pytest.mark.skipif(not IS_INSTALLED, reason=f"needs real servers: scripts/install-packages {DAY_PACKAGES}")
def test_a_short_day_is_no_worse_than_with_haproxy_and_keepalived() -> None:
    if reason := disks.can_mount():
        pytest.skip(f"this kernel cannot mount a disk image: {reason}")
    # In a session of its own, the day can give its clients a high priority.
    with subprocess.Popen([sys.executable, "-m", "e2e.day"], cwd=ROOT, start_new_session=True) as day:
        try:
            assert day.wait() == 0, "see the lines with WRONG below, and the logs in build/day"
        finally:
            day.terminate()
