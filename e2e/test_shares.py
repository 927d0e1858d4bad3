"""Tests that the nodes' shares of new flows follow backups, slow starts, and weights that come from a command."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import until

OPTIONS = LabOptions(1, 3, learning_time="5s")
WITHIN_S = 20.0 * TIMEOUT_FACTOR
SLOW_START_S, SLOTS = 12, 16_384

pytestmark = pytest.mark.thorough("a lab of its own")


def slots(lab: Lab) -> dict[str, int]:
    """Return the number of slots of each node."""
    result = lab.run("lb-0", [sys.executable, "-m", "gale.cli.ctl", "service", "show", "default", "-o", "json"])
    return {share["node"]: share["slots"] for share in json.loads(result.stdout)["shares"]} if result.stdout else {}


def reload(lab: Lab, name: str, before: str, after: str) -> None:
    """Change a line in a running node's configuration, and make the node reload it."""
    file = lab.store.config(name)
    text = file.read_text()
    assert before in text
    file.write_text(text.replace(before, after, 1))
    os.kill(lab.running(name)["agent"].pid, signal.SIGHUP)


def wait_for(lab: Lab, wanted: dict[str, int]) -> None:
    until(lambda: None if (held := slots(lab)) == wanted else f"{wanted}, not {held}", WITHIN_S)


def test_a_backup_takes_over_when_the_others_are_gone(lab: Lab) -> None:
    reload(lab, "node-2", 'name = "node-2"', 'name = "node-2"\nbackup = true')
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 2, "node-2": 0})
    for name in ("node-0", "node-1"):
        lab.kill(name)
    wait_for(lab, {"node-0": 0, "node-1": 0, "node-2": SLOTS})
    assert lab.run("client", ["curl", "-sf", f"http://{lab.topology.endpoints[0]}/n"]).stdout.startswith("node-2")
    lab.start("node-1")
    wait_for(lab, {"node-0": 0, "node-1": SLOTS, "node-2": 0})
    reload(lab, "node-2", "backup = true", "backup = false")


def test_a_command_sets_the_weight(lab: Lab, tmp_path: Path) -> None:
    weight = tmp_path / "weight"
    weight.write_text("50%\n")
    command = f'weight = 4\nweight_command = ["cat", "{weight}"]\n'
    reload(lab, "node-0", 'name = "node-0"', f'name = "node-0"\n{command}')
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 4, "node-2": SLOTS // 4})
    weight.write_text("6\n")
    wait_for(lab, {"node-0": 3 * SLOTS // 4, "node-1": SLOTS // 8, "node-2": SLOTS // 8})
    reload(lab, "node-0", command, "")


@pytest.mark.discards
def test_a_node_that_comes_back_starts_slowly(lab: Lab) -> None:
    file = lab.store.config("lb-0")
    file.write_text(file.read_text().replace("[forwarding]", f'[forwarding]\nslow_start = "{SLOW_START_S}s"', 1))
    lab.stop("lb-0")
    lab.start("lb-0")
    until(lambda: None if len(slots(lab)) == len(lab.topology.node_instances) else "the load balancer", WITHIN_S)
    lab.kill("node-2")
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 2, "node-2": 0})
    lab.start("node-2")
    shares = [0]

    def missing_full_share() -> str | None:
        shares.append(slots(lab)["node-2"])
        return None if shares[-1] >= SLOTS // 3 else f"its share, not {shares[-1]}"

    until(missing_full_share, SLOW_START_S + WITHIN_S)
    assert shares == sorted(shares)
    steps = sorted(set(shares) - {0})
    # Which steps the test sees depends on the machine. tests/unit/core/services/test_shares.py checks each step.
    assert SLOTS // 21 - 1 <= steps[0] < SLOTS // 3, "at least a tenth of a share beside two whole ones"
