"""Compares gale's l2 and l3 with HAProxy while servers without the agent return, are reweighted and are drained.

The clients' connections stay silent for longer than the lab's slots learn, and none of them may break.
"""

import shutil
import socket
import time
from collections import Counter
from contextlib import ExitStack
from http.client import HTTPException
from itertools import product

import pytest

from e2e.comparison.hosts import Host
from e2e.comparison.programs import HAProxy
from gale_lab.cluster import Lab
from gale_lab.topology import NODE_HTTP_PORT
from tests.support.connections import Endpoint, await_served_by, connect, node_of, service_endpoint
from tests.support.ctl import Ctl
from tests.support.labs import lenient_lab
from tests.support.reconfigure import reconfigure
from tests.support.startup import start
from tests.support.waiting import STARTS_WITHIN_S

pytestmark = [
    pytest.mark.release,
    pytest.mark.discards,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not shutil.which("haproxy"), reason="apt-get install haproxy"),
]

OPTIONS = lenient_lab(load_balancers=2, members=1, nodes=2, modes=("l2", "l3"), virtual=True, ipv6=True)
PEER_PORT = 7000
PER_ENDPOINT = 20
IDLE_S = 7  # This is longer than the learning time, and than the five seconds for which a drain always waits.


def prepare_nodes(lab: Lab) -> None:
    """Turn the nodes into listed ones. A killed agent leaves its setup for l2 and l3 in place."""
    for node in lab.topology.node_instances:
        lab.kill(node.name)
    reconfigure(lab, agentless=True)
    for node in lab.topology.node_instances:
        lab.start(node.name)
    lab.wait_routing(STARTS_WITHIN_S)


def start_haproxy(lab: Lab) -> HAProxy:
    peer = HAProxy(Host(lab, "lb-1"))
    lines = ["global", "maxconn 500", f"stats socket {peer.socket} level admin"]
    lines += ["defaults", "mode tcp", "timeout connect 30s", "timeout client 30m", "timeout server 30m"]
    lines += ["listen web", f"bind :{PEER_PORT}"]
    lines += [f"server {node.name} {node.private}:{NODE_HTTP_PORT} check" for node in lab.topology.node_instances]
    peer.start("\n".join(lines) + "\n")
    return peer


def still_reaches(connection: socket.socket, node: str) -> bool:
    try:
        return node_of(connection) == node
    except (OSError, HTTPException):
        return False


def test_idle_connections_outlast_changes_of_servers_without_the_agent(lab: Lab) -> None:
    prepare_nodes(lab)
    ctl, peer = Ctl.of(lab), start_haproxy(lab)
    endpoints: dict[str, Endpoint] = {
        f"{mode} over IPv{version}": service_endpoint(lab, OPTIONS.service(mode).port, version)
        for mode, version in product(OPTIONS.modes, (4, 6))
    }
    endpoints["HAProxy"] = str(peer.host.instance.public), PEER_PORT
    opened: list[tuple[str, socket.socket, str]] = []

    def open_to(*nodes: str) -> None:
        for name, to in endpoints.items():
            await_served_by(lab, to, *nodes)
            connections = [stack.enter_context(connect(lab, "client", to)) for _ in range(PER_ENDPOINT)]
            opened.extend((name, connection, node_of(connection)) for connection in connections)

    def broken() -> Counter[str]:
        return Counter(name for name, connection, node in opened if not still_reaches(connection, node))

    with ExitStack() as stack:
        lab.kill("node-1")
        await_served_by(lab, endpoints["l2 over IPv4"], "node-0")
        time.sleep(IDLE_S)  # While slots learn, they pin all new connections.
        open_to("node-0")
        lab.start("node-1")
        open_to("node-0", "node-1")
        time.sleep(IDLE_S)
        assert not broken(), "a server has returned"

        lab.stop("lb-0")
        start(lab, "lb-0")
        ctl("node weight node-1 5")
        peer.admin("set server web/node-1 weight 5")
        time.sleep(IDLE_S)
        assert not broken(), "gale-lb was restarted, and a server was reweighted"

        peer.admin("set server web/node-0 state drain")
        result = ctl.json(f"node drain node-0 --wait --within {IDLE_S}s", code=1)
        draining = [connection for name, connection, node in opened if node == "node-0" and name != "HAProxy"]
        assert sum(part["flows"] for part in result["load_balancers"]) == len(draining)
        assert not broken(), "a server was drained"
        for connection in draining:
            connection.close()
        ctl("node drain node-0 --wait --within 10s")
