"""Tests that gale-lb reports the cause and stays ready when clients get no response from healthy nodes."""

import re
import socket
import time
from collections.abc import Sequence
from functools import partial
from itertools import product

import pytest

from gale_lab.cluster import Lab
from tests.support.commands import filtered
from tests.support.connections import Endpoint, await_served_by, connect, service_endpoint, web_page
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import CLUSTER, COLOCATED, SINGLE
from tests.support.waiting import STARTS_WITHIN_S, until, until_shown

OPTIONS = SINGLE
pytestmark = pytest.mark.release


def await_causes(lab: Lab, **by_mode: str) -> None:
    wanted = {OPTIONS.service(mode).name: cause for mode, cause in by_mode.items()}

    def missing() -> str | None:
        rows = re.findall(r"(?m)^gale_service_unanswered\{(.*)\}", web_page(lab, "lb-0", "/metrics"))
        labels = [dict(re.findall(r'(\w+)="(.*?)"', row)) for row in rows]
        causes = {label["service"]: label["cause"] for label in labels}
        return None if causes == wanted else f"{wanted}, not {causes}"

    until(missing, within_s=20, pause_s=0.2)


def test_one_member_that_passes_its_check_but_serves_no_client_is_named(lab: Lab) -> None:
    service = OPTIONS.service("l2")

    def await_report(wanted: bool) -> None:
        metric = "gale_service_lost_flows_ratio{"
        until(lambda: None if (metric in web_page(lab, "lb-0", "/metrics")) == wanted else metric, 20, 0.2)

    with lab.traffic([f"{lab.topology.lbs[0].public}:{service.port}"], concurrency=40, rate=20, client="client"):
        with filtered(lab, "node-1", f"ip daddr {lab.topology.lbs[0].public} tcp dport {service.port} drop"):
            await_report(True)
            line = f"flows of {service.name} (TCP over IPv4) fail at member node-1: clients repeat their SYNs: "
            assert line in " ".join(Ctl.of(lab)("cluster status").split())
        await_report(False)


def test_unanswered_services_are_reported_with_their_cause(lab: Lab) -> None:
    of_clients = f"tcp sport >= 1024 tcp dport {OPTIONS.service('l4').target_port}"
    for name in ("node-1", "node-2"):
        lab.stop(name)
    endpoints = [f"{lab.topology.lbs[0].public}:{OPTIONS.service(mode).port}" for mode in OPTIONS.modes]
    with lab.traffic(endpoints, concurrency=10, rate=4, client="client"):
        with filtered(lab, "client", "tcp flags syn drop"):
            await_causes(lab, l4="unheard", l2="unheard", l3="unheard")
        with filtered(lab, "node-0", f"{of_clients} tcp flags syn drop"):
            await_causes(lab, l4="silent")
            line = "(TCP over IPv4) get no answer: the server does not answer SYNs: it is down or overloaded, or"
            status = Ctl.of(lab)("cluster status")
            assert line in " ".join(status.split())
            assert line in lab.log("lb-0")
            assert "gale_ready 1" in web_page(lab, "lb-0", "/metrics")
            lab.run("node-0", ["nft", f"insert rule inet fault input {of_clients} reject with tcp reset"])
            await_causes(lab, l4="refused")
        await_causes(lab)
        lab.stop("node-0")
        await_causes(lab, l4="no_node", l2="no_node", l3="no_node")


def is_refused(lab: Lab, client: str, endpoint: Endpoint, kind: int) -> bool:
    try:
        with connect(lab, client, endpoint, kind, timeout_s=0.9) as connection:  # This is before a SYN is repeated.
            connection.send(b"?")
            connection.recv(1)
    except (ConnectionRefusedError, TimeoutError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def assert_refuses_while_dead(lab: Lab, clients: Sequence[str], endpoints: Sequence[Endpoint]) -> None:
    """Take all servers out, and expect refusals after a wait, during and after a restart, and until they are back."""
    ctl = Ctl.of(lab)
    attempts = list(product(clients, endpoints, (socket.SOCK_STREAM, socket.SOCK_DGRAM)))

    def hanging() -> str | None:
        return next((str(attempt) for attempt in attempts if not is_refused(lab, *attempt)), None)

    *others, last = sorted(node["id"] for node in ctl.json("node list"))
    for name in others:
        ctl("node ban --yes", name)
    began_s = time.monotonic()
    ctl("node ban --yes", last)
    until(lambda: None if is_refused(lab, *attempts[0]) else "a refusal", 15, 0.1)
    assert time.monotonic() - began_s >= 5
    until(hanging, 5, 0.1)
    if not lab.options.floating:
        lab.stop("lb-0")
        assert not hanging()
        lab.start("lb-0")
        until_shown(partial(web_page, lab, "lb-0", "/metrics"), "gale_ready 1", STARTS_WITHIN_S, 0.2)
        assert not hanging()
    ctl("node unban", last)
    for client, endpoint in product(clients, endpoints):
        await_served_by(lab, endpoint, last, client=client)


@pytest.mark.discards
def test_a_dead_service_refuses_its_clients_in_every_mode(lab: Lab) -> None:
    endpoints = [service_endpoint(lab, OPTIONS.service(mode).port) for mode in OPTIONS.modes]
    assert_refuses_while_dead(lab, ["client"], endpoints)


@pytest.mark.discards
@pytest.mark.lab(COLOCATED)
def test_a_dead_service_refuses_clients_on_the_load_balancers(lab: Lab) -> None:
    wait_for_holder(lab)
    clients = [lab.topology.usual_client.name, *(lb.name for lb in lab.topology.lbs)]
    assert_refuses_while_dead(lab, clients, [service_endpoint(lab, version=version) for version in (4, 6)])


@pytest.mark.discards
@pytest.mark.lab(CLUSTER)
def test_servers_behind_a_second_nic_are_served_or_the_missing_key_is_named(lab: Lab) -> None:
    lb, node = lab.topology.lbs[0], lab.topology.node_instances[0]
    for machine in lab.topology.lbs:
        lab.stop(machine.name)
    lab.run("node-0", ["ip", "route", "add", "blackhole", str(lb.public)]).check_returncode()
    lab.store.config("lb-0").write_text(
        f'state.directory = "{lab.store.state("lb-0")}-alone"\napi.socket = "off"\nnode_health.checks_timeout = "2s"\n'
        f'[public_interface]\nnet_interface_public = "public"\nclients_port = 80\n[[node]]\naddress = "{node.private}"'
    )
    lab.start("lb-0")
    key = 'set private_interface.net_interface_private = "private"'
    until(lambda: None if key in web_page(lab, "lb-0", "/readyz") else lab.log("lb-0"), STARTS_WITHIN_S, 0.2)
    lab.run("node-0", ["ip", "route", "replace", str(lb.public), "via", str(lb.private)]).check_returncode()
    until_shown(partial(web_page, lab, "lb-0", "/metrics"), "gale_ready 1", 30, 0.2)
    await_served_by(lab, (str(lb.public), 80), "node-0")
