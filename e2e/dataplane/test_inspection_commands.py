"""Compares what gale-ctl reports about the data plane with what real packets do."""

import json
from collections import Counter
from typing import Any

import pytest

from gale.dataplane.programs.pins import Pins
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, MATRIX_IDS, endpoint_of
from tests.support.connections import node_of, open_socket, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import SINGLE
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until, until_equal

OPTIONS = SINGLE
REQUESTS = 30
LEARNT_WITHIN_S = 30  # This covers LabOptions.learning_time and the compilation for the first `explain`.
UNUSED = 999  # This entry of the map `nodes` is not in use.


def ask_lb(lab: Lab, *words: str) -> dict[str, Any]:
    """Run a gale-ctl query, and return lb-0's part of the reply."""
    (answer,) = Ctl.of(lab).json("", *words, "--timeout", WAIT_S)["load_balancers"]
    assert answer["error"] == ""
    return dict(answer)


@pytest.mark.thorough("needs a lab")
@pytest.mark.leaves_healthy
@pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)
def test_requests_are_counted_by_service_and_node(lab: Lab, mode: str, version: int) -> None:
    def flows() -> Counter[str]:
        counters = ask_lb(lab, "counters", "--interval", "0")
        return Counter({name: counts["flows"] for name, counts in (counters["services"] | counters["nodes"]).items()})

    before = flows()
    answered = clients.curl(lab, endpoint_of(lab, mode, version), REQUESTS)
    answered[lab.options.service(mode).name] = REQUESTS
    until(lambda: None if (grown := flows() - before) >= answered else f"{answered}, not {grown}", 5, 0.1)


@pytest.mark.release
@pytest.mark.leaves_healthy
@pytest.mark.parametrize(("mode", "verdict"), [("l2", "bridged"), ("l3", "tunnelled"), ("l4", "opened")])
def test_explain_predicts_the_node_of_a_real_connection(lab: Lab, mode: str, verdict: str) -> None:
    """A slot that has moved in the previous test first has to learn its connections, and has another verdict."""
    service, client = lab.options.service(mode), lab.topology.client.public
    with open_socket(lab, "client", client) as connection:
        connection.bind((client, 0))
        ends = f"{client}:{connection.getsockname()[1]}", endpoint_of(lab, mode, 4)
        until_equal(lambda: ask_lb(lab, "explain", *ends)["verdict"], verdict, LEARNT_WITHIN_S, pause_s=0.2)
        explained = ask_lb(lab, "explain", *ends)
        connection.connect(service_endpoint(lab, service.port))
        assert node_of(connection) == explained["node"]
    assert (explained["mode"], explained["service"], explained["interface"]) == (mode, service.name, "private")
    assert explained["node_address"] == lab.topology.instance(explained["node"]).private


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
