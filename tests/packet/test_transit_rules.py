"""Tests the routing rules for clients that a load balancer routes, and how they get on with other programs' rules."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.host.transit import RULES_MAX, remove_transit, route_transit
from gale.dataplane.settings import Listener
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import SYSCTL_ROOT
from tests.packet import needs
from tests.packet.live import SETTINGS4
from tests.packet.network import namespace, network

pytestmark = [needs.NAMESPACES, needs.ETHTOOL, pytest.mark.thorough("each test builds a network")]

VIP = "203.0.113.200"
SETTINGS = replace(
    SETTINGS4, floating=(FloatingAddress((VIP,), (VIP,)),), listeners=(Listener("web", VIP, 80, "tcp", 80),)
)
FORWARDING = SYSCTL_ROOT / "net/ipv4/ip_forward"


def ip(*lines: str) -> str:
    return subprocess.check_output(["ip", "-4", "-details", "-batch", "-"], input="\n".join(lines), text=True)


def route_to(port: int) -> str:
    return ip(f"route get {VIP} from 10.8.0.2 iif vpn ipproto tcp dport {port}")


@pytest.fixture(autouse=True)
def _vpn_server() -> Iterator[None]:
    with network() as net, namespace(net.balancer):
        ip("tuntap add vpn mode tun", "address add 10.8.0.1/24 dev vpn", "link set vpn up")
        LoopbackAddress(VIP).apply()
        FORWARDING.write_text("1")
        yield


def test_routes_follow_the_holder_and_leave_when_forwarding_ends() -> None:
    before = ip("rule", "route show table all")
    for held in ([], [VIP], []):
        route_transit(SETTINGS, ["vpn"], held)
        assert "gale_transit" in route_to(80)
        assert route_to(22).startswith("local" if held else "unicast")
    FORWARDING.write_text("0")
    route_transit(SETTINGS, ["vpn"], [])
    assert ip("rule", "route show table all") == before


def test_rules_without_a_priority_get_their_usual_order() -> None:
    """These are the rules of wg-quick. In the other order, they would lead the local network into the tunnel."""
    rules = "not fwmark 51820 table 51820", "table main suppress_prefixlength 0"
    expected = ip(*(f"rule add {rule}" for rule in rules), "rule", *(f"rule del {rule}" for rule in rules))
    route_transit(SETTINGS, ["vpn"], [])
    ip(*(f"rule add {rule}" for rule in rules))
    route_transit(SETTINGS, ["vpn"], [])
    assert ip("rule").endswith(expected)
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
    ip("tuntap add other mode tun")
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
