"""Tests l2 nodes that are set up by hand as in docs/NODES.md, and gale-node together with active checks."""

import os
import re
import signal
from pathlib import Path

import pytest

from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support.commands import run
from tests.support.connections import await_served_by, is_answered, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER, SINGLE
from tests.support.listed_nodes import edit
from tests.support.reconfigure import reconfigure
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

NODES_PAGE = Path(__file__).parents[1] / "docs/NODES.md"


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(SINGLE)
def test_the_commands_for_l2_are_enough(lab: Lab) -> None:
    (commands,) = re.findall(r"<!-- by hand: l2 -->\n```\n(.*?)```", NODES_PAGE.read_text(), re.DOTALL)
    endpoint, nodes = (
        service_endpoint(lab, lab.options.service("l2").port),
        [node.name for node in lab.topology.node_instances],
    )
    processes.end([lab.running(node)["agent"] for node in nodes], WAIT_S)  # gale-node undoes its own setup.
    reconfigure(lab, agentless=True)
    lab.wait_routing(STARTS_WITHIN_S)
    assert not is_answered(lab, endpoint)
    for node in nodes:
        run(lab, node, "sh -ec", commands.replace("203.0.113.10", endpoint[0]))
        # The page adds this for nodes that reach their clients through another interface.
        run(lab, node, "sysctl -w net.ipv4.conf.private.rp_filter=2")
    await_served_by(lab, endpoint, *nodes)


@pytest.mark.release("CI tests agents and active checks separately")
@pytest.mark.lab(CLUSTER)
def test_a_node_with_gale_node_and_an_active_check_must_pass_both(lab: Lab) -> None:
    def node() -> dict[str, str]:
        return next((entry for entry in Ctl.of(lab).json("node list") if entry["id"] == "node-0"), {})

    def is_now(phase: str, checked_by: str) -> str | None:
        now = node()
        matches = (now.get("phase"), now.get("checked_by")) == (phase, checked_by)
        return None if matches else f"{phase}, checked by {checked_by}: {now}"

    edit(lab, lambda text: text + '\n[[node]]\nname = "node-0"\ncheck = { tcp = 80 }\n')
    until(lambda: is_now("routing", "both"), within_s=STARTS_WITHIN_S, pause_s=0.1)
    os.kill(lab.running("node-0")["server"].pid, signal.SIGKILL)  # gale-node has no probe here, so it keeps reporting.
    until(lambda: is_now("failed", "both"), within_s=10, pause_s=0.1)
    assert node()["reason"] == "does not serve: tcp 80: Connection refused; open connections go on"
    lab.start("node-0")
    until(lambda: is_now("routing", "both"), within_s=10, pause_s=0.1)
