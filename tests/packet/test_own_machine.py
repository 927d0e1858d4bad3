"""The machine around the packet path: its other interfaces, its own connections and its firewall."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from gale.dataplane.own_ports import RESERVED, conflicts, reserve
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.takeover import remove
from gale.dataplane.settings import Listener
from gale.linux.netlink import attach
from tests.packet import needs
from tests.packet.live import SETTINGS, datagrams, exchange, started
from tests.packet.network import PRIVATE, PRIVATE6, PUBLIC, PUBLIC6, Network, namespace, network, run

pytestmark = [needs.NAMESPACES, needs.ETHTOOL, pytest.mark.usefixtures("bpf")]
DATA = bytes(range(256)) * 400


@pytest.fixture
def net() -> Iterator[Network]:
    """The test runs on the load balancer."""
    with network() as net, namespace(net.balancer):
        yield net


@pytest.mark.parametrize("card", ["private", pytest.param("br.0", marks=pytest.mark.thorough("another network"))])
def test_nodes_behind_another_interface_are_served(net: Network, card: str) -> None:
    if card != "private":
        net.bridge(card, "private", (PRIVATE, PRIVATE6))
    one_card = replace(SETTINGS, private_interface="public")
    started(net, one_card).close()
    with closing(started(net, one_card)) as dataplane:
        assert len(attach.filters(card, "gale_answers:public")) == 1
        assert exchange(net, DATA) == (DATA, DATA, PRIVATE)
        run("tc", "qdisc", "del", "dev", card, "clsact")
        assert dataplane.look() == (f"{card}: the filter gale_answers was not attached",)
        assert exchange(net, DATA, PUBLIC6) == (DATA, DATA, PRIVATE6)
        assert datagrams(net, PUBLIC, 4, 100) == 4
    remove("public", "public")
    assert "clsact" not in run("tc", "qdisc")


def turn(first: int, last: int, address: str = PUBLIC) -> list[Listener]:
    return [Listener("turn", address, port, "udp", port) for port in range(first, last + 1)]


def test_the_kernel_hands_out_no_port_of_a_service(net: Network) -> None:
    pins = Pins("public")
    RESERVED.write_text("45000,60000")
    assert not reserve(turn(40_000, 50_000, PUBLIC6) + turn(80, 80) + turn(55_000, 55_000, "192.0.2.1"), pins)
    assert RESERVED.read_text() == "40000-50000,60000\n"
    for address in (PUBLIC, PUBLIC6) * 50:
        with net.datagrams(net.balancer, address) as own:
            assert not 40_000 <= own.getsockname()[1] <= 50_000
    RESERVED.write_text("45000,60000")
    assert reserve(turn(40_000, 40_009), pins) == (f"{RESERVED} lacked 40000-40009",)
    remove("public", "private")
    assert RESERVED.read_text() == "45000,60000\n"


def test_the_machine_keeps_some_ports(net: Network) -> None:
    listeners = turn(32_000, 60_500)
    reserve(listeners, Pins("public"))
    assert RESERVED.read_text() == "\n"
    (line,) = conflicts(listeners)
    assert "port 32768-60500" in line
    assert "too few others are left" in line
