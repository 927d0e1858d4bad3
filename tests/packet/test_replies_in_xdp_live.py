"""Test with real sockets that replies are forwarded in XDP where the cards allow it, and in TC everywhere else."""

import os
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.host.reply_hook import ReplyCard, forward_replies
from gale.dataplane.host.setup import detach
from gale.errors import DataplaneError
from gale.linux.netlink import attach
from tests.packet.attached import attach_foreign_xdp
from tests.packet.live import (
    SETTINGS4,
    assert_forwards,
    loaded,
    receive,
    replies_use_xdp,
    sent_by_xdp,
    started,
    with_private_card,
)
from tests.packet.network import Network, run
from tests.packet.restarts import (
    continuous_traffic,
    detach_with_unit_rights,
    restarted,
    start_of,
    start_with_unit_rights,
)
from tests.packet.sockets import connections

pytestmark = pytest.mark.thorough("loads the programs many times")

DATA = os.urandom(300_000)
IN_XDP = "the nodes' replies are forwarded in XDP"


@pytest.fixture
def net(net: Network) -> Network:
    return with_private_card(net)


def checked(dataplane: BpfDataplane) -> str:
    dataplane.monitor.checked_s = float("-inf")
    dataplane.monitor.poll()
    return dataplane.hook_reason


def test_two_cards(net: Network) -> None:
    with closing(started(net)) as dataplane:
        assert dataplane.hook_reason.endswith(IN_XDP)
        assert_forwards(net, DATA, 64, 1000)
        assert sent_by_xdp(net) > 0.98 * dataplane.verdicts()["returned"] > 500


def test_a_node_that_leaves_its_checksums_to_the_card_gets_tc(net: Network) -> None:
    net.offload(net.node, "tx", "on")
    with closing(started(net)):
        assert_forwards(net, DATA)
        assert not replies_use_xdp(net)
        assert sent_by_xdp(net) == 0


def test_a_reply_beyond_the_public_mtu_gets_an_icmp_error(net: Network) -> None:
    net.ip(net.balancer, "link", "set", "public", "mtu", "1400")
    with closing(started(net, SETTINGS4)) as dataplane, connections(net) as ((client, node),):
        node.sendall(DATA[:10_000])
        assert receive(client, 10_000) == DATA[:10_000]
        assert dataplane.verdicts()["too_big"] > 0


def test_restarts_lose_nothing_and_leave_the_private_cards_program_alone(net: Network) -> None:
    dataplane = started(net, SETTINGS4)
    first = attach.xdp_program_id("private")
    with ExitStack() as stack, continuous_traffic(net, stack):
        for changed in ({}, {"flows": 1 << 13}, {"hook": "tc"}, {}):
            dataplane = restarted(net, dataplane, replace(SETTINGS4, **changed))
    dataplane.close()
    assert replies_use_xdp(net), "the kernel forwards without gale-lb"
    assert attach.xdp_program_id("private") == first
    detach("public", "private")
    assert attach.xdp_program_id("private") is None


def test_the_units_capabilities_are_enough_to_start_restart_and_detach(net: Network) -> None:
    programs = set()
    for _ in range(2):
        assert start_with_unit_rights("xdp").endswith(IN_XDP)
        assert replies_use_xdp(net)
        programs.add(attach.xdp_program_id("private"))
    assert len(programs) == 1
    detach_with_unit_rights()
    assert attach.xdp_program_id("private") is None


def test_replies_follow_traffic_shaping_and_refusals(net: Network) -> None:
    with closing(started(net, SETTINGS4)) as dataplane:
        run("tc", "-n", net.balancer, "qdisc", "add", "dev", "public", "root", "htb")
        assert checked(dataplane).endswith("through TC: XDP would bypass the qdisc htb of public")
        assert not replies_use_xdp(net)
        run("tc", "-n", net.balancer, "qdisc", "del", "dev", "public", "root")
        assert checked(dataplane).endswith(IN_XDP)
        for refusing in ({"public": "the driver refuses"}, {}):
            dataplane.nodes.fall_back(refusing)
            assert replies_use_xdp(net) == (not refusing)


def test_a_removed_program_is_attached_again_but_a_foreign_one_stays(net: Network) -> None:
    with closing(started(net, SETTINGS4)) as dataplane:
        net.ip(net.balancer, "link", "set", "private", "xdp", "off")
        assert not replies_use_xdp(net)
        assert checked(dataplane).endswith(IN_XDP)
        assert replies_use_xdp(net)
        attach_foreign_xdp("private")
        assert "through TC: private: another XDP program is attached, 'foreign'" in checked(dataplane)
        assert not replies_use_xdp(net)
        net.ip(net.balancer, "link", "set", "private", "xdp", "off")
        assert checked(dataplane).endswith(IN_XDP)


def test_two_load_balancers_do_not_fight_over_a_card(net: Network) -> None:
    with closing(started(net, SETTINGS4)) as dataplane:
        for expected in (IN_XDP, "private has got another XDP program"):
            attach_foreign_xdp("private", "gale_pass")
            assert checked(dataplane).endswith(expected)


def test_detaching_stops_the_replies_before_the_public_card_loses_its_program(net: Network, monkeypatch) -> None:
    """Some drivers crash if they get a redirected frame then."""
    detach_xdp, jumps = attach.detach_xdp, []
    with closing(started(net, SETTINGS4)) as dataplane:

        def noted(interface: str, name: str) -> bool:
            jumps.append(dataplane._program.maps["reply_program"].lookup(0))
            return detach_xdp(interface, name)

        monkeypatch.setattr(attach, "detach_xdp", noted)
        detach("public", "private")
    assert set(jumps) == {None}


@pytest.mark.parametrize("error", [DataplaneError, OSError])
def test_a_failed_takeover_gives_the_replies_back(net: Network, monkeypatch: pytest.MonkeyPatch, error: type) -> None:
    def refuse(attach_filters: object) -> str:
        raise error("refused")

    with closing(started(net, SETTINGS4)) as first, closing(loaded(net, SETTINGS4)) as second:
        monkeypatch.setattr(start_of(second).hook, "swap", refuse)
        with pytest.raises(error):
            second.attach()
        assert checked(first).endswith(IN_XDP)
        forward_replies(second._program, ReplyCard.NONE)
        assert replies_use_xdp(net)
