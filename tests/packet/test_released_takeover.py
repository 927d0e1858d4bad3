"""Test takeovers under live traffic: from released builds, and while packets are forwarded through TC."""

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.versions import parse_version
from tests.packet.live import SETTINGS4, replies_use_xdp, started, with_private_card
from tests.packet.network import Network, eventually, run
from tests.packet.restarts import assert_new_connections_work, continuous_traffic, restarted, start_from
from tests.support import released
from tests.support.about import ROOT

pytestmark = [pytest.mark.release("it compiles the released builds"), pytest.mark.timeout(400)]


@pytest.mark.parametrize("version", released.COMMITS)
def test_from_the_released_build(net: Network, tmp_path: Path, version: str) -> None:
    released.unpack(tmp_path, version)
    start_from(tmp_path, net)
    # The kernel drops packets that leave an interface while a qdisc is added to it. Releases before 0.4.0 leave no
    # qdisc behind, so it is added here, before the traffic starts.
    if parse_version(version) < (0, 4):
        run("tc", "-n", net.balancer, "qdisc", "add", "dev", SETTINGS4.public_interface, "clsact")
    with ExitStack() as stack, continuous_traffic(net, stack):
        started(net, replace(SETTINGS4, hook="tc" if version == "0.4.0" else "xdp")).close()
        started(net, SETTINGS4).close()


def test_verdicts_are_counted_under_their_names_across_an_upgrade_and_a_downgrade(net: Network, tmp_path: Path) -> None:
    """Version 0.8.0 has a smaller map of verdicts. It cannot use the larger one, and so counts from zero."""
    released.unpack(tmp_path, "0.8.0")
    start_from(tmp_path, net)
    assert_new_connections_work(net)
    dataplane = started(net, SETTINGS4)
    assert dataplane.verdicts()["opened"] > 0
    assert dataplane.verdicts()["bridged"] == 0
    dataplane.close()
    assert start_from(tmp_path, net, "dataplane.verdicts()['opened']") == b"0"
    assert_new_connections_work(net)


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0"])
def test_a_downgrade_without_detaching_ends_the_forwarding_of_replies_in_xdp(
    net: Network, tmp_path: Path, version: str
) -> None:
    """The older release does not know that program, which would otherwise go on with maps that nobody updates."""
    released.unpack(tmp_path, version)
    with_private_card(net)
    start_from(tmp_path, net)
    for folder in (ROOT, tmp_path, ROOT):
        with ExitStack() as sockets, continuous_traffic(net, sockets):
            start_from(folder, net)
        eventually(lambda: replies_use_xdp(net) == (folder == ROOT))  # noqa: B023


def test_while_packets_are_forwarded_through_tc(net: Network) -> None:
    """The new TC program recognises frames that the previous XDP program has marked."""
    net.offload(net.node, "gro", "off")
    dataplane = started(net, SETTINGS4)
    with ExitStack() as stack, continuous_traffic(net, stack):
        for _ in range(3):
            dataplane = restarted(net, dataplane, SETTINGS4)
            assert all(hop.handover for hop in dataplane.nodes.next_hops(1))
    dataplane.close()
