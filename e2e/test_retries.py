"""Tests that dead servers cost no connection, and that least_connections fills a member that returns."""

import json
import sys
import time
from collections import Counter
from itertools import count

import pytest

from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import endpoint
from tests.support.clients import FlowFeed, keep_flows
from tests.support.faults import HostFaults
from tests.support.floating import holder, wait_for_standbys
from tests.support.listed_nodes import edit
from tests.support.waiting import until

OPTIONS = LabOptions(load_balancers=1, ipv6=True, checks_timeout="5s", checks_before_routing=1)
pytestmark = [pytest.mark.thorough("several faults in a row"), pytest.mark.discards]


def ctl(lab: Lab, *words: str) -> str:
    result = lab.run("lb-0", [sys.executable, "-m", "gale.cli.ctl", *words, "-o", "json"], timeout_s=90)
    assert result.returncode == 0, result.stderr
    return result.stdout


def firewall(lab: Lab, node: str, action: str) -> None:
    """Apply a firewall action to all HTTP packets except the node's own checks, so that the node stays healthy."""
    rule = f"iifname != lo tcp dport {OPTIONS.service('l4').target_port} {action}"
    table = f"table inet fault {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}"
    lab.run(node, ["nft", f"add table inet fault; delete table inet fault; {table}"]).check_returncode()


def connect(lab: Lab) -> Counter[str]:
    """Open 60 connections in each IP version, and count the responses of each node. Failures count under ""."""
    urls = [f"http://{endpoint(lab.topology.lbs[0], version=version)}/?[1-60]" for version in (4, 6)]
    command = ["curl", "-sZ", "--parallel-immediate", "--parallel-max", "8", "-H", "Connection: close", *urls]
    answers = lab.run("client", command, timeout_s=90).stdout
    counts = Counter({node.name: answers.count(node.name) for node in lab.topology.node_instances})
    return counts + Counter({"": 120 - counts.total()})


def test_members_that_take_no_connections_are_avoided(lab: Lab) -> None:
    def await_ejections(ejections: int) -> None:
        def mismatch() -> str | None:
            shown = ctl(lab, "node", "show", "node-1")
            (avoided,) = (at["refusing"] for at in json.loads(shown)["load_balancers"])
            return None if len(avoided) == ejections else shown

        until(mismatch, 10)

    for action in ("reject with tcp reset", "drop", "reject with icmpx host-unreachable"):
        firewall(lab, "node-1", action)
        assert connect(lab).keys() == {"node-0", "node-2"}, action
        await_ejections(2)
        firewall(lab, "node-1", "accept")
        await_ejections(0)
        assert connect(lab).keys() == {"node-0", "node-1", "node-2"}, action
    firewall(lab, "node-1", "reject with tcp reset")
    connect(lab)
    ports = count(2000)

    def unexplained() -> str | None:
        packet = f"192.0.2.7:{next(ports)}", lab.topology.endpoints[0]
        result = lab.run("lb-0", [sys.executable, "-m", "gale.cli.ctl", "explain", *packet, "-o", "json"], timeout_s=90)
        return None if "owner node-1 takes no connections now" in result.stdout else result.stdout + result.stderr

    until(unexplained, within_s=60)
    lab.kill("lb-0")
    for node in ("node-0", "node-1"):
        lab.kill(node)
    assert connect(lab) == {"node-2": 120}
    lab.kill("node-2")
    assert connect(lab) == {"": 120}


def nodes_of(flows: FlowFeed) -> Counter[str]:
    now_s = time.monotonic()
    until(lambda: None if flows.has_round_since(now_s) else "a round of requests", within_s=20)
    assert flows.last
    assert not flows.broken
    return Counter(flows.last.nodes)


@pytest.mark.lab(LabOptions(nodes=4, floating=True, checks_timeout="5s", checks_before_routing=1))
def test_balanced_flows_survive_their_holder_and_are_counted_by_the_next_one(lab: Lab, faults: HostFaults) -> None:
    (at,) = lab.topology.endpoints
    ctl(lab, "node", "drain", "node-3")
    edit(lab, lambda text: text.replace("[forwarding]\n", '[forwarding]\nbalance = "least_connections"\n'))
    until(lambda: None if "least_connections" in ctl(lab, "service", "list") else lab.log("lb-0"), within_s=10)
    wait_for_standbys(lab)
    with keep_flows(lab, at, 300) as first:
        nodes_of(first)
        ctl(lab, "node", "undrain", "node-3")
        faults.isolate(holder(lab))
        before = nodes_of(first)
        with keep_flows(lab, at, 140, seed="1") as second:
            assert before + nodes_of(second) == pytest.approx({f"node-{n}": 110 for n in range(4)}, rel=0.1)
