"""Compares what gale-ctl reports about the data plane with what real packets do."""

import itertools
import json
import math
import time
from collections import Counter
from typing import Any

import pytest

from gale.dataplane.programs.pins import Pins
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, MATRIX_IDS, endpoint_of
from tests.support.ctl import Ctl
from tests.support.labs import SINGLE
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

OPTIONS = SINGLE
REQUESTS = 30
PORTS = itertools.count(600)
"""These client ports lie below the kernel's ephemeral range. A used port is not free again for a minute."""
QUIET_S = 0.5  # This is longer than a delayed ACK takes.
SETTLED_WITHIN_S = 10
LEARNT_WITHIN_S = 30  # This covers LabOptions.learning_time and the compilation for the first `explain`.
UNUSED = 999  # This entry of the map `nodes` is not in use.

cells = pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)


def ask_lb(lab: Lab, *words: str) -> dict[str, Any]:
    """Run a gale-ctl query, and return lb-0's part of the reply."""
    (answer,) = Ctl.of(lab).json("", *words, "--timeout", WAIT_S)["load_balancers"]
    assert answer["error"] == ""
    return dict(answer)


def endpoint(lab: Lab, name: str, interface: str, version: int, port: int | str) -> str:
    address = lab.topology.instance(name).address(interface, version)
    return f"{address}:{port}" if version == 4 else f"[{address}]:{port}"


def request(lab: Lab, target: str, port: int) -> str:
    """Send a request from this port of the client, and return the node that responded."""
    words = ["curl", "--silent", "--show-error", "--max-time", "5", "--local-port", str(port), f"http://{target}/q"]
    result = lab.run("client", words)
    assert result.returncode == 0, result.stderr
    return result.stdout.split()[0]


def settled(lab: Lab) -> dict[str, Any]:
    """Return the counters once the last packets of the previous test have arrived."""
    readings = [ask_lb(lab, "counters", "--interval", "0")]

    def moving() -> str | None:
        time.sleep(QUIET_S)
        readings.append(ask_lb(lab, "counters", "--interval", "0"))
        return None if readings[-1]["services"] == readings[-2]["services"] else "the counters to stand still"

    until(moving, SETTLED_WITHIN_S)
    return readings[-1]


def name(lab: Lab, mode: str) -> str:
    return lab.options.service(mode).name


def explained(lab: Lab, client: str, target: str) -> dict[str, Any]:
    """Return the explanation for a packet, once its slot has finished learning.

    The slot may have moved in the previous test. While it learns, an unknown connection is assumed to be an older one.
    """
    answers = []

    def learning() -> str | None:
        answers.append(ask_lb(lab, "explain", client, target))
        return "a slot that has learnt" if answers[-1]["verdict"] == "stayed" else None

    until(learning, LEARNT_WITHIN_S, pause_s=0.2)
    return answers[-1]


@pytest.mark.release
@pytest.mark.leaves_healthy
@cells
def test_explain_predicts_real_packets_and_changes_no_state(lab: Lab, mode: str, version: int) -> None:
    target, port = endpoint_of(lab, mode, version), next(PORTS)
    client = endpoint(lab, "client", "public", version, port)
    first, before = explained(lab, client, target), settled(lab)
    assert ask_lb(lab, "explain", client, target) == first
    after = ask_lb(lab, "counters", "--interval", "0")
    assert (after["services"], after["nodes"]) == (before["services"], before["nodes"])
    verdicts = ("opened", "forwarded", "bridged", "tunnelled", "stayed", "no_flow")
    assert [after["verdicts"][verdict] for verdict in verdicts] == [before["verdicts"][verdict] for verdict in verdicts]

    expected = {"l2": "bridged", "l3": "tunnelled", "l4": "opened"}[mode]
    assert (first["verdict"], first["action"], first["side"]) == (expected, "redirect", "public")
    assert (first["mode"], first["service"], first["opening"]) == (mode, name(lab, mode), mode == "l4")
    assert first["slot"] is not None
    assert (first["flow"], first["interface"]) == (None, "private")
    names = [header["name"] for header in first["headers"]]
    outer = ["ipv4"] if mode == "l3" else []
    assert names == ["ethernet", *outer, f"ipv{version}", "tcp"]
    node = lab.topology.instance(first["node"])
    assert node.address("private") == first["node_address"]
    if mode != "l2":
        assert first["headers"][1]["fields"]["destination"] == node.address("private", version if mode == "l4" else 4)
    assert request(lab, target, port) == first["node"]


@pytest.mark.release
@pytest.mark.leaves_healthy
def test_the_metrics_count_open_connections(lab: Lab) -> None:
    """Flows that earlier tests have left may end at any time, so the metrics are compared with `flows count`."""
    service = name(lab, "l4")
    totals: list[float] = []

    def difference(at_least: int, at_most: float) -> str | None:
        lines = lab.run("lb-0", ["curl", "--silent", "http://127.0.0.1:5556/metrics"]).stdout.splitlines()
        series = (line.split() for line in lines if "_open_connections{" in line)
        measured = {labels: float(value) for labels, value in series if float(value)}
        counted = {labels: value for labels, value in measured.items() if f'service="{service}"' in labels}
        total = max(counted.values(), default=0)
        totals.append(total)
        if not at_least <= total <= at_most:
            return f"{at_least} to {at_most} connections: {measured}"
        expected = Counter[str]()
        for row in ask_lb(lab, "flows", "count", "--service", service)["counts"]:
            if row["state"] != "ended":
                expected[f'gale_service_open_connections{{service="{service}"}}'] += row["flows"]
                expected[f'gale_member_open_connections{{member="{row["node"]}",service="{service}"}}'] += row["flows"]
        return None if counted == expected else f"{measured} is not {expected}"

    with clients.flows(lab, endpoint_of(lab, "l4", 4), 100, client="client"):
        until(lambda: difference(100, math.inf), within_s=10, pause_s=0.5)
    others = totals[-1] - 100
    until(lambda: difference(0, others), within_s=10, pause_s=0.5)


@pytest.mark.thorough("needs a lab")
@pytest.mark.leaves_healthy
@cells
def test_requests_are_counted_by_service_and_node(lab: Lab, mode: str, version: int) -> None:
    before = ask_lb(lab, "counters", "--interval", "0")
    answered = clients.curl(lab, endpoint_of(lab, mode, version), REQUESTS)

    def counted() -> str | None:
        now = ask_lb(lab, "counters", "--interval", "0")

        def growth(kind: str, of: str) -> dict[str, int]:
            old = before[kind].get(of, {})
            return {key: count - old.get(key, 0) for key, count in now[kind][of].items() if key != "per_s"}

        grown = growth("services", name(lab, mode))
        by_node = {node: growth("nodes", node) for node in answered}
        if grown["flows"] < REQUESTS or (mode == "l4" and grown["flows"] > REQUESTS):
            return f"{REQUESTS} flows of the service: {grown}"
        if any(by_node[node]["flows"] < count for node, count in answered.items()):
            return f"{answered} flows of nodes: {by_node}"
        # Each request has at least a SYN, two ACKs, the request itself and a FIN. Responses in l2 and l3 bypass the
        # load balancer.
        if grown["in_packets"] < 4 * REQUESTS or grown["in_bytes"] < 40 * grown["in_packets"]:
            return f"packets in: {grown}"
        if (grown["out_packets"] >= 3 * REQUESTS) != (mode == "l4"):
            return f"packets out: {grown}"
        return None

    until(counted, within_s=5, pause_s=0.1)


@pytest.mark.thorough("needs a lab")
def test_an_outside_change_to_a_map_is_found_and_repaired(lab: Lab) -> None:
    """A load balancer also verifies its maps once a minute, so it may repair the change before the command sees it."""
    assert ask_lb(lab, "dataplane", "verify")["differences"] == []
    for _ in range(2):
        before = len(lab.log("lb-0"))
        netns.inside(lab.topology.instance("lb-0").namespace, write_an_unused_node)
        result = Ctl.of(lab).run("dataplane verify -o json --timeout", WAIT_S, code=(0, 1))
        (reply,) = json.loads(result.stdout)["load_balancers"]
        if reply["differences"]:
            break
        assert "data plane repaired" in lab.log("lb-0")[before:]
    assert result.returncode == 1
    assert len(reply["differences"]) == 1
    assert reply["differences"][0].startswith(f"map nodes, entry {UNUSED}: ")
    assert ask_lb(lab, "dataplane", "verify")["differences"] == []


def write_an_unused_node() -> None:
    previous = Pins("public").find()
    assert previous
    nodes = previous.maps["nodes"]
    nodes.update(UNUSED, bytes([1]) * nodes.value_size)
