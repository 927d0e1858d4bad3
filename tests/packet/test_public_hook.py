"""Test how the public side moves between XDP and TC, and how its attachment in TC is repaired and removed."""

from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from gale.core.machine.cards import Card
from gale.core.machine.hooks import choose_hook
from gale.core.machine.interface_checks import REDIRECTED
from gale.dataplane.hairpin.pair import DetourPair
from gale.dataplane.host.setup import detach
from gale.dataplane.replacing import attachment_monitor
from gale.linux.netlink import attach, ethtool
from tests.packet.attached import attach_foreign_xdp
from tests.packet.live import SETTINGS4, exchange, loaded, reachable, started
from tests.packet.network import PUBLIC, Network, eventually, run
from tests.packet.restarts import (
    OpenConnections,
    assert_new_connections_work,
    continuous_traffic,
    ids,
    killed_at,
    restarted,
    start_of,
)

pytestmark = pytest.mark.thorough("loads the programs many times")

XDP, TC, AUTO = (replace(SETTINGS4, hook=hook) for hook in ("xdp", "tc", "auto"))
DETOUR = DetourPair("public")


def machine(net: Network) -> list[str]:
    """Return the load balancer's interfaces with their XDP programs, and its qdiscs."""
    return [net.ip(net.balancer, "link"), run("tc", "-n", net.balancer, "qdisc")]


def test_changing_the_hook_loses_no_packet(net: Network) -> None:
    dataplane = started(net, XDP)
    with ExitStack() as stack, continuous_traffic(net, stack):
        for settings, mode in ((TC, "tc"), (TC, "tc"), (XDP, "native")):
            dataplane = restarted(net, dataplane, settings)
            assert dataplane.attachments["public"] == mode
            assert_new_connections_work(net)
            assert dataplane.verify() == ()
            assert (attach.xdp_program_id("public") is None) == (mode == "tc")
            assert len(attach.filters("public", "gale_public_tc")) == len(DETOUR.ends()) / 2 == (mode == "tc")
    dataplane.close()


def test_a_start_in_tc_may_be_killed_at_every_step(net: Network, stack: ExitStack) -> None:
    first = stack.enter_context(closing(started(net, XDP)))
    connections = OpenConnections(net, stack)
    for _ in ("from XDP", "from TC"):
        second = stack.enter_context(closing(loaded(net, TC)))
        assert ids(start_of(second), "flows") == ids(start_of(first), "flows")
        for steps in range(len(start_of(second).steps()) + 1):
            killed_at(start_of(second), steps)
            connections.assert_alive()
            assert_new_connections_work(net)


def test_repairs_and_detaching(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    monkeypatch.setattr(attachment_monitor, "POLL_S", 0)
    before = machine(net)
    with closing(started(net, TC)) as dataplane:
        for damage in (
            f"tc filter del dev public ingress chain {attach.find_filters('public', 'gale_public_tc')[0].chain}",
            "tc qdisc del dev public clsact",
            f"tc qdisc del dev {DETOUR.far} clsact",
            f"ip link set {DETOUR.far} xdp off",
            f"ip link set {DETOUR.near} down",
            f"ethtool -K {DETOUR.near} gro off",
            f"ip link del {DETOUR.near}",
        ):
            run(*damage.split())
            assert dataplane.monitor.poll(), damage
            assert dataplane.monitor.poll() == dataplane.verify() == (), damage
            assert dataplane.attachments == {"public": "tc", "private": "tc"}
            assert_new_connections_work(net)
        detach("public", "private")
    assert machine(net) == before


def test_tc_replaces_generic_xdp_and_gives_the_offloads_back(net: Network) -> None:
    net.bridge("bridge0", "public", (PUBLIC,))
    net.offload(net.balancer, "gro", "on", interface="public")
    dataplane = started(net, replace(XDP, public_interface="bridge0"))
    assert (dataplane.attachments["bridge0"], "rx-gro" in ethtool.features("public")) == ("generic", False)
    assert dataplane.hook_reason == "public_interface.hook is xdp; the driver of bridge0 refused native XDP"
    dataplane = restarted(net, dataplane, replace(AUTO, public_interface="bridge0"))
    assert (dataplane.attachments["bridge0"], "rx-gro" in ethtool.features("public")) == ("tc", True)
    net.offload(net.client, "tx", "on")
    data = bytes(range(256)) * 4096
    assert exchange(net, data)[:2] == (data, data)
    dataplane.close()


def test_tc_is_used_if_a_driver_refuses_xdp(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bridge stands in for a NIC without XDP, of which gale knows nothing until it tries."""
    monkeypatch.setattr("gale.core.machine.hooks._WITHOUT_DRIVER", ())
    net.bridge("bridge0", "public", (PUBLIC,))
    with closing(loaded(net, replace(AUTO, public_interface="bridge0"))) as dataplane:
        assert dataplane.nodes.node_interfaces["private"] != REDIRECTED, "the first packets could not leave TC"
        dataplane.attach()
        assert dataplane.attachments["bridge0"] == "tc"
        assert dataplane.hook_reason.startswith("bridge0: XDP program refused, native: ")
        assert_new_connections_work(net)


def test_frames_are_redirected_once_a_driver_has_accepted_xdp(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """The veth stands in for a NIC with XDP."""
    for_nic = choose_hook("auto", Card("public"))
    monkeypatch.setattr("gale.dataplane.host.public_hook.choose_hook", lambda *_, **__: for_nic)
    with closing(loaded(net, AUTO)) as dataplane:
        dataplane.attach()
        assert (dataplane.attachments["public"], dataplane.hook_reason.split("; ")[0]) == ("native", for_nic.reason)
        assert_new_connections_work(net)
        eventually(lambda: reachable(dataplane) and dataplane.nodes.node_interfaces["private"] == REDIRECTED)
        assert_new_connections_work(net)


def test_tc_leaves_another_xdp_program_alone(net: Network) -> None:
    attach_foreign_xdp("public", "other")
    with closing(started(net, TC)):
        assert_new_connections_work(net)
        detach("public", "private")
        assert attach.xdp_mode("public", "other") == "native"
