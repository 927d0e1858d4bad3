"""Tests l2 nodes that are set up by hand as in docs/reference/nodes.md, and gale-node together with active checks."""

import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.waiting import STARTS_WITHIN_S, until

NODES_PAGE = Path(__file__).parents[1] / "docs/reference/nodes.md"


@pytest.mark.discards
@pytest.mark.lab(LabOptions(load_balancers=1, nodes=2, modes=("l2",), agentless=True))
def test_the_commands_for_l2_are_enough(lab: Lab) -> None:
    (commands,) = re.findall(r"<!-- by hand: l2 -->\n```\n(.*?)```", NODES_PAGE.read_text(), re.DOTALL)
    address = str(lab.topology.instance("lb-0").public)
    curl = ["curl", "--silent", "--max-time", "1", f"http://{address}:8080/"]
    assert not lab.run("client", curl).stdout
    for node in lab.topology.node_instances:
        result = lab.run(node.name, ["sh", "-ec", commands.replace("203.0.113.10", address)])
        assert not result.returncode, result.stderr
    until(lambda: None if lab.run("client", curl).stdout else "an answer", within_s=10)
    assert {lab.run("client", curl).stdout.strip() for _ in range(40)} == {"node-0", "node-1"}


@pytest.mark.discards
@pytest.mark.lab(LabOptions(load_balancers=1, nodes=2))
def test_a_node_with_gale_node_and_an_active_check_must_pass_both(lab: Lab) -> None:
    def node() -> dict[str, str]:
        output = lab.run("lb-0", [sys.executable, "-m", "gale.cli.ctl", "node", "list", "-o", "json"]).stdout
        return next((entry for entry in json.loads(output or "[]") if entry["id"] == "node-0"), {})

    def is_now(phase: str, checked_by: str) -> str | None:
        now = node()
        matches = (now.get("phase"), now.get("checked_by")) == (phase, checked_by)
        return None if matches else f"{phase}, checked by {checked_by}: {now}"

    with lab.store.config("lb-0").open("a") as file:
        file.write('\n[[node]]\nname = "node-0"\ncheck = { tcp = 80 }\n')
    os.kill(lab.running("lb-0")["lb"].pid, signal.SIGHUP)
    until(lambda: is_now("routing", "both"), within_s=STARTS_WITHIN_S)
    os.kill(lab.running("node-0")["server"].pid, signal.SIGKILL)  # gale-node has no probe here, so it keeps reporting.
    until(lambda: is_now("failed", "both"), within_s=10)
    assert node()["reason"] == "does not serve: tcp 80: Connection refused; open connections go on"
    lab.start("node-0")
    until(lambda: is_now("routing", "both"), within_s=10)
