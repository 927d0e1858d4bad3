"""Test which of a load balancer's interfaces answer ARP requests when several are on one network."""

import socket
from contextlib import suppress
from pathlib import Path

import pytest

from gale.dataplane.encoding.packets import ARP, BROADCAST, ETHERNET, TYPE_ARP, TYPE_IPV4
from gale.dataplane.host import arp
from gale.dataplane.host.records import PinnedUndoLog
from gale.dataplane.programs.pins import Pins
from gale.linux.host.reconcile import HostState, reconcile
from tests.packet.network import CLIENT, PUBLIC, Network, raw_socket
from tests.packet.two_balancers import FLOATING, mac_of

CONF = Path("/proc/sys/net/ipv4/conf")
MANAGEMENT = "203.0.113.99"


def restrict(has_floating_addresses: bool) -> None:
    host = HostState(PinnedUndoLog(Pins("public"), "public"))
    reconcile(arp.requirements("public", has_floating_addresses, host), host)


def restore() -> None:
    reconcile((), HostState(PinnedUndoLog(Pins("public"), "public")))


def add_management(net: Network) -> None:
    net.ip(net.balancer, "link", "add", "link", "public", "name", "management", "up", "type", "macvlan")
    net.ip(net.balancer, "address", "add", MANAGEMENT, "dev", "management")
    for interface in ("all", "management"):
        (CONF / interface / "rp_filter").write_text("0")


def answering(net: Network, address: str) -> set[str]:
    """Return the MAC addresses that answer an ARP request for an address.

    The macvlan receives broadcasts last and in order, so its reply to a second request shows that all replies have
    arrived.
    """
    answers, last = set[tuple[str, str]](), (MANAGEMENT, mac_of(net, "management"))
    with raw_socket(net.client, TYPE_ARP) as wire:
        own = wire.getsockname()[4]
        for target in map(socket.inet_aton, (address, MANAGEMENT)):
            request = ARP.pack(1, TYPE_IPV4, 6, 4, 1, own, socket.inet_aton(CLIENT), bytes(6), target)
            wire.send(ETHERNET.pack(BROADCAST, own, TYPE_ARP) + request)
        with suppress(BlockingIOError):
            while True:
                *_, mac, sender, _, _ = ARP.unpack_from(wire.recv(100), ETHERNET.size)
                answers.add((socket.inet_ntoa(sender), mac.hex(":")))
                if last in answers:
                    wire.setblocking(False)
    return {mac for sender, mac in answers if sender == address}


@pytest.mark.parametrize("floating", [False, True])
def test_an_interface_that_is_added_later_answers_only_for_its_own_addresses(net: Network, floating: bool) -> None:
    net.ip(net.balancer, "address", "add", FLOATING, "dev", "lo", "scope", "host")
    restrict(floating)
    add_management(net)
    assert (answering(net, PUBLIC), answering(net, FLOATING)) == ({mac_of(net)}, set())
    restore()
    assert len(answering(net, PUBLIC)) == len(answering(net, FLOATING)) == 2


def test_greater_values_are_not_stricter(net: Network) -> None:
    add_management(net)
    for setting in (CONF / "all/arp_ignore", CONF / "management/arp_ignore"):
        for value in ("3\n", "7\n", "0\n"):
            setting.write_text(value)
            restrict(True)
            assert answering(net, PUBLIC) == {mac_of(net)}
            restore()
            assert setting.read_text() == value


def test_the_public_interface_goes_on_answering_for_addresses_on_loopback(net: Network) -> None:
    add_management(net)
    restrict(False)
    net.ip(net.balancer, "address", "add", "203.0.113.7", "dev", "lo")
    restrict(False)
    assert answering(net, "203.0.113.7") == answering(net, PUBLIC) == {mac_of(net)}
