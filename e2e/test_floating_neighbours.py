"""Tests how a floating address gets along with the site's routers and its switch."""

import socket
from contextlib import ExitStack

import pytest

from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import curl_matrix
from tests.support.commands import run
from tests.support.connections import service_addresses
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_holder
from tests.support.labs import SITE
from tests.support.startup import restart
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("further faults")

OPTIONS = SITE


def mac_of(lab: Lab, name: str) -> str:
    return run(lab, name, "ip -brief link show public").split()[2]


@pytest.mark.leaves_healthy
def test_routers_keep_the_mac_address_of_another_load_balancer(lab: Lab) -> None:
    wrong = mac_of(lab, helpers.others(lab, wait_for_holder(lab))[0])
    with ExitStack() as stack:
        for router in lab.topology.routers:
            for address in service_addresses(lab):
                run(lab, router.name, f"ip neighbour replace {address} dev public lladdr {wrong}")
                stack.callback(run, lab, router.name, f"ip neighbour del {address} dev public")
        curl_matrix(lab, 3, "east", "west")


@pytest.mark.release
@pytest.mark.leaves_healthy
def test_idle_load_balancers_send_keepalives(lab: Lab) -> None:
    silent = {mac_of(lab, lb.name) for lb in lab.topology.lbs}
    with netns.inside(lab.topology.client.namespace, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) as link:
        link.bind(("public", 0x9000))
        link.settimeout(WAIT_S)
        for _ in range(30):
            silent.discard(link.recv(100)[6:12].hex(":"))
            if not silent:
                break
    assert not silent


@pytest.mark.release
@pytest.mark.discards
def test_the_last_load_balancer_restarts_alone_and_reports_an_address_conflict(lab: Lab, faults: HostFaults) -> None:
    for name in ("lb-1", "lb-2"):
        faults.power_off(name)
    restart(lab, "lb-0")

    def listed(key: str) -> object:
        addresses = Ctl.of(lab).json("address list", code=None)
        return addresses[0][key] if isinstance(addresses, list) else None

    until(lambda: None if listed("lease_ms") else "a holder", STARTS_WITHIN_S, 0.2)
    curl_matrix(lab, 3, "east", "west")
    assert listed("conflicts") == {}
    rival = mac_of(lab, "client")
    for address in service_addresses(lab):
        run(lab, "client", f"ip address add {address} dev public", *(["nodad"] if ":" in address else []))
    conflicts = dict.fromkeys(service_addresses(lab), rival)
    until(lambda: None if listed("conflicts") == conflicts else "both conflicts", STARTS_WITHIN_S, 0.2)
    until(lambda: None if f"{rival} claims" in lab.log("lb-0") else "the log line", 5)
