"""Tests the routing rules for clients that a load balancer routes, and how they get on with other programs' rules."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from socket import AF_INET, AF_INET6

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.host import transit
from gale.dataplane.host.transit import RULES_MAX, remove_transit, route_transit
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import SYSCTL_ROOT
from tests.packet.live import SETTINGS4
from tests.packet.network import CLIENT, PUBLIC, PUBLIC6, Network
from tests.support.wg_quick import NEEDS_WG_QUICK, TUNNEL, full_tunnel

pytestmark = pytest.mark.thorough("each test builds a network")

VIP, NEAR, FAR = "203.0.113.200", "203.0.113.203", "192.0.2.1"
"""A prefix that covers VIP and FAR also covers the load balancer's public address."""
SETTINGS = replace(
    SETTINGS4, floating=(FloatingAddress((VIP,), (VIP,)),), listeners=(Listener("web", VIP, 80, "tcp", 80),)
)
VIP6 = "2001:db8:1::200"
WG_QUICK = "not fwmark 51820 table 51820", "table main suppress_prefixlength 0"
"""In the other order, these rules would lead the local network into the tunnel."""
FORWARDING = SYSCTL_ROOT / "net/ipv4/ip_forward"


def ip(*lines: str) -> str:
    return subprocess.check_output(["ip", "-4", "-details", "-batch", "-"], input="\n".join(lines), text=True)


def route_to(port: int) -> str:
    return ip(f"route get {VIP} from 10.8.0.2 iif vpn ipproto tcp dport {port}")


def floating(*addresses: str) -> DataplaneSettings:
    return replace(SETTINGS, floating=(FloatingAddress((VIP, *addresses), (VIP,)),))


def foreign_rules() -> list[str]:
    """Return the order of other programs' rules, and their place behind the first rule for the table `local`."""
    rules = [line.partition("\t")[2] for line in ip("rule").splitlines()]
    behind = rules[next(number for number, rule in enumerate(rules) if "lookup local" in rule) :]
    return [rule for rule in behind if "proto kernel" not in rule]


@pytest.fixture(autouse=True)
def vpn_server(net: Network) -> None:
    """Make the load balancer a VPN server, and run the test in its namespace."""
    ip("tuntap add vpn mode tun", "address add 10.8.0.1/24 dev vpn", "link set vpn up")
    ip("tuntap add other mode tun", "link set other up")
    LoopbackAddress(VIP).apply()
    FORWARDING.write_text("1")


def test_routes_follow_the_holder_and_leave_when_forwarding_ends() -> None:
    before = ip("rule", "route show table all")
    for held in ([], [VIP], []):
        route_transit(SETTINGS, ["vpn"], held)
        assert "gale_transit" in route_to(80)
        assert route_to(22).startswith("local" if held else "unicast")
    FORWARDING.write_text("0")
    route_transit(SETTINGS, ["vpn"], [])
    assert ip("rule", "route show table all") == before


@pytest.mark.parametrize(
    ("addresses", "interfaces"), [((), ["vpn"]), ((), ["vpn", "other"]), ((NEAR,), ["vpn", "other"]), ((FAR,), ["vpn"])]
)
def test_rules_that_are_added_without_gale_lb_keep_their_meaning(
    addresses: tuple[str, ...], interfaces: list[str]
) -> None:
    rules = (*WG_QUICK, "priority 5270 table 52", "from 10.0.0.0/8 table 7", "priority 20000 table 8")
    ip(*(f"rule add {rule}" for rule in rules))
    expected = foreign_rules()
    ip(*(f"rule del {rule}" for rule in rules))
    route_transit(floating(*addresses), interfaces, [])
    ip(*(f"rule add {rule}" for rule in rules), "route add default dev other table 51820")
    assert foreign_rules() == expected
    assert ip(f"route get {PUBLIC} from {CLIENT} iif public").startswith("local")
    assert ip("route get 10.8.0.1 from 10.8.0.2 iif vpn").startswith("local")
    numbered = [line for line in ip("rule").splitlines() if "proto kernel" not in line]
    route_transit(floating(*addresses), interfaces, [VIP])
    assert "gale_transit" in route_to(80)
    assert route_to(22).startswith("local")
    assert set(numbered) < set(ip("rule").splitlines())


@pytest.mark.parametrize("addresses", [(), (FAR,)], ids=["upgrade", "scattered addresses"])
def test_rules_that_got_priority_0_behind_gales_get_their_usual_order(addresses: tuple[str, ...]) -> None:
    """Version 0.8.0 gave all its rules priority 0. Now only scattered addresses on several interfaces need that."""
    expected = ip(*(f"rule add {rule}" for rule in WG_QUICK), "rule", *(f"rule del {rule}" for rule in WG_QUICK))
    route_transit(floating(FAR), ["vpn", "other"], [])
    ip(*(f"rule add {rule}" for rule in WG_QUICK))
    route_transit(floating(*addresses), ["vpn", "other"], [])
    assert "gale_transit" in route_to(80)
    remove_transit(SETTINGS.public_interface)
    assert ip("rule") == expected


def test_no_step_of_a_change_leaves_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    """The changes begin with the rules of version 0.8.0. Nothing is written while nothing changes."""

    def checked(*arguments: object) -> None:
        steps.append(change(*arguments))
        local = (f"route get {address} from {CLIENT} iif public" for address in (VIP, PUBLIC))
        assert [line[:5] for line in ip(*local).splitlines()[::2]] == ["local"] * 2
        assert "gale_transit" in route_to(80)

    before, change, steps = ip("rule"), transit.change, []
    route_transit(floating(FAR), ["vpn", "other"], [])
    with monkeypatch.context() as patch:
        patch.setattr(transit, "change", checked)
        for settings, interfaces, command in (
            (SETTINGS, ["vpn"], "rule"),
            (SETTINGS, ["vpn"], "rule add priority 100 table 7"),
            (floating(NEAR), ["vpn", "other"], "rule"),
            (SETTINGS, ["vpn"], "rule del priority 100"),
            (floating(FAR), ["vpn", "other"], "rule"),
        ):
            ip(command)
            route_transit(settings, interfaces, [])
            steps.clear()
            route_transit(settings, interfaces, [])
            assert len(steps) == 1 + len(settings.floating[0].public)  # These only confirm the routes.
    remove_transit(SETTINGS.public_interface)
    assert ip("rule") == before


@NEEDS_WG_QUICK
@pytest.mark.parametrize("starts_first", [True, False])
def test_a_tunnel_for_all_traffic_leaves_the_local_network_alone(
    net: Network, tmp_path: Path, starts_first: bool
) -> None:
    """Between two calls of route_transit, it makes no difference whether gale-lb runs, has stopped or was killed."""

    def check() -> None:
        for address, remote in ((PUBLIC, "192.0.2.9"), (PUBLIC6, "2001:db8:7::9")):
            with socket.create_server((address, 0), family=AF_INET6 if ":" in address else AF_INET) as server:
                net.connect(server.getsockname()[1], address=address).close()
            assert f"dev {TUNNEL} " in net.ip(net.balancer, "route", "get", remote)

    settings = floating(VIP6)
    (SYSCTL_ROOT / "net/ipv6/conf/all/forwarding").write_text("1")
    before = [net.ip(net.balancer, version, "rule") for version in ("-4", "-6")]
    if not starts_first:
        route_transit(settings, ["vpn"], [])
    with full_tunnel(net.balancer, tmp_path):
        check()
        route_transit(settings, ["vpn", TUNNEL], [])
        check()
        assert "gale_transit" in route_to(80)
        assert "table 17" in net.ip(net.balancer, "route", "get", VIP6, "from", "fd08::2", "iif", "vpn")
    with full_tunnel(net.balancer, tmp_path):
        check()
    remove_transit(SETTINGS.public_interface)
    assert [net.ip(net.balancer, version, "rule") for version in ("-4", "-6")] == before


def test_the_usual_preparation_for_vrfs_moves_the_local_rule() -> None:
    route_transit(SETTINGS, ["vpn"], [])
    assert "\n0:" not in "\n" + ip("rule add priority 32765 table local", "rule del priority 0", "rule")
    route_transit(SETTINGS, ["vpn"], [])
    assert [line.split()[4] for line in ip("rule").splitlines()] == ["local", "main", "default"]


def test_a_later_rule_keeps_priority_0_and_its_place_behind_the_local_rule() -> None:
    expected = ip("rule add priority 0 table 7", "rule", "rule del priority 0 table 7")
    route_transit(SETTINGS, ["vpn"], [])
    ip("rule add priority 0 table 7")
    route_transit(SETTINGS, ["vpn", "other"], [])
    assert "gale_transit" in route_to(80)
    remove_transit(SETTINGS.public_interface)
    assert ip("rule") == expected


def test_no_rules_stay_where_the_local_rule_was_moved() -> None:
    route_transit(SETTINGS, ["vpn"], [])
    ip("rule add priority 100 table local", "rule del priority 0 table local")
    route_transit(SETTINGS, ["vpn"], [])
    assert ip("rule").startswith("100:")
    assert "gale_transit" not in ip("route show table all")


def test_two_daemons_never_lose_the_local_rule() -> None:
    def change(public: str) -> None:
        for interfaces in ([], ["vpn"]) * 100:
            route_transit(replace(SETTINGS, public_interface=public), interfaces, [])

    with ThreadPoolExecutor() as pool:
        list(pool.map(change, (SETTINGS.public_interface, SETTINGS.private_interface)))
    assert ip("route get 10.8.0.1").startswith("local")
    assert "lookup local" in ip("rule")


def test_interfaces_beyond_the_limit_are_reported() -> None:
    listeners = tuple(Listener("web", VIP, 80 + 2 * n, "tcp", 80) for n in range(RULES_MAX // 2))
    with pytest.raises(OSError, match="list the last interfaces"):
        route_transit(replace(SETTINGS, listeners=listeners), ["vpn", "other"], [])
    assert "gale_transit" in route_to(80)
    assert "other" not in ip("rule")


def test_the_local_rule_never_moves_behind_an_operators_rule() -> None:
    before = ip("rule add priority 0 table 7", "rule")
    with pytest.raises(OSError, match="another routing rule has priority 0"):
        route_transit(SETTINGS, ["vpn"], [])
    assert ip("rule") == before
