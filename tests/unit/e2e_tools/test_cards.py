"""Tests the cases for the driver tests under qemu: how their NICs are connected, and what results are expected."""

import pytest

from e2e.kernel.cards import (
    BOND_MODES,
    CARDS,
    E1000,
    PRIVATE,
    PUBLIC,
    REQUESTS,
    SERVED,
    Row,
    cases,
    chosen,
    configuration,
    required_cards,
    setup,
    table,
)
from e2e.kernel.guest_network import devices, mac
from gale.config import load_lb

CASES = {case.name: case for case in cases()}
DEVICES = [card.device for card in (*CARDS, E1000)]


def test_every_card_is_tried_with_one_arm_and_with_two() -> None:
    assert len(CASES) == len(cases())
    assert {f"{card.name}/{arms}" for card in CARDS for arms in ("one", "two")} <= CASES.keys()


@pytest.mark.parametrize("case", cases(), ids=lambda case: case.name)
def test_the_configuration_names_interfaces_that_the_guest_has(case, tmp_path) -> None:
    (tmp_path / "lb.toml").write_text(configuration(case, "/run/state"))
    config = load_lb(tmp_path / "lb.toml")
    lines = setup(case)
    for interface in (config.public_interface, config.private_interface):
        assert len(interface) <= 15
        assert f"dev {interface}\n" in lines
    assert (config.public_interface == config.private_interface) == (case.private is None)
    assert config.file.public_interface.hook == (case.hook or "auto")
    assert {service.mode for service in config.shared.services} == {"l4", *SERVED}
    assert (f"{PUBLIC}." in lines) == (case.private is not None)
    assert f"{PRIVATE}." in lines


@pytest.mark.parametrize("layer", ["", "vlan"])
def test_every_mode_of_a_bond_is_tried(layer: str) -> None:
    assert {mode for case in cases() if case.layer == layer for mode in case.bonds} == BOND_MODES.keys()


def test_a_guest_has_the_cards_of_its_cases_once() -> None:
    two, one = CASES["virtio-net/two"], CASES["virtio-net/one"]
    needed = [(card.name, side) for card, side in required_cards([two, one, CASES["virtio-net+e1000e/two"]])]
    assert needed == [("virtio-net", "public"), ("virtio-net", "private"), ("e1000e", "private")]


def test_a_card_with_several_queues_has_as_many_files() -> None:
    needed = required_cards([CASES["virtio-net-mq/one"], CASES["e1000e/one"]])
    assert devices(needed, [5, 6, 7, 8, 9]) == [
        *("-netdev", "tap,id=net0,vhost=off,fds=5:6:7:8"),
        *("-device", f"virtio-net-pci,netdev=net0,mac={mac(0)},mq=on,vectors=10"),
        *("-netdev", "tap,id=net1,vhost=off,fd=9"),
        *("-device", f"e1000e,netdev=net1,mac={mac(1)}"),
    ]


def test_cards_with_virtual_functions_have_a_bus_each() -> None:
    options = devices(required_cards([CASES["igb/two"]]), [5, 6])
    assert [word for word in options if word.startswith("pcie-root-port")] == [
        "pcie-root-port,id=port0,chassis=1",
        "pcie-root-port,id=port1,chassis=2",
    ]
    assert [word.rpartition("bus=")[2] for word in options if word.startswith("igb")] == ["port0", "port1"]


def test_cases_are_chosen_by_name_and_by_what_qemu_has() -> None:
    assert [case.name for case in chosen(["igb/one", "vmxnet3/two"], DEVICES)] == ["vmxnet3/two", "igb/one"]
    assert [case.name for case in chosen(["igb/one", "vmxnet3/two"], ["vmxnet3"])] == ["vmxnet3/two"]
    assert chosen([], DEVICES) == cases()
    with pytest.raises(ValueError, match="no case igb/three; there are virtio-net/two"):
        chosen(["igb/three"], DEVICES)


@pytest.mark.parametrize(
    ("name", "linux", "expected"),
    [
        ("virtio-net/two", (6, 1), "native"),
        ("e1000e/two", (6, 12), "tc"),
        ("vmxnet3/two", (6, 1), "tc"),
        ("vmxnet3/two", (6, 12), "native"),
        ("virtio-net/two/vlan-public", (6, 12), "tc"),
        ("virtio-net/two/vlan-private", (6, 12), "native"),
        ("virtio-net/two/bond-public", (6, 1), "native"),
        ("e1000e/two/vlan-public/xdp", (6, 1), "generic"),
        ("virtio-net/one/bonds", (6, 1), "native"),
        ("virtio-net/two/bonds/tc", (6, 1), "tc"),
        ("virtio-net/one/bonds/vlan-private", (6, 1), "tc"),
        ("virtio-net/two/bonds/vlan-private", (6, 1), "native"),
    ],
)
def test_xdp_is_where_the_driver_has_it(name: str, linux: tuple[int, int], expected: str) -> None:
    assert CASES[name].expected(linux) == expected


def test_the_filter_on_the_private_interface_is_not_taken_for_forwarding_in_tc() -> None:
    case = CASES["e1000e/two"]
    assert Row(case, (6, 1), "l4", "e1000e-pri tc, e1000e-pub tc", REQUESTS).passed
    assert not Row(case, (6, 1), "l4", "e1000e-pri tc, e1000e-pub generic", REQUESTS).passed


def test_the_table_names_what_is_wrong() -> None:
    case = CASES["virtio-net/two"]
    rows = [
        Row(case, (6, 1), "l4", "virtio-pub native", REQUESTS),
        Row(case, (6, 1), "l3", "virtio-pub native", REQUESTS - 1),
        Row(case, (6, 1), "l2", "virtio-pub generic", REQUESTS),
        Row(case, (6, 1), "l4", "virtio-pub native", REQUESTS, "a link was reset"),
    ]
    assert [row.passed for row in rows] == [True, False, False, False]
    assert table(rows).splitlines()[1:] == [
        "virtio-net/two  6.1     l4       virtio-pub native   20 of 20",
        "virtio-net/two  6.1     l3       virtio-pub native   19 of 20  WRONG",
        "virtio-net/two  6.1     l2       virtio-pub generic  20 of 20  WRONG",
        "virtio-net/two  6.1     l4       virtio-pub native   20 of 20  WRONG a link was reset",
    ]
