"""Tests that imported servers keep their port, weight and check, and that what does not fit is reported."""

from collections.abc import Sequence
from dataclasses import replace
from ipaddress import IPv6Network

import pytest

from gale.core.config.check import Check
from gale.core.config.service import Service
from gale.importers.model import BoundAddress, ForeignServer, ForeignService, Imported
from gale.importers.plan import ImportPlan, plan
from tests.unit.importing import ELSEWHERE, TWO_CARDS, checks, different, imported, loaded, lost, members, planned


def server(line: int, host: str, port: int | None = 80, check: Check | None = None, **more: int) -> ForeignServer:
    return ForeignServer("f", line, f"s{line}", host, port, check=check, **more)


def service(line: int, port: int, *servers: ForeignServer) -> ForeignService:
    return ForeignService("f", line, f"service {line}", (BoundAddress(line, "", port, port),), servers)


def of(*services: ForeignService) -> ImportPlan:
    return plan([Imported(services)], ELSEWHERE)


def notes_of(result: ImportPlan) -> Sequence[tuple[int, str]]:
    return [(note.lines[0], note.advice) for note in result.notes]


def test_a_node_can_have_different_settings_in_each_service() -> None:
    primary, replica = Check(http="/primary"), Check(http="/replica")
    first = service(1, 80, server(2, "10.0.0.1", 80, primary, weight=20), server(3, "10.0.0.2", 80, primary, weight=10))
    second = service(4, 81, server(5, "10.0.0.1", 80, replica, priority=1), server(6, "10.0.0.1", 82))
    result = of(first, second)
    assert members(result) == [["s2 weight 2", "s3"], ["s2 backup", "s2:82"]]
    assert checks(result) == [primary, primary, replica, None]
    assert loaded(result).shared.services == tuple(each.validated() for each in result.services)
    assert not result.notes


def test_large_weights_fit() -> None:
    result = of(service(1, 80, server(2, "10.0.0.1", weight=1), server(3, "10.0.0.2", weight=2_147_483_647)))
    assert members(result) == [["s2", "s3 weight 1000"]]


def test_only_the_first_of_two_services_on_one_endpoint_is_imported() -> None:
    result = of(service(1, 80, server(2, "10.0.0.1")), service(3, 80, server(4, "10.0.0.2")))
    assert len(result.services) == 1
    assert (3, "another line has this address and port") in notes_of(result)


def test_names_are_distinct_and_short() -> None:
    services = [replace(service(port, port, server(port, "10.0.0.1", port)), name="ü" * 90) for port in range(1, 5)]
    names = [entry.name for entry in of(*services).services]
    assert names == ["service", "service-2", "service-3", "service-4"]


def test_services_past_the_limit_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.importers.plan.SERVICES_MAX", 70)
    result = of(*(service(number, number, server(number, "10.0.0.1", number)) for number in range(1, 101)))
    assert set(lost(result)) == set(range(71, 101))


def ported(*spans: tuple[int, int], port: int | None = None, mode: str = "l4") -> ImportPlan:
    endpoints = tuple(BoundAddress(1, "", first, last) for first, last in spans)
    return of(ForeignService("f", 1, "ftp", endpoints, (server(2, "10.0.0.1", port),), Service("", mode=mode)))


def test_ports_that_nodes_use_too_are_one_service() -> None:
    (result,) = ported((21, 21), (10000, 10100)).services
    assert (result.port, result.ports, result.target_port) == (21, ("10000-10100",), 21)
    (result,) = ported((80, 80), (443, 443), port=80, mode="l2").services
    assert (result.port, result.ports) == (80, ("443",))


def test_a_fixed_server_port_needs_one_service_for_each_client_port() -> None:
    result = ported((80, 80), (81, 81), (90, 99), port=8080)
    assert [(entry.port, entry.target_port) for entry in result.services] == [(80, 8080), (81, 8080)]
    assert set(lost(result)) == {1}


def test_more_ports_than_gale_can_have() -> None:
    assert (1, "gale serves 32767 addresses and ports at most") in notes_of(ported((1, 65535)))


def on_two_interfaces(*binds: str, more: str = "") -> ImportPlan:
    text = "".join(f"listen a\n bind {bind}\n server a 10.9.0.11:80 check\n" for bind in binds)
    return plan([imported("haproxy", text + more)], TWO_CARDS)


def test_servers_on_the_load_balancer_are_nodes() -> None:
    text = "listen a\n bind 10.8.0.2:80\n server own 127.0.0.1:81 check\n server a 10.9.0.5:81 check\n"
    result = plan([imported("haproxy", text + " server b 10.9.0.2:82 check")], TWO_CARDS)
    assert members(result) == [["own", "a", "own:82"]]
    assert (result.nodes["own"], result.private_interface, different(result)) == ("10.9.0.2", "inner", {3})
    direct = plan(
        [imported("ipvsadm", "-A -t 10.8.0.9:80\n-a -t 10.8.0.9:80 -r 10.9.0.2 -g")], TWO_CARDS, hides_clients=True
    )
    assert (direct.services[0].mode, members(direct)) == ("l4", [["10.9.0.2"]])


def test_least_connections_is_kept_where_gale_counts() -> None:
    for options, kind, balance in (
        ("-s lc", "-m", "least_connections"),
        ("-s wlc", "-g", "hash"),
        ("-p", "-m", "hash"),
    ):
        result = planned("ipvsadm", f"-A -t 10.8.0.9:80 {options}\n-a -t 10.8.0.9:80 -r 10.9.0.5 {kind}")
        assert result.services[0].balance == balance
        assert any("counts connections" in note.advice for note in result.notes) == (balance == "hash")


def test_clients_on_another_interface_are_reported() -> None:
    assert notes_of(on_two_interfaces("*:80")) == [
        (2, "gale serves clients that arrive on outer, and none at 10.9.0.2")
    ]
    assert different(on_two_interfaces("10.8.0.2:80", "10.9.0.2:80")) == {5}


def test_an_own_address_names_the_interface() -> None:
    result = on_two_interfaces("10.9.0.2:80")
    assert (result.public_interface, result.private_interface, result.private_address) == ("inner", "inner", "")
    assert not result.notes


def test_an_own_address_is_served_once() -> None:
    assert [entry.addresses for entry in on_two_interfaces(":80", "10.8.0.2:80").services] == [
        ("10.8.0.3",),
        ("10.8.0.2",),
    ]
    assert [entry.addresses for entry in on_two_interfaces(":80,10.8.0.2:80").services] == [()]


def test_servers_behind_both_interfaces() -> None:
    result = on_two_interfaces("10.8.0.2:80", more=" server b 10.8.0.50:80 check")
    assert (result.private_interface, different(result)) == ("outer", {3})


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
