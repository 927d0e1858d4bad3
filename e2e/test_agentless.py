"""Tests nodes without gale-node. They are listed in [[node]] tables, and every load balancer checks them."""

import re
import time

import pytest

from gale_lab import view
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import assert_no_failures, wait_for_answers
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_holder
from tests.support.labs import LISTED
from tests.support.listed_nodes import edit
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal

OPTIONS = LISTED
pytestmark = pytest.mark.thorough("nodes fail and return")
CHECKS_TIMEOUT_S = 3.0


def list_nodes(lab: Lab, name: str, listed: str) -> None:
    """Replace the [[node]] tables in a load balancer's file, and wait until it has reloaded the file."""
    edit(lab, lambda text: re.sub(r"(?s)\n\[\[node\]\]\n.*?(?=\n\[(?!\[node\]\]))", listed, text, count=1), name)


def tables(weights: dict[str, int]) -> str:
    hosts = {name: 100 + int(name.removeprefix("node-")) for name in weights}
    return "".join(
        f'\n[[node]]\nname = "{name}"\naddress = "10.77.2.{hosts[name]}"\nweight = {weight}\n'
        f'address6 = "fd77:2::{hosts[name]}"\n'
        for name, weight in weights.items()
    )


def test_one_load_balancer_that_does_not_reach_a_node_removes_nothing(lab: Lab, faults: HostFaults) -> None:
    with lab.watch(interval_s=0.05) as watch:
        helpers.wait_routing(lab, watch, within_s=10)
        began_s = time.monotonic()
        standby = helpers.others(lab, wait_for_holder(lab))[0]
        faults.partition([standby], ["node-0", "node-1", "node-2"])
        blind = f"{lab.topology.instance(standby).private}:9090"
        until_equal(lambda: {node["checks"][blind] for node in Ctl.of(lab).json("node list")}, {0}, within_s=10)
        assert not helpers.removed_nodes(watch, began_s, {"node-0", "node-1", "node-2"})
        faults.end_packet_loss()


@pytest.mark.release("CI gives these commands for agents")
def test_listed_nodes_can_be_drained_banned_and_weighted(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    edit(lab, lambda text: text.replace("checks_before_routing = 1", "checks_before_routing = 3"))
    assert ctl.json("node weight node-0 9")["weight"] == 9
    assert ctl.json("node weight node-0 own")["weight"] == 1
    assert ctl.json("node drain node-1 --wait")["ended"]
    assert ctl.json("node undrain node-1")["phase"] == "routing"
    assert ctl.json("node ban node-2")["phase"] == "banned"
    assert ctl.json("node unban node-2")["phase"] == "joining"
    lab.wait_routing(STARTS_WITHIN_S)


@pytest.mark.release
@pytest.mark.parametrize("order", [("lb-0", "lb-1", "lb-2"), ("lb-2", "lb-0", "lb-1")])
def test_reloads_one_by_one_cost_no_request(lab: Lab, order: tuple[str, ...]) -> None:
    """One node is removed, another changes its weight, and then the first one returns.

    The files differ for longer than it takes a node to fail.
    """

    def reload_all(weights: dict[str, int]) -> None:
        for name in order:
            list_nodes(lab, name, tables(weights))
            time.sleep(CHECKS_TIMEOUT_S)

    def phases_of_node_2() -> list[str | None]:
        return [view.phases(report).get("node-2") for report in watch.latest.copy().values()]

    def weight() -> int:
        return next(node["weight"] for node in Ctl.of(lab).json("node list") if node["id"] == "node-1")

    failed = [lab.log(name).count("to=failed") for name in order]
    with lab.watch(interval_s=0.05) as watch, lab.traffic(rate=200) as traffic:
        helpers.wait_routing(lab, watch, within_s=10)
        # A node without a connection leaves at once, so there must be enough of them for node-2 to get one.
        with lab.traffic(rate=400, concurrency=48, keep=True) as kept:
            wait_for_answers(kept, 400)
            assert "node-2" in kept.between(0).nodes
            reload_all({"node-0": 1, "node-1": 3})
            until_equal(phases_of_node_2, ["draining"] * 3, within_s=5)
            assert weight() == 3
            settled_s = time.monotonic()
            wait_for_answers(traffic, 100)
            assert "node-2" not in traffic.between(settled_s).nodes
            awaited = "requests on open connections to node-2"
            until(lambda: None if "node-2" in kept.between(settled_s).nodes else awaited, within_s=5)
        until_equal(phases_of_node_2, ["left"] * 3, within_s=10)
        reload_all({"node-0": 1, "node-1": 1, "node-2": 1})
        helpers.wait_routing(lab, watch, within_s=10)
        assert weight() == 1
    assert [lab.log(name).count("to=failed") for name in order] == failed
    assert_no_failures(kept, traffic)
