"""Tests ranges of addresses under one floating address, and other features that gale-kubernetes relies on."""

from collections import Counter
from ipaddress import ip_address
from typing import Any

import pytest

from gale.core.config.address_ranges import RANGED_MAX, address_range
from gale.core.config.config_change import OPERATOR
from gale.core.config.shared_config import HealthPolicy
from gale.core.floating.announcements import (
    ARP_PER_SECOND,
    CONFLICT_MS,
    AddressOnInterface,
    FrameKind,
    slow_failover_warning,
)
from gale.core.health.checks.data_paths import OwnSources, nat_sources
from gale.core.health.checks.tally import CheckTally
from gale.core.replication.log_limits import announced
from gale.core.state.cluster_state import DOWN, DRAIN, UP
from tests.unit.core.floating.port import OTHER, Port
from tests.unit.service_log import MAIL, NODES, ONE, TWO, WEB, Log, file_of

POOL = {"ranges": ["2001:db8::/64", "198.18.0.0/16"], "source": ["10.0.0.50"]}


def many(count: int, first: str = "198.18.0.1") -> list[str]:
    return [str(ip_address(first) + number) for number in range(count)]


@pytest.fixture
def log() -> Log:
    return Log(file_of(WEB, node=NODES))


def test_a_range_has_one_form() -> None:
    written = ["2001:DB8:0::/64", "192.0.2.1 - 192.0.2.9", "192.0.2.1-192.0.2.1"]
    assert [address_range(text) for text in written] == ["2001:db8::/64", "192.0.2.1-192.0.2.9", "192.0.2.1"]


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ("192.0.2.1-9", "not a range"),
        ("192.0.2.1-", "not a range"),
        ("192.0.2.9-192.0.2.1", "lower address first"),
        ("192.0.2.1-2001:db8::1", "one IP version"),
        ("192.0.2.9/24", 'write "192.0.2.0/24"'),
        ("0.0.0.0/0", "cannot connect"),
    ],
)
def test_wrong_ranges(written: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        address_range(written)


@pytest.mark.parametrize(
    ("keys", "other", "words"),
    [
        ({}, [{"ranges": ["198.18.255.255-198.19.0.9"]}], "198.18.0.0/16 overlaps 198.18.255.255-198.19.0.9"),
        ({}, [{"public": ["198.18.3.4"]}], "overlaps 198.18.3.4"),
        ({"addresses": ["2001:db8::1"]}, [], "add an unused IPv6 address"),
        ({"addresses": many(RANGED_MAX + 1)}, [], "the limit is 4096"),
    ],
)
def test_refusals(log: Log, keys: dict[str, Any], other: list[object], words: str) -> None:
    assert words in log.set(MAIL | keys, floating_address=[POOL, *other])


def test_addresses_come_and_go_under_one_assignment(log: Log) -> None:
    assert not log.set(floating_address=[POOL])
    assigned = log.state.floating
    assert not log.set(MAIL | {"addresses": ["198.17.255.255", "198.18.0.0", "198.18.255.255", "198.19.0.0"]})
    assert list(log.state.shared.ranged) == ["198.18.0.0", "198.18.255.255"]
    assert not log.set(MAIL | {"addresses": ["198.18.0.7"]})
    shared = log.state.shared
    assert nat_sources(shared, shared.by_name["mail"], OwnSources("10.0.0.1", held=assigned)) == {"10.0.0.50"}
    assert log.state.floating == assigned
    assert log.restored() == log.state
    assert not log.set(floating_address=[POOL | {"ranges": ["198.18.0.0/15"]}])
    assert log.state.floating == assigned


def test_ranges_are_not_announced_to_older_versions() -> None:
    older = announced(file_of(floating_address=[POOL, {"public": ["192.0.2.1"], "ranges": ["192.0.2.2"]}]), ())
    assert [(floating.public, floating.ranges) for floating in older.floating] == [(("192.0.2.1",), ())]
    assert older.abridged


def serve(port: Port, addresses: list[str]) -> None:
    ranged = [AddressOnInterface(0, address, "eth0", "eth0", False, True) for address in addresses]
    port.announcing.set_addresses([*port.targets, *ranged], (), port.now_ms)


def holding(addresses: list[str], for_ms: int = 0, arp_per_second: int | None = ARP_PER_SECOND) -> Port:
    port = Port(arp_per_second=arp_per_second)
    serve(port, addresses)
    port.announcing.hold(0, 0)
    port.run(for_ms)
    port.sent.clear()
    return port


def test_addresses_with_clients_go_first_and_all_keep_the_budget() -> None:
    addresses = many(250)
    port = holding(addresses)
    port.run(100)
    port.announcing.prioritise(addresses[-10:])
    port.run(30_000)
    assert [address for _, address, _ in port.sent if address in addresses][:250] == addresses[-10:] + addresses[:-10]
    assert port.most_a_second == ARP_PER_SECOND
    assert len(port.announced("10.0.0.0")) > 5


def test_by_default_only_first_announcements_exceed_the_budget() -> None:
    addresses = many(250)
    port = holding(addresses, arp_per_second=None)
    port.run(200)
    assert Counter(address for _, address, _ in port.sent if address in addresses) == dict.fromkeys(addresses, 1)
    port.sent.clear()
    port.run(60_000)
    assert port.most_a_second <= ARP_PER_SECOND
    assert all(port.announced(address) for address in addresses), "a lost announcement is repeated"
    assert (slow_failover_warning(addresses, None), "25 s" in slow_failover_warning(addresses, 10)) == ("", True)


@pytest.mark.parametrize("by_load_balancer", [False, True])
def test_by_default_defences_keep_the_budget_and_delay_no_new_address(by_load_balancer: bool) -> None:
    *addresses, new = many(251)
    port = holding(addresses, 5_000, arp_per_second=None)
    for _ in range(20):
        for address in addresses:
            port.announcing.record_claim(address, OTHER, by_load_balancer, port.now_ms)
        port.run(200)
    assert port.most_a_second == ARP_PER_SECOND
    serve(port, [*addresses, new])
    port.run(20)
    assert port.announced(new) == [9_000]


@pytest.mark.parametrize(("new_mac", "frames"), [((), ARP_PER_SECOND), (("eth0",), 252)])
def test_a_change_of_the_link_exceeds_the_budget_only_for_a_new_mac_address(new_mac: Any, frames: int) -> None:
    port = holding(many(250), 5_000, arp_per_second=None)
    ranged = [AddressOnInterface(0, address, "eth0", "eth0", False, True) for address in many(250)]
    port.announcing.set_addresses([*port.targets, *ranged], ["eth0"], port.now_ms, new_mac)
    port.run(1_000)
    assert frames - ARP_PER_SECOND < len(port.sent) <= frames


def test_ipv6_needs_no_budget_and_then_falls_quiet() -> None:
    port = holding(many(1_000, "2001:db8::1"))
    port.run(3_000)
    assert Counter(notice for _, address, notice in port.sent if ":" in address) == dict.fromkeys(FrameKind, 1_000)
    port.sent.clear()
    port.run(20_000)
    assert 0 < sum(":" in address for _, address, _ in port.sent) <= 20


def test_only_held_addresses_in_use_are_announced() -> None:
    gone, kept, new = many(3)
    port = holding([gone, kept], 5_000)
    serve(port, [kept, new])
    port.run(20)
    assert (port.announced(kept), port.announced(new)) == ([], [5_000])
    port.run(20_000)
    port.announcing.release(0)
    port.run(20_000)
    assert not port.announced(gone)
    assert port.announced(kept)[-1] <= 25_000


def test_an_address_of_a_range_is_defended() -> None:
    port = holding(many(3), 5_000)
    port.announcing.record_claim("198.18.0.2", OTHER, False, port.now_ms)
    serve(port, many(4))
    port.run(5_000)
    assert port.announcing.conflicts == {"198.18.0.2": OTHER}
    assert len(port.announced("198.18.0.2")) > 5
    port.run(CONFLICT_MS)
    assert not port.announcing.conflicts


def test_members_drain_by_configuration_and_none_may_be_left(log: Log) -> None:
    checked, resting = MAIL | {"check": {"tcp": 26}}, [{"node": name, "drain": True} for name in ("one", "two")]
    for nodes, serving in (([resting[0], "two"], [TWO]), (resting, []), ([], [])):
        assert not log.set(checked | {"nodes": ["one", "two"]})
        for name in ("one", "two"):
            log.report(name, "26", UP)
        assert log.serving("mail") == [ONE, TWO]
        assert not log.set(checked | {"nodes": nodes})
        assert log.serving("mail") == serving
        assert (len(log.state.view().nodes), log.state.failed) == (2, {})  # Open flows therefore continue.
        assert log.restored().owners[OPERATOR].tables()["service"][0]["nodes"] == nodes
    assert not log.set(checked | {"nodes": resting})
    log.report("one", "26", DOWN)
    assert log.state.failed == {"mail": {log.state.nodes["one"].number}}


def test_an_owners_nodes_take_only_services_that_name_them(log: Log) -> None:
    for nodes in (["three", "10.1.0.4"], []):
        assert not log.set(MAIL | {"nodes": nodes}, node=[{"name": "three", "address": "10.1.0.3"}])
        log.admit()
        assert (log.serving("web"), len(log.serving("mail"))) == ([ONE, TWO], len(nodes))


@pytest.mark.parametrize(
    ("before", "until_s", "up_at_s"), [(DOWN, 1, 1.4), (DRAIN, 1, 1.4), (DRAIN, 20, 21), (DOWN, 20, 25)]
)
def test_only_a_target_that_was_down_for_long_is_confirmed_slowly(before: str, until_s: int, up_at_s: float) -> None:
    tally, now_s = CheckTally(0), 0.0
    while tally.verdict != UP:
        now_s += tally.next_pause_s(2.0)
        problem = before if now_s < until_s else ""
        tally.count(problem, problem == DRAIN, HealthPolicy(checks_timeout_ms=6_000), round(1_000 * now_s))
    assert now_s == pytest.approx(up_at_s)
