"""Programs that others take off, interfaces that fail: put back at the next look, or told in one line."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.pins import Pins
from gale.dataplane.programs.program import load_source
from gale.dataplane.replacing import attachment_monitor
from gale.errors import DataplaneError
from gale.linux.netlink import attach
from tests.packet import needs
from tests.packet.live import SETTINGS4, exchange, started
from tests.packet.network import Network, namespace, network, one_arm, run

pytestmark = [
    pytest.mark.thorough("many networks"),
    needs.NAMESPACES,
    needs.ETHTOOL,
    pytest.mark.timeout(240),
]

FOREIGN = b"int other(struct xdp_md *ctx) { return XDP_PASS; }"


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as net:
        yield net


@pytest.fixture
def dataplane(net: Network, monkeypatch: pytest.MonkeyPatch) -> Iterator[BpfDataplane]:
    """It looks whenever it is asked."""
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    monkeypatch.setattr(attachment_monitor, "POLL_S", 600)
    dataplane = started(net, SETTINGS4)
    yield dataplane
    dataplane.close()


def look(net: Network, dataplane: BpfDataplane) -> tuple[str, ...]:
    with namespace(net.balancer):
        return dataplane.look()


def inside(net: Network, *command: str) -> None:
    run("nsenter", f"--net=/run/netns/{net.balancer}", *command)


TAKEN = {
    "the qdisc": ("tc", "qdisc", "del", "dev", "private", "clsact"),
    "the filter": ("tc", "filter", "del", "dev", "private", "ingress"),
    "the XDP program": ("ip", "link", "set", "public", "xdp", "off"),
}


@pytest.mark.parametrize("what", TAKEN)
def test_what_somebody_takes_away_is_put_back_at_the_next_look(
    net: Network, dataplane: BpfDataplane, what: str
) -> None:
    look(net, dataplane)
    before = dict(dataplane.attachments)
    assert before.keys() == {"public", "private"}
    inside(net, *TAKEN[what])
    both_filters = TAKEN[what][0] == "tc"  # the hairpin's goes with the private side's
    assert len(look(net, dataplane)) == 1 + both_filters
    assert dataplane.attachments == before
    assert exchange(net, b"hello") == (b"hello", b"hello", "10.0.0.1")
    assert look(net, dataplane) == ()


def test_names_in_the_file_system_that_are_gone_are_put_back(net: Network, dataplane: BpfDataplane) -> None:
    with namespace(net.balancer):
        look(net, dataplane)
        (Pins("public").folder / "maps" / "flows").unlink()
        net.ip(net.balancer, "link", "set", "public", "txqueuelen", "500")  # the kernel tells nobody about files
        assert len(dataplane.look()) == 1
        assert (Pins("public").folder / "maps" / "flows").exists()


def test_another_program_in_its_place_is_told_and_left(net: Network, dataplane: BpfDataplane) -> None:
    other = load_source(b"#include <uapi/linux/bpf.h>\n" + FOREIGN, [], {"other": "xdp"})
    inside(net, "ip", "link", "set", "public", "xdp", "off")
    with namespace(net.balancer):
        attach.attach_xdp("public", other.fds["other"], "other")
        for _ in range(2):
            with pytest.raises(DataplaneError, match="another XDP program is attached, 'other': take it off first"):
                dataplane.look()
        assert dataplane.attachments == {"private": "tc"}
        attach.detach_xdp("public", "other")
        assert len(dataplane.look()) == 1
    assert exchange(net, b"hello")[:2] == (b"hello", b"hello")


@pytest.mark.parametrize("interface", ["public", "private"])
def test_an_interface_that_is_down_is_told_until_it_is_up(
    net: Network, dataplane: BpfDataplane, interface: str
) -> None:
    net.ip(net.balancer, "link", "set", interface, "down")
    with pytest.raises(DataplaneError, match=f"{interface} is down: ip link set {interface} up"):
        look(net, dataplane)
    net.ip(net.balancer, "link", "set", interface, "up")
    look(net, dataplane)


def test_a_private_interface_that_is_made_anew_gets_its_program(net: Network, dataplane: BpfDataplane) -> None:
    net.ip(net.balancer, "link", "del", "private")
    with pytest.raises(DataplaneError, match="there is no interface 'private'"):
        look(net, dataplane)
    assert dataplane.attachments.keys() == {"public"}
    net.add_link("private", ("10.0.0.1",), net.node, "eth0", ("10.0.0.11",))
    assert look(net, dataplane)
    assert dataplane.attachments.keys() == {"public", "private"}
    assert dataplane.interface_recreated


def test_with_one_interface_either_program_is_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    with one_arm() as net:
        dataplane = started(net, replace(SETTINGS4, public_interface="arm", private_interface="arm"))
        before = dict(dataplane.attachments)
        look(net, dataplane)
        inside(net, "tc", "qdisc", "del", "dev", "arm", "clsact")
        assert len(look(net, dataplane)) == 2  # answers and resets
        inside(net, "ip", "link", "set", "arm", "xdp", "off")
        assert len(look(net, dataplane)) == 1
        assert dataplane.attachments == before
        dataplane.close()


def test_an_ingress_qdisc_of_others_serves_and_stays(net: Network) -> None:
    """On the private side packets arrive, and either kind of qdisc runs programs for those."""
    inside(net, "tc", "qdisc", "add", "dev", "private", "ingress")
    dataplane = started(net, SETTINGS4)
    assert exchange(net, b"hello")[:2] == (b"hello", b"hello")
    assert look(net, dataplane) == ()
    dataplane.close()
    with namespace(net.balancer):
        detach("public", "private")
    assert "ingress ffff:" in run("tc", "-n", net.balancer, "qdisc", "show", "dev", "private")
