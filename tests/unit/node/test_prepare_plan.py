"""Checks which changes a node plans to make and to revert, without touching the machine."""

from dataclasses import replace

import pytest

from gale.linux.host.plan import HostChange, Plan
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import SysctlChange
from gale.node.prepare.plan import plan
from gale.node.prepare.programs import CLAMP, DECAP, Attached, Contents
from gale.node.prepare.requirements import (
    ARP_ANNOUNCE,
    ARP_IGNORE,
    RP_FILTER,
    Host,
    LoadBalancerConfig,
    Needs,
    OfferedService,
    RouteToLoadBalancer,
    needs,
)

LB, LB6, OTHER_LB = "10.0.0.2", "fd00::2", "10.0.0.3"
VIP, VIP6, OTHER_VIP = "203.0.113.80", "2001:db8::80", "203.0.113.81"
ETH0_RP = "net/ipv4/conf/eth0/rp_filter"
HOST = Host(
    addresses={"127.0.0.1": "lo", "10.0.0.11": "eth0", "fd00::11": "eth0"},
    routes_to={
        LB: RouteToLoadBalancer("eth0", "10.0.0.11"),
        OTHER_LB: RouteToLoadBalancer("eth0", "10.0.0.11"),
        LB6: RouteToLoadBalancer("eth0", "fd00::11"),
    },
    addresses6={"eth0": "fd00::11"},
    exits=frozenset({"eth0", "eth1"}),
    mtus={"lo": 65536, "eth0": 1500, "eth1": 9000},
    settings={ARP_IGNORE: 0, ARP_ANNOUNCE: 0, RP_FILTER: 0, ETH0_RP: 0},
)
L2 = LoadBalancerConfig((OfferedService("web", (VIP,), "l2"),), (LB,))
L3 = LoadBalancerConfig((OfferedService("web", (VIP,), "l3"),), (LB,))
ARP = [SysctlChange(ARP_IGNORE, 1, 0), SysctlChange(ARP_ANNOUNCE, 2, 0)]
BUILD = "b"


def first(config: LoadBalancerConfig, host: Host = HOST) -> Plan:
    return plan(needs([config], host), (), host, BUILD, all_configs_received=True)


def after(host: Host, made: tuple[HostChange, ...]) -> Host:
    """Return the state of the machine once these changes have been made."""
    for change in made:
        match change:
            case SysctlChange(name, value, _):
                host = replace(host, settings={**host.settings, name: value})
            case LoopbackAddress(address):
                host = replace(host, addresses={**host.addresses, address: "lo"})
            case Attached(interface, program, _, _):
                host = replace(host, programs=host.programs | {(interface, program)})
    return host


def contents(*segments: tuple[str, int], load_balancers: tuple[str, ...] = (LB,)) -> Contents:
    return Contents(BUILD, load_balancers, ("10.0.0.11",), segments)


def test_for_l4_nothing_is_needed() -> None:
    config = LoadBalancerConfig((OfferedService("web", (VIP,), "l4"),), (LB,))
    assert needs([config], HOST) == Needs()
    assert first(config) == Plan()


@pytest.mark.parametrize(
    ("config", "programs"), [(L2, []), (L3, [("eth0", DECAP), ("eth0", CLAMP), ("eth1", CLAMP)])], ids=["l2", "l3"]
)
def test_changes_are_made_once_with_the_address_last_and_reverted_in_the_opposite_order(config, programs) -> None:
    made = first(config).apply
    assert made == (*ARP, *(Attached(*program, contents((VIP, 1440))) for program in programs), LoopbackAddress(VIP))
    assert plan(needs([config], HOST), made, after(HOST, made), BUILD, all_configs_received=True) == Plan()
    back = plan(Needs(), made, after(HOST, made), BUILD, all_configs_received=True).revert
    assert list(map(type, back)) == list(map(type, reversed(made)))


@pytest.mark.parametrize(
    ("address", "tunnels", "segment"),
    [(VIP, [4], 1440), (VIP, [6], 1420), (VIP6, [4], 1420), (VIP6, [6], 1400), (VIP, [6, 4], 1420)],
)
def test_a_segment_fits_the_largest_tunnel_of_its_address(address: str, tunnels: list[int], segment: int) -> None:
    offers = tuple(OfferedService(f"web{tunnel}", (address,), "l3", tunnel) for tunnel in tunnels)
    assert needs([LoadBalancerConfig(offers, (LB,))], HOST).mss_by_address == {address: segment}


def test_the_smallest_mtu_counts() -> None:
    host = replace(
        HOST, routes_to={LB: RouteToLoadBalancer("eth0", "10.0.0.11"), LB6: RouteToLoadBalancer("eth1", "fd00::12")}
    )
    config = LoadBalancerConfig((OfferedService("web", (VIP,), "l3"),), (LB, LB6))
    assert needs([config], host).mss_by_address == {VIP: 1440}
    assert needs([config], host).decap_interfaces == {"eth0", "eth1"}


def test_for_ipv6_alone_no_setting_is_touched() -> None:
    config = LoadBalancerConfig((OfferedService("web", (VIP6,), "l2"),), (LB, LB6))
    assert first(config).apply == (LoopbackAddress(VIP6),)


@pytest.mark.parametrize(
    ("setting", "value", "change"),
    [
        (ARP_IGNORE, 1, None),
        (ARP_IGNORE, 2, None),
        (ARP_IGNORE, 8, None),
        (ARP_IGNORE, 4, SysctlChange(ARP_IGNORE, 1, 4)),
        (ARP_ANNOUNCE, 2, None),
        (ARP_ANNOUNCE, 1, SysctlChange(ARP_ANNOUNCE, 2, 1)),
        (RP_FILTER, 1, SysctlChange(ETH0_RP, 2, 0)),
        (ETH0_RP, 1, SysctlChange(ETH0_RP, 2, 1)),
        (ETH0_RP, 2, None),
    ],
)
def test_a_sysctl_with_an_equivalent_value_is_left_alone(setting: str, value: int, change: SysctlChange | None) -> None:
    host = replace(HOST, settings={**HOST.settings, setting: value})
    touched = [planned for planned in first(L2, host).apply if isinstance(planned, SysctlChange)]
    rest = [planned for planned in ARP if planned.name != setting]
    assert set(touched) == {*rest, *([change] if change else [])}


def test_what_was_already_there_is_neither_applied_nor_reverted() -> None:
    host = after(HOST, (LoopbackAddress(VIP), SysctlChange(ARP_IGNORE, 1, 0)))
    made = first(L2, host).apply
    assert made == (SysctlChange(ARP_ANNOUNCE, 2, 0),)
    assert plan(Needs(), made, after(host, made), BUILD, all_configs_received=True).revert == made


def test_nothing_is_reverted_until_every_load_balancer_has_sent_its_configuration() -> None:
    both = [L3, LoadBalancerConfig((OfferedService("mail", (OTHER_VIP,), "l3"),), (OTHER_LB,))]
    made = plan(needs(both, HOST), (), HOST, BUILD, all_configs_received=True).apply
    host = after(HOST, made)
    assert plan(needs([L3], host), made, host, BUILD, all_configs_received=False) == Plan()
    gone = plan(needs([L3], host), made, host, BUILD, all_configs_received=True)
    assert gone.revert == (LoopbackAddress(OTHER_VIP),)
    assert {change.contents for change in gone.apply if isinstance(change, Attached)} == {contents((VIP, 1440))}


def test_the_needs_of_several_load_balancers_are_combined() -> None:
    both = [L2, LoadBalancerConfig((OfferedService("web", (VIP, OTHER_VIP), "l2"),), (OTHER_LB,))]
    made = plan(needs(both, HOST), (), HOST, BUILD, all_configs_received=True).apply
    assert made == (*ARP, LoopbackAddress(VIP), LoopbackAddress(OTHER_VIP))


def test_an_undone_change_is_repaired_and_keeps_its_original_value() -> None:
    made = first(L3).apply
    torn = replace(
        after(HOST, made),
        addresses=HOST.addresses,
        settings={**HOST.settings, ARP_IGNORE: 0, ARP_ANNOUNCE: 2},
        programs=frozenset({("eth0", DECAP), ("eth0", CLAMP)}),
    )
    again = plan(needs([L3], torn), made, torn, BUILD, all_configs_received=True)
    assert again.revert == ()
    assert again.apply == (ARP[0], Attached("eth1", CLAMP, contents((VIP, 1440))), LoopbackAddress(VIP))
    assert again.repairs == {change.key for change in again.apply}


def test_new_builds_new_contents_and_provisional_records_replace_the_programs_and_are_no_repairs() -> None:
    made = first(L3).apply
    host = after(HOST, made)
    newer = plan(needs([L3], host), made, host, "c", all_configs_received=True)
    assert [type(change) for change in newer.apply] == [Attached] * 3
    assert newer.repairs == frozenset()
    narrow = replace(host, mtus={**host.mtus, "eth0": 1400})
    assert len(plan(needs([L3], narrow), made, narrow, BUILD, all_configs_received=True).apply) == 3
    killed = tuple(change.provisional(None) for change in made)
    again = plan(needs([L3], host), killed, host, BUILD, all_configs_received=True)
    assert [type(change) for change in again.apply] == [Attached] * 3


def test_a_qdisc_that_was_there_is_remembered() -> None:
    host = replace(HOST, clsact=frozenset({"eth1"}))
    made = first(L3, host).apply
    assert [c.clsact for c in made if isinstance(c, Attached) and c.program == CLAMP] == [False, True]
    host = replace(after(host, made), clsact=frozenset({"eth0", "eth1"}))
    assert plan(needs([L3], host), made, host, BUILD, all_configs_received=True) == Plan()


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        (LB, "a load balancer's own address"),
        ("10.0.0.11", "is on eth0, which answers ARP for it"),
        ("127.0.0.9", "cannot be the address of a service"),
        ("fe80::1", "cannot be the address of a service"),
        ("224.0.0.1", "cannot be the address of a service"),
        ("web", "is not an IP address"),
    ],
)
def test_an_address_that_this_machine_cannot_have_is_an_obstacle(address: str, expected: str) -> None:
    config = LoadBalancerConfig((OfferedService("web", (VIP, address), "l2"),), (LB,))
    needed = needs([config], HOST)
    assert len(needed.obstacles) == 1
    assert expected in needed.obstacles[0]
    assert needed.addresses == {VIP}


def test_a_load_balancer_without_a_route_is_an_obstacle_unless_another_has_one() -> None:
    config = LoadBalancerConfig((OfferedService("web", (VIP,), "l3"),), ("10.9.9.9",))
    assert needs([config], HOST).obstacles == ("no route to 10.9.9.9",)
    assert not needs([config], HOST, peers=(LB,)).obstacles


def test_loopback_must_be_up() -> None:
    assert needs([L2], replace(HOST, loopback_up=False)).obstacles == ("lo is down: ip link set lo up",)


def test_a_load_balancer_on_the_same_machine_sends_no_tunnels() -> None:
    here = replace(HOST, routes_to={LB: RouteToLoadBalancer("lo", LB), OTHER_LB: HOST.routes_to[OTHER_LB]})
    both = [L3, LoadBalancerConfig((OfferedService("web", (VIP,), "l3"),), (OTHER_LB,))]
    needed = needs(both, here)
    assert needed.decap_interfaces == {"eth0"}
    assert set(needed.settings) == {ARP_IGNORE, ARP_ANNOUNCE, ETH0_RP}
    assert needed.own == {"10.0.0.11"}


def test_tunnels_on_a_vlan_arrive_at_the_device_below_it() -> None:
    host = replace(
        HOST, routes_to={LB: RouteToLoadBalancer("eth0.7", "10.0.0.11", "eth0")}, mtus={"eth0": 1500, "eth0.7": 1400}
    )
    needed = needs([L3], host)
    assert needed.decap_interfaces == {"eth0"}
    assert "eth0.7" in needed.exits
    assert needed.mss_by_address == {VIP: 1340}


def test_tunnels_come_to_the_addresses_that_load_balancers_know() -> None:
    config = LoadBalancerConfig((OfferedService("web", (VIP,), "l3"),), (LB, LB6))
    needed = needs([config], HOST, "2001:db8:1::11")
    assert needed.own == {"10.0.0.11", "fd00::11", "2001:db8:1::11"}
    assert needed.load_balancers == {LB, LB6}


def test_the_ipv6_address_is_that_of_the_interface_towards_the_load_balancers() -> None:
    assert HOST.address6() == "fd00::11"
    assert replace(HOST, routes_to={LB: RouteToLoadBalancer("eth1", "10.0.0.11")}).address6() == ""
