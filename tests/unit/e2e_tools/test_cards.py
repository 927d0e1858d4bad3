"""Tests the cases for the driver tests under qemu: their configurations, and the results that they expect."""

import pytest

from e2e.kernel.cards import (
    BOND_MODES,
    CARDS,
    PRIVATE,
    PUBLIC,
    REQUESTS,
    SERVED,
    Row,
    cases,
    configuration,
    setup,
)
from gale.config import load_lb

CASES = {case.name: case for case in cases()}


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


def test_a_lost_request_another_hook_and_a_fault_are_wrong() -> None:
    case = CASES["virtio-net/two"]
    rows = [
        Row(case, (6, 1), "l4", "virtio-pub native", REQUESTS),
        Row(case, (6, 1), "l3", "virtio-pub native", REQUESTS - 1),
        Row(case, (6, 1), "l2", "virtio-pub generic", REQUESTS),
        Row(case, (6, 1), "l4", "virtio-pub native", REQUESTS, "a link was reset"),
    ]
    assert [row.passed for row in rows] == [True, False, False, False]
