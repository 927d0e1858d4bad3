"""Tests l2 nodes that are set up by hand as in docs/NODES.md, and gale-node together with active checks."""

import os
import re
import signal
from pathlib import Path

import pytest

from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.commands import run
from tests.support.connections import await_served_by, is_answered, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER, SINGLE
from tests.support.listed_nodes import edit
from tests.support.reconfigure import reconfigure
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until_equal

NODES_PAGE = Path(__file__).parents[1] / "docs/NODES.md"


@pytest.mark.release
@pytest.mark.discards
@pytest.mark.lab(SINGLE)
def test_the_commands_for_l2_are_enough(lab: Lab) -> None:
    (commands,) = re.findall(r"<!-- by hand: l2 -->\n```\n(.*?)```", NODES_PAGE.read_text(), re.DOTALL)
    endpoint, nodes = service_endpoint(lab, lab.options.service("l2").port), sorted(clients.nodes(lab))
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

    def await_phase(phase: str, within_s: float = 10) -> None:
        until_equal(lambda: [node().get(key) for key in ("phase", "checked_by")], [phase, "both"], within_s)

    edit(lab, lambda text: text + '\n[[node]]\nname = "node-0"\ncheck = { tcp = 80 }\n')
    await_phase("routing", STARTS_WITHIN_S)
    os.kill(lab.running("node-0")["server"].pid, signal.SIGKILL)  # gale-node has no probe here, so it keeps reporting.
    await_phase("failed")
    assert node()["reason"] == "does not serve: tcp 80: Connection refused; open connections go on"
    lab.start("node-0")
    await_phase("routing")
