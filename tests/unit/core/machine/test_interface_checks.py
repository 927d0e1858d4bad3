"""Tests the errors and warnings about the configured network interfaces."""

from dataclasses import replace

import pytest

from gale.core.machine.interface_checks import (
    VLAN_STRIPPING_OFFLOAD,
    LayeredInterface,
    bond_warnings,
    interfaces_below,
    merging_below,
    refusal,
    warnings,
    why_floating_source_unsupported,
    why_l2_unsupported,
)

FEATURES = frozenset({"rx-gro", "rx-checksum", VLAN_STRIPPING_OFFLOAD})
KNOWN = {
    interface.name: interface
    for interface in (
        LayeredInterface("eth0", vlans=("eth0.7",), features=FEATURES),
        LayeredInterface("eth0.7", kind="vlan", below=("eth0",)),
        LayeredInterface("eth1", master="bond0", features=frozenset({"rx-gro", "rx-lro", "rx-gro-hw"})),
        LayeredInterface("eth2", master="bond0", features=frozenset({VLAN_STRIPPING_OFFLOAD})),
        LayeredInterface("bond0", kind="bond", below=("eth1", "eth2"), vlans=("bond0.9",), features=FEATURES),
        LayeredInterface("bond0.9", kind="vlan", below=("bond0",), master="br0"),
        LayeredInterface("br0", kind="bridge", below=("bond0.9",)),
        LayeredInterface("veth0", kind="veth", vlans=("veth0.7",), features=FEATURES),
        LayeredInterface("macvlan0", kind="macvlan"),
        LayeredInterface("wg0", ethernet=False, kind="wireguard"),
    )
}


@pytest.mark.parametrize("mode", ["balance-tlb", "balance-alb"])
@pytest.mark.parametrize("names", [("bond0", "bond0"), ("eth0", "bond0.9"), ("br0", "missing")])
def test_a_bond_with_several_source_addresses_gets_one_warning(mode: str, names: tuple[str, str]) -> None:
    (line,) = bond_warnings(names, {**KNOWN, "bond0": replace(KNOWN["bond0"], bond_mode=mode)})
    assert line.startswith(f"bond0 is a bond in mode {mode}")
    assert line.endswith("use mode active-backup or 802.3ad")


@pytest.mark.parametrize("mode", ["balance-rr", "active-backup", "balance-xor", "broadcast", "802.3ad"])
def test_other_bonds_get_no_warning(mode: str) -> None:
    assert not bond_warnings(["br0"], {**KNOWN, "bond0": replace(KNOWN["bond0"], bond_mode=mode)})


def test_a_tunnel_is_refused() -> None:
    message = refusal(KNOWN["wg0"])
    assert message.startswith("public_interface.net_interface_public: wg0 is not an Ethernet interface")
    assert "\n" not in message
    assert not any(refusal(interface) for interface in KNOWN.values() if interface.ethernet)


@pytest.mark.parametrize(
    ("why_unsupported", "user", "subject"),
    [
        (why_l2_unsupported, "video", "mode l2 of video"),
        (why_floating_source_unsupported, "10.0.0.9", "floating_address.source 10.0.0.9"),
    ],
)
def test_a_tunnel_to_nodes_is_refused_only_for_l2_and_floating_sources(
    why_unsupported, user: str, subject: str
) -> None:
    message = why_unsupported(KNOWN["wg0"], [user])
    assert message.startswith(f"{subject}: wg0 is a tunnel without MAC addresses")
    assert "\n" not in message
    assert not why_unsupported(KNOWN["wg0"], [])
    assert not why_unsupported(KNOWN["br0"], [user])


@pytest.mark.parametrize(
    ("public", "message"),
    [
        (
            "eth0",
            ["eth0 strips VLAN tags from frames before gale sees them, and eth0.7 is on top of eth0: clients there"],
        ),
        ("bond0", ["eth2 strips VLAN tags from frames before gale sees them, and bond0.9 is on top of bond0: clients"]),
        ("eth0.7", []),
        ("eth1", ["eth1 is a port of bond0: name that as the public interface: clients' packets also arrive at its"]),
        ("bond0.9", ["bond0.9 is a port of br0: name that as the public interface: it has the addresses"]),
        ("br0", ["br0 is a bridge, on which XDP breaks the checksums of guests"]),
        ("veth0", []),
        ("macvlan0", ["macvlan0 is on top of an interface in another network namespace: gale cannot stop it"]),
    ],
)
def test_unsuitable_settings_get_a_warning(public: str, message: list[str]) -> None:
    found = warnings(KNOWN[public], KNOWN)
    assert len(found) == len(message)
    assert all(line.startswith(begin) for line, begin in zip(found, message, strict=True))


def test_lower_interfaces_that_merge_segments_are_found() -> None:
    assert [interface.name for interface in interfaces_below(KNOWN["br0"], KNOWN)] == [
        "bond0.9",
        "bond0",
        "eth1",
        "eth2",
    ]
    assert merging_below(KNOWN["br0"], KNOWN) == {"bond0": ("rx-gro",), "eth1": ("rx-gro", "rx-gro-hw", "rx-lro")}
    assert merging_below(KNOWN["eth0"], KNOWN) == {}
