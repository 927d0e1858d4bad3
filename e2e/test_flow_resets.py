"""Tests the flows that gale ends: both ends get a reset, no load balancer keeps them, and operators see why.

The parity suite covers servers on their own machines behind a floating address. These labs cover servers on the load
balancers, IPv6 and `announce = "route"`.
"""

import socket
from contextlib import ExitStack

import pytest

from gale_lab.cluster import Lab
from tests.support.both_ends import (
    PORT,
    SERVICE,
    assert_ended,
    assert_reset,
    connect_to_each,
    established,
    route_through,
    servers,
    set_service,
)
from tests.support.connections import open_socket, service_addresses
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.labs import COLOCATED, ROUTED
from tests.support.timeouts import WAIT_S, readable
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("each cause takes several commands")


@pytest.mark.parametrize(
    "nodes",
    [
        pytest.param(("lb-0", "lb-1", "lb-2"), id="colocated", marks=pytest.mark.lab(COLOCATED)),
        pytest.param(("node-0", "node-1"), id="routed", marks=[pytest.mark.lab(ROUTED), pytest.mark.release]),
    ],
)
def test_both_ends_are_reset_for_each_cause(lab: Lab, nodes: tuple[str, ...]) -> None:
    ctl = Ctl.of(lab)
    header = "--set proxy_protocol=true"
    with servers(lab, nodes) as listening, ExitStack() as stack:
        if lab.options.routed:
            stack.callback(route_through, lab, "lb-0")
        set_service(lab, nodes, header)
        connections = connect_to_each(lab, listening, stack)
        ctl(f"flows kill --service {SERVICE}")
        assert_ended(lab, connections, "operator")

        connections = connect_to_each(lab, listening, stack)
        clients = " ".join({connection.client.getsockname()[0] for connection in connections})
        ctl(f"client ban {clients}")
        assert_ended(lab, connections, "client_banned")
        ctl(f"client unban {clients}")

        connections = connect_to_each(lab, listening, stack)
        ctl(f"node ban {nodes[1]}")
        assert_ended(lab, [connection for connection in connections if connection.node == nodes[1]], "node_banned")
        ctl(f"node unban {nodes[1]}")
        lab.wait_routing(STARTS_WITHIN_S)
        others = [connection for connection in connections if connection.node != nodes[1]]
        assert established(lab) == {connection.client.getsockname()[1] for connection in others}, "no flow comes back"

        set_service(lab, nodes[1:], header)  # The connections of a member that is merely removed continue.
        for connection in others:
            connection.server.sendall(b"still here")
            assert connection.client.recv(10) == b"still here"
        ctl(f"service remove {SERVICE}")
        assert_ended(lab, others, "service_removed")


@pytest.mark.release
@pytest.mark.lab(COLOCATED)
def test_a_server_that_was_unreachable_is_reset_when_it_is_back(lab: Lab, faults: HostFaults) -> None:
    def waiting() -> int:
        return sum(int(part["awaiting_server"]) for part in Ctl.of(lab).json("flows resets")["load_balancers"])

    with servers(lab, ["node-0"]) as listening, ExitStack() as stack:
        set_service(lab, ["node-0"], "--set on_failure=reset")  # By default, the last member gets a minute to return.
        connections = connect_to_each(lab, listening, stack)
        faults.unplug("node-0", "private")
        for connection in connections:
            assert_reset(connection.client)
        until(lambda: None if waiting() else "no connection waits for its server", WAIT_S)
        assert not readable(connection.server for connection in connections)
        faults.repair()
        for connection in connections:
            assert_reset(connection.server)
        until(lambda: "a connection still waits for its server" if waiting() else None, WAIT_S)
        lab.wait_routing(STARTS_WITHIN_S)
        assert established(lab) == set()


@pytest.mark.lab(COLOCATED)
def test_a_udp_flow_stays_in_a_drain_and_leaves_a_member_that_is_removed(lab: Lab) -> None:
    ctl = Ctl.of(lab)
    address, nodes = service_addresses(lab)[0], ["node-0", "lb-1"]
    with (
        servers(lab, nodes, socket.SOCK_DGRAM) as listening,
        open_socket(lab, "client", address, socket.SOCK_DGRAM) as client,
    ):

        def reached() -> str:
            """Send a datagram, and name the node that gets it."""
            client.sendto(b"?", (address, PORT))
            for ready in readable(listening, 1.0):
                ready.sendto(*ready.recvfrom(1))
                return listening[ready]
            return ""

        def reaches(node: str) -> None:
            until(lambda: None if reached() == node else f"the flow does not reach {node}", STARTS_WITHIN_S)

        set_service(lab, nodes[:1], "--protocol udp")
        reaches("node-0")
        set_service(lab, nodes, "--protocol udp")
        ctl(f"member drain {SERVICE} node-0")
        assert ctl.json("flows kill --service default")  # The command returns after a full scan of the table.
        assert {reached() for _ in range(5)} - {""} == {"node-0"}
        set_service(lab, nodes[1:], "--protocol udp")
        reaches("lb-1")
        parts = ctl.json(f"flows resets --service {SERVICE}")
        udp = [reset for part in parts["load_balancers"] for reset in part["resets"] if reset["protocol"] == "udp"]
        assert [(reset["node"], reset["reason"]) for reset in udp] == [("node-0", "member_removed")]
