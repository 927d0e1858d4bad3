"""Tests the import of servers with IPv6 addresses."""

from dataclasses import replace
from ipaddress import IPv6Network

import pytest

from gale.importers.plan import plan
from tests.unit.importing import TWO_CARDS, different, imported, lost, members, planned

IPV4, IPV6 = "203.0.113.1", "2001:db8::1"


@pytest.mark.parametrize(
    ("binds", "servers", "served", "lost_lines"),
    [
        ((IPV4, IPV6), ("10.0.0.1", "fd00::1"), (IPV4, IPV6), set()),
        ((IPV4, IPV6), ("fd00::1", "fd00::2"), (IPV6,), {2}),
        ((IPV4, IPV6), ("10.0.0.1", "10.0.0.2"), (IPV4,), {3}),
        ((IPV6, "2001:db8::2"), ("10.0.0.1", "fd00::1"), (IPV6, "2001:db8::2"), {4}),
        ((IPV4, IPV6), ("10.0.0.1", "fe80::1"), (IPV4,), {3, 5}),
    ],
)
def test_in_l4_addresses_and_servers_need_the_same_ip_version(
    binds: tuple[str, ...], servers: tuple[str, ...], served: tuple[str, ...], lost_lines: set[int]
) -> None:
    lines = [f"bind [{address}]:80" for address in binds]
    lines += [f"server s{index} [{address}]:80 check" for index, address in enumerate(servers)]
    result = planned("haproxy", "\n ".join(["listen a", *lines]))
    assert (result.services[0].addresses, set(lost(result))) == (served, lost_lines)
    if not lost_lines:
        assert result.nodes == {"s0": "10.0.0.1", "s1": "fd00::1"}
        assert different(result) >= {4, 5}


def test_a_name_with_only_an_aaaa_record_serves_ipv6_clients_behind_its_interface() -> None:
    routes = [*TWO_CARDS.routes, (IPv6Network("fd00::/64"), "inner")]
    machine = replace(TWO_CARDS, routes=routes, resolve6={"six.example": "fd00::6"}.get)
    result = plan([imported("haproxy", f"listen a\n bind [{IPV6}]:80\n server s six.example:80 check\n")], machine)
    assert (members(result), result.private_interface, lost(result)) == ([["dns+six.example"]], "inner", {})


def test_a_tunnel_to_an_ipv6_server_uses_ipv6() -> None:
    result = planned("ipvsadm", f"-A -t [{IPV6}]:80\n-a -t [{IPV6}]:80 -r [fd00::1]:80 -i\n")
    assert (members(result), result.services[0].tunnel, lost(result)) == ([["fd00::1"]], "ipv6", {})
