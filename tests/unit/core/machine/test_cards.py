"""Test the hook and the path of frames for each kind of card, and what `gale-lb --check` says about them."""

from dataclasses import replace

import pytest

from gale.core.machine.card_report import card_lines
from gale.core.machine.cards import Card, needs_program, why_through_tc
from gale.core.machine.hooks import choose_hook
from gale.core.machine.reply_path import why_replies_in_tc


def nic(driver: str, name: str = "eth0", **facts) -> Card:
    """Return a card with a program on Linux 6.1, which reports no XDP features."""
    return Card(name, driver=driver, **{"program": True, "queues": 8, "processors": 8, **facts})


def bond(mode: str, *ports: Card, **facts) -> Card:
    return Card("bond0", "bond", "bonding", bond_mode=mode, ports=ports, **{"program": True, **facts})


REPORTED = {"native": True, "accepts_redirects": True}
FEW_QUEUES = nic("mlx5_core", processors=16, **REPORTED)


@pytest.mark.parametrize(
    ("card", "reason"),
    [
        (nic("igb"), ""),
        (nic("ice", processors=64), ""),
        (nic("mlx5_core", program=False, **REPORTED), ""),
        (nic("new", **REPORTED), ""),
        (bond("802.3ad", nic("ice"), nic("ice", "eth1")), ""),
        (FEW_QUEUES, "mlx5_core needs a queue for each of 16 processors, and eth0 has 8 (ethtool -L eth0 combined 16"),
        (nic("i40e", processors=9), "i40e needs a queue"),
        (nic("hv_netvsc", ports=(replace(FEW_QUEUES, name="vf"),), **REPORTED), "and vf has 8"),
        (nic("mlx4_en"), "eth0 takes no frames from XDP"),
        (nic("new"), "eth0 takes no frames from XDP"),
        (nic("igb", program=False), "eth0 needs an XDP program"),
        # A redirect to these two would crash the kernel.
        (nic("qede", program=False, **REPORTED), "eth0 needs an XDP program"),
        (bond("active-backup", nic("igb"), nic("tg3", "eth1")), "bond0 takes no frames from XDP"),
        (Card("wg0", "wireguard", ethernet=False), "wg0 has no MAC addresses"),
    ],
)
def test_redirects_to_another_card(card: Card, reason: str) -> None:
    found = why_through_tc(card, "native", is_public=False)
    assert reason in found
    assert bool(found) == bool(reason)
    assert bool(why_through_tc(card, "generic", is_public=False)) == (not card.ethernet)


@pytest.mark.parametrize("card", [FEW_QUEUES, nic("mlx4_en"), nic("nfp"), nic("ixgbevf"), nic("new")])
def test_xdp_tx_needs_nothing_from_a_nic_but_does_on_a_bond(card: Card) -> None:
    assert why_through_tc(card, "native", is_public=True) == ""
    assert why_through_tc(bond("802.3ad", card, card), "native", is_public=True)


def test_no_program_is_attached_where_it_would_not_help() -> None:
    assert needs_program(nic("igb", program=False))
    for card in (FEW_QUEUES, nic("mlx4_en"), nic("e1000e"), nic("vmxnet3"), bond("balance-alb", nic("igb"))):
        assert not needs_program(replace(card, program=False)), card


@pytest.mark.parametrize(
    ("setting", "kind", "present", "modes"),
    [
        ("auto", "", None, "native tc generic"),
        ("auto", "bond", "native", "native tc generic"),
        ("auto", "", "tc", "native tc generic"),
        ("auto", "", "generic", "tc native generic"),
        ("auto", "veth", "native", "tc native generic"),
        ("auto", "vlan", None, "tc native generic"),
        ("auto", "bridge", None, "tc native generic"),
        ("xdp", "veth", "tc", "native generic"),
        ("tc", "", "native", "tc"),
    ],
)
def test_the_order_of_hooks(setting: str, kind: str, present: str | None, modes: str) -> None:
    assert choose_hook(setting, Card("eth0", kind, bond_mode="802.3ad"), present).modes == tuple(modes.split())


@pytest.mark.parametrize("driver", ["igc", "bnxt_en", "qede", "mana", "atlantic", "gve", "ixgbevf"])
@pytest.mark.parametrize("present", [None, "native", "tc"])
def test_cards_on_which_xdp_does_harm_get_tc(driver: str, present: str | None) -> None:
    for card in (nic(driver), bond("active-backup", nic("igb"), nic(driver, "eth1"))):
        assert choose_hook("auto", card, present).prefers_tc
        forced = choose_hook("xdp", card, present)
        assert forced.modes[0] == "native"
        assert f"although {driver}" in forced.reason


@pytest.mark.parametrize("driver", ["igb", "ixgbe", "i40e", "ice", "mlx5_core"])
def test_large_pages_take_the_headroom_of_intel_cards(driver: str) -> None:
    assert not choose_hook("auto", nic(driver)).prefers_tc
    assert choose_hook("auto", nic(driver, large_pages=True)).prefers_tc == (driver != "mlx5_core")


def test_a_running_load_balancer_leaves_tc_only_without_a_reset() -> None:
    bare = nic("igb", program=False)
    assert choose_hook("auto", bare, "tc", may_reset=False).prefers_tc
    assert not choose_hook("auto", bare, "tc").prefers_tc
    for card in (nic("igb"), nic("virtio_net", program=False)):
        assert not choose_hook("auto", card, "tc", may_reset=False).prefers_tc


def test_the_lines_of_a_check() -> None:
    public, private = nic("i40e", program=False), nic("ixgbe", "eth1", program=False)
    assert list(card_lines("auto", None, public, [private], "eth1")) == [
        "card eth0: driver i40e; clients' packets arrive in native XDP, because the driver of eth0 runs XDP; frames"
        " leave by XDP_TX, as they arrive here; the next start may reset its link once",
        "card eth1: driver ixgbe; nodes' replies arrive in native XDP; frames leave by XDP redirect, because the driver"
        " takes them; the next start may reset its link once",
    ]
    first, second = card_lines("auto", "native", nic("i40e"), [private], "eth1")
    assert first.endswith("frames leave by XDP_TX, as they arrive here")
    assert "replies arrive in TC; frames leave through TC, because eth1 needs an XDP program" in second
    for line in card_lines("auto", None, replace(public, mtu=9000), [replace(private, mtu=9000)]):
        assert "if the driver refuses XDP at an MTU of 9000, gale uses TC" in line
    assert next(card_lines("auto", "native", nic("igc"), [])).endswith("the next start may reset its link once")


@pytest.mark.parametrize(
    ("setting", "card", "text"),
    [
        ("auto", nic("igc"), "in TC, because igc, the driver of eth0, resets the card for each new XDP program"),
        ("auto", nic("e1000e"), "in TC, because eth0 has no native XDP; frames leave through TC"),
        ("xdp", nic("e1000e"), "in generic XDP, because eth0 has no native XDP; frames leave by XDP_TX"),
        ("auto", nic("new", program=False), "if the driver refuses XDP at an MTU of 1500, gale uses TC"),
        ("auto", bond("balance-alb", nic("igb")), "bonding balance-alb over eth0 (igb); clients' packets arrive in TC"),
        ("auto", bond("802.3ad", FEW_QUEUES), "frames leave through TC, because mlx5_core needs a queue"),
    ],
)
def test_a_check_gives_the_reason(setting: str, card: Card, text: str) -> None:
    (line,) = card_lines(setting, None, card, [])
    assert text in line


@pytest.mark.parametrize(
    ("public", "private", "reason"),
    [
        (nic("ixgbe"), nic("ixgbe", "eth1"), ""),
        (nic("virtio_net", program=False), nic("virtio_net", "eth1", program=False), ""),
        (nic("mlx4_en"), nic("mlx4_en"), ""),
        (FEW_QUEUES, FEW_QUEUES, ""),
        (nic("igb"), bond("802.3ad", nic("ice", "eth1")), ""),
        (nic("ixgbe", speed=10_000), nic("ice", "eth1", speed=25_000), ""),
        (nic("igb", speed=1_000), nic("igb", "eth1", speed=1_000), ""),
        (nic("igb", speed=1_000), nic("ixgbe", "eth1", speed=10_000), "eth0 is slower than eth1"),
        (FEW_QUEUES, nic("igb", "eth1"), "mlx5_core needs a queue"),
        (nic("mlx4_en"), nic("igb", "eth1"), "eth0 takes no frames from XDP"),
        (nic("igb"), nic("nfp", "eth1"), "eth1 takes no frames from XDP"),
        (nic("igb"), nic("ixgbevf", "eth1"), "too little room in front of a frame"),
        (nic("igb"), nic("igb", "eth1", hides_vlan=True), "tags before XDP sees them (ethtool -K CARD rxvlan off)"),
        (nic("igb"), nic("igb", hides_vlan=True), "eth0 strips the private VLAN's tags"),
        (nic("igb"), nic("igc", "eth1"), "resets the card for each new XDP program"),
        (nic("igb"), nic("e1000e", "eth1"), "eth1 has no native XDP"),
        (nic("igb"), Card("wg0", "wireguard", ethernet=False), "wg0 has no native XDP"),
        (nic("igb"), Card("br0", "bridge"), "br0 runs only generic XDP"),
        (nic("igb"), Card("eth1", "veth", **REPORTED), "eth1 is a veth"),
    ],
)
def test_replies_use_xdp_only_between_suitable_cards(public: Card, private: Card, reason: str) -> None:
    found = why_replies_in_tc("auto", public, private, ["mq", "fq_codel", "clsact"])
    assert reason in found
    assert bool(found) == bool(reason)


def test_a_veth_forwards_replies_in_xdp_only_if_it_is_set_up_for_that() -> None:
    veth = Card("eth1", "veth", **REPORTED)
    assert "without GRO" in why_replies_in_tc("xdp", nic("igb"), veth)
    assert not why_replies_in_tc("xdp", nic("igb"), replace(veth, has_gro=True))


def test_replies_do_not_bypass_traffic_shaping() -> None:
    (line,) = card_lines("auto", None, nic("igb"), [], "eth0", ["htb", "fq_codel"])
    assert "nodes' replies arrive in TC, because XDP would bypass the qdisc htb of eth0" in line
