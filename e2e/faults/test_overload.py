"""Tests that a load balancer that cannot keep up with its agents takes none of them out, and recovers by itself."""

import os
import signal
import time
from pathlib import Path

import pytest

from bench.large_lab import SimulatedNodes, large_lab, pid_of
from bench.node_simulator import name_of
from gale_lab.options import LabOptions
from tests.support.labs import lab_prefix
from tests.support.waiting import until

pytestmark = pytest.mark.release

NODES, TIMEOUT_S = 2_000, 5
WITHIN_S = 180


def starve(pid: int, for_s: float) -> None:
    """Let a process run for a tenth of the time. Each stop is far too short to count as a suspension."""
    end_s = time.monotonic() + for_s
    while time.monotonic() < end_s:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(0.045)
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.005)


@pytest.mark.timeout(4 * WITHIN_S)
def test_a_slow_restart_with_many_agents_takes_only_the_dead_one_out(tmp_path: Path) -> None:
    options = LabOptions(load_balancers=1, nodes=1, checks_timeout=f"{TIMEOUT_S}s")
    with (
        large_lab(options, tmp_path, lab_prefix("gale-load")) as lab,
        SimulatedNodes(lab, lab.topology.lbs, NODES, TIMEOUT_S / 3) as agents,
    ):

        def logged(text: str) -> list[str]:
            return [line for line in lab.store.log("lb-0").read_text().splitlines() if text in line]

        agents.wait_routing(WITHIN_S)
        lab.kill("lb-0")
        agents.silence(name_of(1))
        lab.start("lb-0")
        until(lambda: None if len(logged("event=forwarding ")) > 1 else "gale-lb to start again", WITHIN_S)
        starve(pid_of(lab, "lb-0"), 3 * TIMEOUT_S)
        until(lambda: None if agents.not_routing() == 1 else f"all others to return: {agents.line}", WITHIN_S, 0.2)
        until(lambda: None if logged("to=failed") else "the dead node to be taken out", WITHIN_S, 0.2)
        (failure,) = logged("to=failed")
        assert f"node={name_of(1)} " in failure
