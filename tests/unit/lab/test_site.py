"""Tests a site without gale's programs: its routers, firewalls and switch are as strict as the lab's page says.

That page is docs/contributing/LAB.md.
"""

import os
import socket
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from gale.errors import LabError
from gale_lab import netns, network
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.site import prober, switch
from gale_lab.site.build import build_site
from gale_lab.store import LabRecord
from tests.packet.needs import NAMESPACES
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

pytestmark = [NAMESPACES, pytest.mark.thorough("it builds network namespaces")]


@pytest.fixture(scope="module")
def site() -> Iterator[Lab]:
    lab, options = Lab(f"gale-s{os.getpid()}"), LabOptions(1, 1, site=True)
    try:
        lab.store.create(LabRecord(options))
        network.build(lab.topology, lab.store.owned.make)
        build_site(lab.topology, options, lab.store.log("site"))
        until(lambda: None if lab.run("lb-0", ["ss", "-Hltn"]).stdout else "the sshd", within_s=10)
        yield lab
    finally:
        lab.down()


def connect(site: Lab, name: str, *to: object, within_s: float = WAIT_S) -> socket.socket:
    return netns.inside(site.topology.instance(name).namespace, lambda: socket.create_connection(to, within_s))


def client_link(site: Lab, protocol: int = 0) -> socket.socket:
    link = netns.inside(site.topology.client.namespace, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
    link.bind(("public", protocol))
    link.settimeout(WAIT_S)
    return link


@pytest.mark.parametrize(("failed", "other"), [("router-0", "router-1"), ("router-1", "router-0")])
def test_either_router_leads_all_clients_to_both_interfaces(site: Lab, failed: str, other: str) -> None:
    site.kill(failed)
    try:
        assert {i.name for i in site.status() if i.role == "router" and i.running} == {other}
        for client in ("east", "west", "client"):
            for address in ("10.77.1.10", "10.77.1.30", "fd77:1::10", "fd77:1::30"):
                with connect(site, client, address, 22) as ssh:
                    assert ssh.recv(99).startswith(b"SSH-2.0-")
        with pytest.raises(LabError, match="the last router"):
            site.kill(other)
    finally:
        site.start(failed)


def test_the_source_address_chooses_the_interface(site: Lab) -> None:
    for source, interface in (("10.77.1.10", "public"), ("10.77.1.30", "management")):
        assert (
            f"dev {interface} table" in site.run("lb-0", ["ip", "route", "get", "10.77.7.200", "from", source]).stdout
        )


@pytest.mark.parametrize(
    ("name", "address", "allowed", "dropped"),
    [("east", "10.77.1.10", 8080, 5555), ("node-0", "10.77.2.10", 7070, 9090), ("lb-0", "fd77:2::100", 80, 81)],
)
def test_firewalls_drop_what_is_not_required(site: Lab, name: str, address: str, allowed: int, dropped: int) -> None:
    with pytest.raises(ConnectionRefusedError):
        connect(site, name, address, allowed)
    with pytest.raises(TimeoutError):
        connect(site, name, address, dropped, within_s=0.1)


def test_the_switch_counts_arp_frames_and_invalid_sources(site: Lab) -> None:
    with client_link(site) as link:
        for source in [link.getsockname()[4]] * 200 + [bytes(6), b"\x01" * 6]:
            link.send(prober.arp_probe(source, ip_address("10.77.1.99").packed))
    until(lambda: None if switch.counters(site.topology)["client-pub"].invalid_source == 2 else "both", within_s=10)
    counted = switch.counters(site.topology)["client-pub"]
    assert counted.arp >= 200 > counted.arp_over_limit > 0


@pytest.mark.parametrize(
    ("probe", "protocol", "address", "in_answer_at"),
    [(prober.arp_probe, prober.ETH_P_ARP, "10.77.1.30", 28), (prober.dad_probe, prober.ETH_P_IPV6, "fd77:1::30", 62)],
)
def test_linux_answers_the_probes(site: Lab, probe, protocol: int, address: str, in_answer_at: int) -> None:
    target = ip_address(address).packed
    with client_link(site, protocol) as link:
        link.send(probe(link.getsockname()[4], target))
        until(lambda: None if link.recv(200).startswith(target, in_answer_at) else "an answer", within_s=10)
