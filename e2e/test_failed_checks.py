"""Tests what failed checks and replaced members do to real connections, on three load balancers."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from gale.core.health.checks import silent_members
from gale_lab.cluster import Lab
from tests.support.both_ends import assert_reset
from tests.support.clients import assert_no_failures
from tests.support.commands import further_addresses
from tests.support.connections import connect, further_server, listen, service_endpoint
from tests.support.faults import HostFaults
from tests.support.labs import CLUSTER
from tests.support.listed_nodes import (
    edit,
    mismatch,
    phases,
    relax_checks,
    service_table,
    status_page,
    wait_for_members,
)
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

OPTIONS = CLUSTER
pytestmark = pytest.mark.thorough("checks must fail, one after the other")
PORT, MEMBER, OTHER = 7000, "10.77.2.120", "10.77.2.121"


@pytest.fixture(autouse=True)
def _further_members(lab: Lab) -> Iterator[None]:
    relax_checks(lab)
    with further_addresses(lab, "node-2", MEMBER, OTHER):
        yield


@pytest.mark.release("CI changes members in the packet tests")
def test_members_are_replaced_together_with_their_target_port(lab: Lab) -> None:
    old = service_table("moving", 7100, 7101, "node-1")
    new = service_table("moving", 7100, 7102, OTHER, "check = { tcp = true }")
    first = str(lab.topology.instance("node-1").private)
    with further_server(lab, "node-1", (first, 7101), "old"), further_server(lab, "node-2", (OTHER, 7102), "new"):
        edit(lab, lambda text: text + old)
        wait_for_members(lab, ["moving"], 1)
        with lab.traffic([f"{lab.topology.lbs[1].public}:7100"], rate=400) as traffic:
            until(lambda: mismatch(traffic.between(0).nodes["old"] > 20, True), within_s=10)
            edit(lab, lambda text: text.replace(old, new))
            until(lambda: mismatch(traffic.between(0).nodes["new"] > 20, True), within_s=20)
    assert_no_failures(traffic)
    assert traffic.final.total.nodes.keys() == {"old", "new"}


@pytest.mark.release
def test_connections_outlive_a_closed_port_but_not_a_dead_machine(lab: Lab, faults: HostFaults) -> None:
    services = {  # Each service has a machine, a member, and further keys.
        "agent": ("node-0", "node-0", ""),
        "agent-reset": ("node-0", "node-0", 'on_failure = "reset"'),
        "member": ("node-1", "node-1", "check = { tcp = true }"),
        "member-reset": ("node-1", "node-1", 'check = { tcp = true }\non_failure = "reset"'),
        "listed": ("node-2", MEMBER, ""),
        "listed-keep": ("node-2", MEMBER, 'on_failure = "keep"'),
    }
    ports = {name: port for port, name in enumerate(services, PORT + 1)}
    with ExitStack() as stack:
        listeners = {name: stack.enter_context(listen(lab, name, PORT)) for name in ("node-0", "node-1", "node-2")}
        edit(lab, lambda text: f'{text}\n[health]\ntcp = {PORT}\ninterval = "300ms"\nfall = 3\n', "node-0")
        edit(
            lab,
            lambda text: text + "".join(service_table(n, ports[n], PORT, *spec[1:]) for n, spec in services.items()),
        )
        wait_for_members(lab, list(services), 1)
        clients, servers = {}, {}
        for number, (name, (machine, _, _)) in enumerate(services.items()):
            clients[name] = stack.enter_context(
                connect(lab, "client", service_endpoint(lab, ports[name], lb=f"lb-{number % 3}"))
            )
            servers[name] = stack.enter_context(listeners[machine].accept()[0])

        for listener in listeners.values():
            listener.close()
        wait_for_members(lab, list(services), 0)
        for name in ("agent-reset", "member-reset"):
            assert_reset(clients.pop(name))
        until(lambda: mismatch(phases(lab)[MEMBER], "failed"), within_s=10, pause_s=0.1)
        wait_for_members(lab, list(services), 0)
        for name, client in clients.items():
            servers[name].sendall(b"!")
            assert client.recv(1) == b"!", name
        failures = {service["name"]: service["failures"] for service in status_page(lab)["services"]}
        assert all("Connection refused" in failures[name][0]["reason"] for name in services), failures

        for name in listeners:
            faults.cut(name)
        kept = clients.pop("listed-keep")
        # gale first waits for this server to return, because it is the last one of its service.
        clients["listed"].settimeout(silent_members.WAIT_MS / 1000 + WAIT_S)
        for client in clients.values():
            assert_reset(client)
        faults.heal("node-2")
        servers["listed-keep"].sendall(b"!")
        assert kept.recv(1) == b"!"
