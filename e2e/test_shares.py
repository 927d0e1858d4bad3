"""Tests that the nodes' shares of new flows follow backups, slow starts, and weights that come from a command."""

from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.connections import responding_nodes, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.listed_nodes import edit, relax_checks
from tests.support.waiting import until

OPTIONS = CLUSTER
WITHIN_S = 20.0
SLOW_START_S, SLOTS = 12, 16_384

pytestmark = pytest.mark.release


def slots(lab: Lab) -> dict[str, int]:
    """Return the number of slots of each node."""
    return {share["node"]: share["slots"] for share in Ctl.of(lab).json("service show default")["shares"]}


def wait_for(lab: Lab, wanted: dict[str, int]) -> None:
    until(lambda: None if (held := slots(lab)) == wanted else f"{wanted}, not {held}", WITHIN_S, pause_s=0.2)


def test_a_backup_takes_over_when_the_others_are_gone(lab: Lab) -> None:
    relax_checks(lab)
    edit(lab, lambda text: text.replace('name = "node-2"', 'name = "node-2"\nbackup = true'), "node-2")
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 2, "node-2": 0})
    for name in ("node-0", "node-1"):
        lab.kill(name)
    wait_for(lab, {"node-0": 0, "node-1": 0, "node-2": SLOTS})
    assert responding_nodes(lab, service_endpoint(lab)) == {"node-2": 1}
    lab.start("node-1")
    wait_for(lab, {"node-0": 0, "node-1": SLOTS, "node-2": 0})


def test_a_command_sets_the_weight(lab: Lab, tmp_path: Path) -> None:
    weight = tmp_path / "weight"
    weight.write_text("50%\n")
    command = f'weight = 4\nweight_command = ["cat", "{weight}"]\n'
    relax_checks(lab)
    edit(lab, lambda text: text.replace('name = "node-0"', f'name = "node-0"\n{command}'), "node-0")
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 4, "node-2": SLOTS // 4})
    weight.write_text("6\n")
    wait_for(lab, {"node-0": 3 * SLOTS // 4, "node-1": SLOTS // 8, "node-2": SLOTS // 8})


def test_a_node_that_comes_back_starts_slowly(lab: Lab) -> None:
    relax_checks(lab)
    edit(lab, lambda text: text.replace("[forwarding]", f'[forwarding]\nslow_start = "{SLOW_START_S}s"', 1))
    lab.kill("node-2")
    wait_for(lab, {"node-0": SLOTS // 2, "node-1": SLOTS // 2, "node-2": 0})
    lab.start("node-2")
    shares = [0]

    def missing_full_share() -> str | None:
        shares.append(slots(lab)["node-2"])
        return None if shares[-1] >= SLOTS // 3 else f"its share, not {shares[-1]}"

    until(missing_full_share, SLOW_START_S + WITHIN_S, pause_s=0.2)
    assert shares == sorted(shares)
    steps = sorted(set(shares) - {0})
    # Which steps the test sees depends on the machine. tests/unit/core/config/test_shares.py checks each step.
    assert SLOTS // 21 - 1 <= steps[0] < SLOTS // 3, "at least a tenth of a share beside two whole ones"
