"""Test floating addresses on a second public interface, on the private one and in VLANs, with real neighbours."""

import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.address import plain
from gale.dataplane.floating.subnets import read_subnets
from gale.dataplane.settings import Listener
from tests.packet.live import WEB, WEB_ON_NODES, started
from tests.packet.network import Ends, Network, eventually, namespace, namespaces
from tests.packet.two_balancers import (
    FIRST,
    FLOATING,
    SECOND,
    SOURCE,
    SOURCE6,
    Pair,
    assert_alive,
    mac_of,
    mirror_between,
    moves,
    resolve_mac,
    switched,
)
from tests.support.timeouts import WAIT_S

pytestmark = pytest.mark.release

KINDS = ("card", "card-alone", "card-range", "private", "vlan-public-tc", "vlan-public-xdp", "vlan-private")


@dataclass
class Office:
    """An Office is a client on the load balancers' `interface`, where `addresses` float."""

    pair: Pair
    client: str
    interface: str
    addresses: tuple[str, str]
    dataplanes: list[BpfDataplane]
    has_range: bool

    def move_to(self, number: int) -> Network:
        nets = self.pair.first, self.pair.second
        moves(Pair(nets[1 - number], nets[number]), self.dataplanes[1 - number], self.dataplanes[number])
        return nets[number]

    def connect(
        self, stack: ExitStack, address: str, server: str, ports: tuple[int, int] = (WEB, WEB_ON_NODES)
    ) -> Ends:
        client, accepted = stack.enter_context(Network(self.client, "", server).connection(address, *ports))
        assert_alive(client, accepted)
        return client, accepted


def wire(pair: Pair, client: str, kind: str) -> None:
    """Connect the client's eth0 to an interface `office` on both load balancers."""
    net, machines = pair.first, (pair.first.balancer, pair.second.balancer)
    if kind.startswith("vlan"):
        parent = kind.split("-")[1]
        beside = net.client if parent == "public" else net.node
        try:
            net.ip(beside, *f"link add link eth0 name tagged index 77 netns {client} type vlan id 7".split())
        except subprocess.CalledProcessError:
            pytest.skip("this kernel has no VLANs: use scripts/kernel-e2e packets")
        net.ip(client, *["link", "set", "tagged", "name", "eth0"])
        for machine in machines:
            net.ip(machine, *f"link add link {parent} name office type vlan id 7".split())
        for number in range(6):  # XDP sees only the tags that are in the frame.
            net.offload(pair.switch, "txvlan", "off", interface=f"port{number}")
    else:
        net.ip(client, *["link", "add", "eth0", "type", "bridge"])
        for number, machine in enumerate(machines):
            net.ip(client, *f"link add port{number} up master eth0 type veth peer name office netns {machine}".split())
    for number, host in enumerate((*machines, client), 1):
        net.address(host, "eth0" if host == client else "office", (f"172.16.0.{number}", f"fd16::{number}"))


@pytest.fixture(scope="module", params=KINDS)
def office(bpf: None, request: pytest.FixtureRequest) -> Iterator[Office]:
    kind = request.param
    with switched() as pair, namespaces("office") as (client,), ExitStack() as stack:
        if kind == "private":
            made = Office(pair, pair.first.node, "private", ("10.0.0.60", "fd00::60"), [], False)
        else:
            wire(pair, client, kind)
            made = Office(pair, client, "office", ("172.16.0.60", "fd16::60"), [], "range" in kind)
        table = FloatingAddress(made.addresses if "alone" in kind else (FLOATING, *made.addresses), (SOURCE, SOURCE6))
        if made.has_range:
            table = replace(table, public=(FLOATING,), ranges=("172.16.0.56/29", "fd16::5f-fd16::61"))
        for net, usual in ((pair.first, FIRST), (pair.second, SECOND)):
            with namespace(net.balancer):
                settings = replace(
                    usual,
                    floating=(table,),
                    listeners=tuple(Listener("web", address, WEB, "tcp", WEB_ON_NODES) for address in made.addresses),
                    more_public=() if kind == "private" or "public" in kind else ("office",),
                    subnets=read_subnets("public"),
                    hook="tc" if "tc" in kind else "xdp",
                )
            made.dataplanes.append(stack.enter_context(closing(started(net, settings))))
        mirror_between(*made.dataplanes)
        yield made


def test_only_the_holder_answers(office: Office) -> None:
    for number in (0, 1):
        net = office.move_to(number)
        for address in office.addresses:
            assert resolve_mac(net, office.client, address, WAIT_S) == mac_of(net, office.interface)
    office.dataplanes[1].serve_address(0, 0)
    assert [resolve_mac(net, office.client, address) for address in office.addresses] == ["", ""]


def test_other_networks_hear_no_announcement_and_get_no_answer(office: Office) -> None:
    net = office.pair.first
    for host in {net.client, net.node} - {office.client}:
        with namespace(host), socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0) as tap:
            tap.bind(("eth0", 0x0806))
            office.move_to(1)
            office.move_to(0)
            with suppress(BlockingIOError):
                while True:
                    frame, (interface, *_) = tap.recvfrom(100)
                    assert interface != "eth0" or plain(office.addresses[0]) not in frame
        for address in office.addresses:
            net.ip(host, "route", "add", address, "dev", "eth0")
            assert resolve_mac(net, host, address) == ""


def test_connections_survive_a_move_and_a_client_that_has_missed_it(office: Office, stack: ExitStack) -> None:
    old = office.move_to(0)
    opened = [office.connect(stack, address, old.node) for address in office.addresses]
    new = office.move_to(1)
    for address, ends in zip(office.addresses, opened, strict=True):
        assert mac_of(new, office.interface) in new.ip(office.client, "neigh", "show", address)
        assert_alive(*ends)
        old.ip(office.client, "neigh", "replace", address, "dev", "eth0", "lladdr", mac_of(old, office.interface))
        stack.callback(old.ip, office.client, "neigh", "delete", address, "dev", "eth0")
        assert_alive(*ends)
        office.connect(stack, address, old.node)


def test_other_ports_lead_to_the_holders_own_programs(office: Office) -> None:
    for number in (0, 1):
        net = office.move_to(number)
        with ExitStack() as stack:
            for address in () if office.has_range else office.addresses:
                office.connect(stack, address, net.balancer, (999, 999))


def test_a_standby_finds_the_holder(office: Office) -> None:
    office.move_to(0)
    search = office.dataplanes[1].floating.find_holders
    for _ in range(10):
        assert search() == {0}
        time.sleep(0.1)
    office.dataplanes[0].serve_address(0, 0)
    eventually(lambda: not search())


def test_a_new_mac_address_is_used(office: Office) -> None:
    net, mac = office.move_to(0), "02:00:00:00:07:07"
    with namespace(net.balancer):
        is_further = office.dataplanes[0].floating.settings.place_of(office.addresses[0]).is_further
        net.ip(net.balancer, "link", "set", office.interface if is_further else "public", "address", mac)
        office.dataplanes[0].refresh_neighbours()
    assert resolve_mac(net, office.client, office.addresses[0], WAIT_S) == mac


def test_an_interface_keeps_its_subnet_until_it_gets_another() -> None:
    with switched() as pair, namespace(pair.first.balancer):
        net, before = pair.first, read_subnets("public")
        net.ip(net.balancer, "address", "flush", "private")
        assert {*read_subnets("public", ["private"], before)} == {*before}
        net.address(net.balancer, "private", ["10.5.0.1"])
        after = read_subnets("public", ["private"], before)
        assert {str(own.network) for own in after if not own.on_first} == {"10.5.0.0/24", "fd00::/64"}
