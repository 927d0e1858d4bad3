"""Tests that the nodes' shares of new flows follow slow starts, and weights that come from a command."""

from pathlib import Path

import pytest

from gale_lab.cluster import Lab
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
