"""Tests how a floating address gets along with the site's routers and its switch."""

import json
import socket
from contextlib import ExitStack

import pytest

from e2e.dataplane import clients
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.commands import gale
from tests.support.faults import HostFaults
from tests.support.labs import SITE
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("further faults")

OPTIONS = SITE


def ip(lab: Lab, name: str, *words: str) -> str:
    result = lab.run(name, ["ip", *words])
    assert not result.returncode, result.stderr
    return result.stdout


def mac_of(lab: Lab, name: str) -> str:
    return ip(lab, name, "-brief", "link", "show", "public").split()[2]


def addresses(lab: Lab) -> list[str]:
    return [address for _, address in lab.topology.lbs[0].serves]


def assert_all_served(lab: Lab) -> None:
    for client in ("east", "west"):
        for cell in clients.MATRIX:
            clients.curl(lab, clients.endpoint_of(lab, *cell), 3, client)


@pytest.mark.leaves_healthy
def test_routers_keep_the_mac_address_of_another_load_balancer(lab: Lab) -> None:
    wrong = mac_of(lab, helpers.others(lab, helpers.holder(lab))[0])
    with ExitStack() as stack:
        for router in lab.topology.routers:
            for address in addresses(lab):
                ip(lab, router.name, "neighbour", "replace", address, "dev", "public", "lladdr", wrong)
                stack.callback(ip, lab, router.name, "neighbour", "del", address, "dev", "public")
        assert_all_served(lab)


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


@pytest.mark.discards
def test_the_last_load_balancer_restarts_alone_and_reports_an_address_conflict(lab: Lab, faults: HostFaults) -> None:
    for name in ("lb-1", "lb-2"):
        faults.isolate(name)
        lab.kill(name)
    lab.stop("lb-0")
    lab.start("lb-0")

    def listed(key: str) -> object:
        output = gale(lab, "lb-0", "ctl", "address", "list", "-o", "json").stdout
        return json.loads(output)[0][key] if output.startswith("[") else None

    until(lambda: None if listed("lease_ms") else "a holder", within_s=STARTS_WITHIN_S)
    assert_all_served(lab)
    assert listed("conflicts") == {}
    rival = mac_of(lab, "client")
    for address in addresses(lab):
        ip(lab, "client", "address", "add", address, "dev", "public", *(["nodad"] if ":" in address else []))
    conflicts = dict.fromkeys(addresses(lab), rival)
    until(lambda: None if listed("conflicts") == conflicts else "both conflicts", within_s=STARTS_WITHIN_S)
    assert f"{rival} claims" in lab.log("lb-0")
