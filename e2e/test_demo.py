"""Runs the demo as a newcomer would, and tests that it passes and leaves nothing behind."""

import signal
import subprocess
import sys

import pytest

from gale_lab.cluster import Lab
from tests.support.labs import lab_prefix
from tests.support.timeouts import TIMEOUT_FACTOR, WAIT_S
from tests.support.waiting import until

pytestmark = pytest.mark.release

PREFIX = lab_prefix("gale-demo")
DEMO = [sys.executable, "-m", "gale.cli.lab", "--prefix", PREFIX, "demo", "--once"]


def wait_until_half_started(demo: "subprocess.Popen[str]") -> None:
    """Wait until the demo is in the middle of building its lab."""
    assert demo.stdout is not None
    assert "Starting" in demo.stdout.readline()
    until(lambda: None if Lab(PREFIX).store.namespaces() else "a namespace of the lab", within_s=10)


@pytest.mark.timeout(2 * WAIT_S * TIMEOUT_FACTOR)
def test_one_round_passes_and_leaves_nothing_behind() -> None:
    demo = subprocess.run(
        [*DEMO, "--watched", "0.6"], capture_output=True, text=True, timeout=WAIT_S * TIMEOUT_FACTOR, check=False
    )
    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert "The demo has passed" in demo.stdout
    assert not Lab(PREFIX).leftovers()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_demo_that_is_ended_cleans_up(number: signal.Signals) -> None:
    with subprocess.Popen(DEMO, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as demo:
        wait_until_half_started(demo)
        demo.send_signal(number)
        demo.communicate(timeout=WAIT_S)
    assert demo.returncode == 128 + number
    assert not Lab(PREFIX).leftovers()


def test_what_a_killed_demo_left_is_cleaned_up_by_the_next() -> None:
    with subprocess.Popen(DEMO, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as demo:
        wait_until_half_started(demo)
        demo.kill()
    lab = Lab(PREFIX)
    assert lab.leftovers()
    with subprocess.Popen(DEMO, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as again:
        assert again.stdout is not None
        assert any("All servers are healthy" in line for line in again.stdout)
        again.send_signal(signal.SIGINT)
        again.communicate(timeout=WAIT_S)
    assert again.returncode == 130
    assert not lab.leftovers()
