"""Tests that dead servers cost no connection, and that least_connections fills a member that returns."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, product

import pytest

from gale_lab.cluster import Lab
from tests.support.clients import FlowFeed, assert_intact, keep_flows
from tests.support.commands import filtered
from tests.support.connections import responding_nodes, service_endpoint, web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import holder, wait_for_standbys
from tests.support.labs import LISTED, SINGLE
from tests.support.listed_nodes import await_programs, edit
from tests.support.waiting import until, until_equal

OPTIONS = SINGLE
pytestmark = pytest.mark.release


HTTP = "iifname != lo tcp dport 80"
"""This matches all HTTP packets except a node's own checks, so that the node stays healthy."""


def connect(lab: Lab) -> Counter[str]:
    """Open 60 connections in each IP version, and count the responses of each node. Failures count under ""."""
    endpoints = [service_endpoint(lab, version=version) for version in (4, 6)] * 60
    with ThreadPoolExecutor(8) as threads:
        return sum(threads.map(partial(responding_nodes, lab), endpoints), Counter())


def test_members_that_take_no_connections_are_avoided(lab: Lab) -> None:
    ctl = Ctl.of(lab)

    def await_ejections(ejections: int) -> None:
        def counts() -> list[int]:
            return [len(part["refusing"]) for part in ctl.json("node show node-1")["load_balancers"]]

        until_equal(counts, [ejections], 10)

    for action in ("reject with tcp reset", "drop", "reject with icmpx host-unreachable"):
        with filtered(lab, "node-1", f"{HTTP} {action}"):
            assert connect(lab).keys() == {"node-0", "node-2"}, action
            await_ejections(2)
        await_ejections(0)
        assert connect(lab).keys() == {"node-0", "node-1", "node-2"}, action
    ports = count(2000)

    def unexplained() -> str | None:
        packet = f"192.0.2.7:{next(ports)}", lab.topology.endpoints[0]
        result = ctl.run("explain --timeout 100 -o json", *packet, code=None)
        return None if "owner node-1 takes no connections now" in result.stdout else result.stdout + result.stderr

    with filtered(lab, "node-1", f"{HTTP} reject with tcp reset"):
        connect(lab)
        until(unexplained, within_s=60)
        lab.kill("lb-0")
    for node in ("node-0", "node-1"):
        lab.kill(node)
    assert connect(lab) == {"node-2": 120}
    lab.kill("node-2")
    assert connect(lab) == {"": 120}


def nodes_of(flows: FlowFeed) -> Counter[str]:
    assert_intact(flows, within_s=20)
    return Counter(flows.last.nodes)


@pytest.mark.lab(LISTED)
def test_balanced_flows_survive_their_holder_and_are_counted_by_the_next_one(lab: Lab, faults: HostFaults) -> None:
    ctl = Ctl.of(lab)
    (at,) = lab.topology.endpoints
    ctl("node drain node-2")
    edit(lab, lambda text: text.replace("[forwarding]\n", '[forwarding]\nbalance = "least_connections"\n'))
    until(lambda: None if "least_connections" in ctl("service list -o json") else lab.log("lb-0"), within_s=10)
    await_programs(lab)
    wait_for_standbys(lab)
    with keep_flows(lab, at, 200) as first:
        nodes_of(first)
        ctl("node undrain node-2")
        faults.isolate(holder(lab))
        before = nodes_of(first)
        with keep_flows(lab, at, 130, seed="1") as second:
            assert before + nodes_of(second) == pytest.approx({f"node-{n}": 110 for n in range(3)}, rel=0.1)


@pytest.mark.lab(LISTED)
def test_a_standby_shows_the_holders_ejection_and_totals(lab: Lab) -> None:
    wait_for_standbys(lab)
    standby = next(lb.name for lb in lab.topology.lbs if lb.name != holder(lab))

    def on_page() -> dict[str, tuple[str, dict[str, int]]]:
        members = json.loads(web_page(lab, standby, "/page.json?service=default"))["details"]["members"]
        return {member["name"]: (member["state"], member["cluster_totals"]) for member in members}

    before = on_page()

    def mismatch(state: str) -> str | None:
        assert "" not in connect(lab)
        shares = Ctl.of(lab, standby).json("service show default")["shares"]
        states, page = {share["node"]: share["state"] for share in shares}, on_page()
        grown = {
            (name, key)
            for name, (_, totals) in page.items()
            for key in ("flows", "retries", "errors")
            if totals[key] > before[name][1][key]
        }
        wanted = {("node-0", "flows"), ("node-2", "flows"), *product(["node-1"], ("flows", "retries", "errors"))}
        return None if states["node-1"] == page["node-1"][0] == state and grown == wanted else f"{states} {page}"

    with filtered(lab, "node-1", f"{HTTP} tcp sport >= 1024 reject with tcp reset"):
        until(partial(mismatch, "failing"), 20, pause_s=0.2)  # gale-lb's probes, from lower ports, end each ejection.
        assert Ctl.of(lab, standby).json("status")["impact"] == "none"
    with filtered(lab, "node-1", f"{HTTP} reject with tcp reset"):
        until(partial(mismatch, "ejected"), 20, pause_s=0.2)
