"""Test that the next poll reattaches programs that others detach, and reports failed interfaces in one line."""

import gc
import os
import resource
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.pins import Pins
from gale.errors import DataplaneError
from gale.linux.netlink import attach
from tests.packet.attached import attach_foreign_xdp
from tests.packet.live import SETTINGS4, exchange, started
from tests.packet.network import Network, namespace, one_arm, run
from tests.support.foreign_programs import NO_TCX

pytestmark = [pytest.mark.thorough("many networks"), pytest.mark.timeout(240)]


@pytest.fixture
def dataplane(net: Network, prompt_monitor: None) -> Iterator[BpfDataplane]:
    """Provide a dataplane that checks its attachments whenever a test asks, and never by itself."""
    with closing(started(net, SETTINGS4)) as dataplane:
        yield dataplane


CHAIN = 0 if NO_TCX else 7070
TAKEN = {
    "the qdisc": ("tc", "qdisc", "del", "dev", "private", "clsact"),
    "the filter": ("tc", "filter", "del", "dev", "private", "ingress", "chain", str(CHAIN)),
    "the XDP program": ("ip", "link", "set", "public", "xdp", "off"),
}


@pytest.mark.parametrize("what", TAKEN)
def test_a_removed_program_is_reattached_at_the_next_poll(net: Network, dataplane: BpfDataplane, what: str) -> None:
    dataplane.monitor.poll()
    before = dict(dataplane.attachments)
    assert before.keys() == {"public", "private"}
    run(*TAKEN[what])
    both_filters = TAKEN[what][0] == "tc"  # The hairpin filter is removed together with the private one.
    assert len(dataplane.monitor.poll()) == 1 + both_filters
    assert dataplane.attachments == before
    assert exchange(net, b"hello") == (b"hello", b"hello", "10.0.0.1")
    assert dataplane.monitor.poll() == ()


def test_removed_pins_are_restored(net: Network, dataplane: BpfDataplane) -> None:
    dataplane.monitor.poll()
    (Pins("public").folder / "maps" / "flows").unlink()
    # The kernel sends no event for a removed pin, so this causes one.
    net.ip(net.balancer, "link", "set", "public", "txqueuelen", "500")
    assert len(dataplane.monitor.poll()) == 1
    assert (Pins("public").folder / "maps" / "flows").exists()


@pytest.mark.parametrize("reading", ["find", "are_pinned"])
def test_running_out_of_file_descriptors_at_any_map_leaks_none(dataplane: BpfDataplane, reading: str) -> None:
    """A check that kept the maps it had opened would use up each descriptor that becomes free, for good."""
    usual = resource.getrlimit(resource.RLIMIT_NOFILE)
    pins = Pins("public")
    read = pins.find if reading == "find" else lambda: pins.are_pinned({})
    read()
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    for limit in range(usual[0]):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, usual[1]))
        try:
            read()
            break
        except OSError:
            pass
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, usual)
        assert len(os.listdir("/proc/self/fd")) <= before
    assert 0 < limit < usual[0] - 1


def test_a_foreign_program_in_its_place_is_reported_and_left_attached(net: Network, dataplane: BpfDataplane) -> None:
    run("ip", "link", "set", "public", "xdp", "off")
    attach_foreign_xdp("public", "other")
    for _ in range(2):
        with pytest.raises(DataplaneError, match="another XDP program is attached, 'other': detach it first"):
            dataplane.monitor.poll()
    assert dataplane.attachments == {"private": "tc"}
    attach.detach_xdp("public", "other")
    assert len(dataplane.monitor.poll()) == 1
    assert exchange(net, b"hello")[:2] == (b"hello", b"hello")


@pytest.mark.parametrize("interface", ["public", "private"])
def test_an_interface_that_is_down_is_reported_until_it_is_up(dataplane: BpfDataplane, interface: str) -> None:
    run("ip", "link", "set", interface, "down")
    with pytest.raises(DataplaneError, match=f"{interface} is down: ip link set {interface} up"):
        dataplane.monitor.poll()
    run("ip", "link", "set", interface, "up")
    dataplane.monitor.poll()


def test_a_recreated_private_interface_gets_its_program(net: Network, dataplane: BpfDataplane) -> None:
    net.ip(net.balancer, "link", "del", "private")
    with pytest.raises(DataplaneError, match="there is no interface 'private'"):
        dataplane.monitor.poll()
    assert dataplane.attachments.keys() == {"public"}
    net.add_link("private", ("10.0.0.1",), net.node, "eth0", ("10.0.0.11",))
    assert dataplane.monitor.poll()
    assert dataplane.attachments.keys() == {"public", "private"}
    assert dataplane.interface_recreated


def test_with_one_interface_either_program_is_reattached(prompt_monitor: None) -> None:
    with one_arm() as net, namespace(net.balancer):
        dataplane = started(net, replace(SETTINGS4, public_interface="arm", private_interface="arm"))
        before = dict(dataplane.attachments)
        dataplane.monitor.poll()
        run("tc", "qdisc", "del", "dev", "arm", "clsact")
        assert len(dataplane.monitor.poll()) == 2  # These are the filters for replies and for resets.
        run("ip", "link", "set", "arm", "xdp", "off")
        assert len(dataplane.monitor.poll()) == 1
        assert dataplane.attachments == before
        dataplane.close()


def test_a_foreign_ingress_qdisc_is_used_and_stays(net: Network) -> None:
    """The private program handles arriving packets, and both an ingress and a clsact qdisc run programs for those."""
    run("tc", "qdisc", "add", "dev", "private", "ingress")
    dataplane = started(net, SETTINGS4)
    assert exchange(net, b"hello")[:2] == (b"hello", b"hello")
    assert dataplane.monitor.poll() == ()
    dataplane.close()
    detach("public", "private")
    assert "ingress ffff:" in run("tc", "-n", net.balancer, "qdisc", "show", "dev", "private")
