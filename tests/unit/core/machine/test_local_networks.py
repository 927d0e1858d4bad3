"""Test which interfaces count as those of containers, and the aliases for published ports."""

from ipaddress import ip_address

from gale.core.machine.local_networks import (
    ALIASES,
    Link,
    assign_aliases,
    container_interfaces,
    exclusive_prefix,
    host_macvlan,
    transit_interfaces,
)

LINKS = (
    Link("eth0", master="vmbr0"),
    Link("vmbr0", "bridge", has_network=True),
    Link("vmbr0.7", "vlan", below="vmbr0", has_network=True),
    Link("eth1", master="vmbr1"),
    Link("vmbr1", "bridge", has_network=True),
    Link("vmbr2", "bridge", has_network=True),
    Link("tap100i0", "tun", master="vmbr2"),
    Link("fwbr100i0", "bridge"),
    Link("docker0", "bridge", has_network=True),
    Link("veth1", "veth", master="docker0", leaves_namespace=True),
    Link("cali1", "veth", leaves_namespace=True),
    Link("uplink", "veth", leaves_namespace=True, has_network=True),
    Link("near-gale-1", "veth"),
    Link("tailscale0", "tun"),
    Link("vrrp.1", "macvlan", below="vmbr0"),
    Link("shim", "macvlan", below="vmbr0", reaches_siblings=True),
)


def test_tunnels_and_further_networks_are_routed_but_never_the_private_interface() -> None:
    containers = container_interfaces(LINKS, {"vmbr0"})
    assert transit_interfaces(LINKS, ["vmbr0"], containers) == ["vmbr1", "uplink", "tailscale0"]
    assert transit_interfaces(LINKS, ["vmbr0", "tailscale0"], containers) == ["vmbr1", "uplink"]


def test_only_networks_without_an_uplink_have_containers() -> None:
    """Clients on these interfaces appear as the host itself, so no other machine may be among them."""
    assert container_interfaces(LINKS, {"vmbr0.7"}) == ["vmbr2", "docker0", "cali1"]
    assert container_interfaces(LINKS, {"vmbr0", "docker0", "cali1", "tap100i0"}) == []


def test_the_macvlan_of_the_host_must_reach_the_others() -> None:
    assert host_macvlan(LINKS, "vmbr0", {"vmbr0"}) == "shim"
    assert host_macvlan(LINKS, "vmbr0", {"vmbr0", "shim"}) == host_macvlan(LINKS, "vmbr1", ()) == ""


def test_an_alias_ends_like_its_address() -> None:
    assert assign_aliases(["10.0.2.50", "fd00::50"], {}) == {
        "10.0.2.50": "169.254.194.50",
        "fd00::50": "fd67:616c:65::50",
    }


def test_the_alias_of_another_process_is_avoided() -> None:
    assert assign_aliases(["10.0.2.50"], {}, {"169.254.194.50"}.__contains__) == {"10.0.2.50": "169.254.195.50"}


def test_aliases_are_distinct_and_stay_when_addresses_are_added() -> None:
    sources = [f"10.{second}.0.1" for second in range(100)]
    present = assign_aliases(sources[50:], {})
    aliases = assign_aliases(sources, present)
    assert present.items() <= aliases.items()
    assert len(set(aliases.values())) == len(sources)
    assert all(ip_address(alias) in ALIASES[4] for alias in aliases.values())


def test_the_prefix_of_floating_addresses_covers_no_other_address() -> None:
    low, own, high, far, six = (
        ip_address(a).packed for a in ("10.0.0.8", "10.0.0.9", "10.0.0.11", "192.0.2.1", "fd00::1")
    )
    assert (exclusive_prefix([low], [own, six]), exclusive_prefix([six], [own])) == (32, 128)
    assert exclusive_prefix([high, low], [far, six]) == 30
    assert exclusive_prefix([high, low], [far, own]) == exclusive_prefix([low, far], []) == 0
