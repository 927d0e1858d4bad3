"""Tests which changes would let clients in that the operator has not named."""

from dataclasses import replace

import pytest

from gale.core.changes.file_edits import FileVersion
from gale.core.changes.openings import may_open, why_no_new_interface, why_not_opened
from gale.core.config.service import read_service
from gale.core.config.shared_config import SharedConfig, table_of
from gale.core.machine.firewall import ALL_PORTS, port_bits
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState

OPEN = Host("10.0.0.2:9090", interfaces=("10.0.0.2/24", "10.1.0.2/24", "203.0.113.2/24"), public=("10.0.0.2",))
FIREWALLED = Host("10.0.0.3:9090", filtered={"tcp4": ALL_PORTS & ~port_bits(["80", "8000-8010"]), "udp6": ALL_PORTS})
DOWN = Host("10.0.0.4:9090", error="no answer")


def config(keys: dict[str, object] | None) -> SharedConfig:
    return SharedConfig(services=() if keys is None else (read_service({"name": "db", "port": 5432, **keys}),))


@pytest.mark.parametrize(
    ("before", "after", "port"),
    [
        (None, {}, "5432/tcp"),
        (None, {"deny": ["192.0.2.7"]}, "5432/tcp"),
        (None, {"allow": ["10.0.0.0/8"]}, ""),
        (None, {"allow": "all"}, ""),
        (None, {"port": 80, "ports": ["8000-8010"]}, ""),
        (None, {"port": 80, "ports": ["8000-8011"]}, "8011/tcp"),
        (None, {"protocols": ["udp"]}, ""),
        (None, {"protocols": ["udp"], "addresses": ["2001:db8::1"]}, "5432/udp"),
        ({}, {"slow_start": "30s", "ports": [80]}, ""),
        ({}, {"ports": [81]}, "81/tcp"),
        ({}, {"addresses": ["10.0.0.50"]}, "5432/tcp"),
        ({"protocols": ["udp"]}, {}, "5432/tcp"),
        ({"allow": ["10.0.0.0/8"]}, {}, "5432/tcp"),
    ],
)
def test_what_is_new_behind_any_firewall_needs_allow(before, after, port):
    old, new = config(before), config(after)
    reason = why_not_opened(old, new, {"db"}, [OPEN, FIREWALLED, DOWN])
    assert f"{FIREWALLED.address} may keep clients from port {port} of service db" in reason if port else not reason
    assert may_open(old, new, {"db"}) or not port
    assert not why_not_opened(old, new, {"db"}, [OPEN, DOWN])


def test_all_is_stored_as_networks_and_needs_no_lookup():
    (service,) = config({"allow": "all"}).services
    assert table_of(service)["allow"] == ["0.0.0.0/0", "::/0"]
    assert read_service(table_of(service)) == service == config({"allow": ["all"]}).services[0]
    assert service.access is None
    assert replace(service, deny=("192.0.2.7",)).access


@pytest.mark.parametrize(
    ("before", "after", "is_refused"),
    [
        ([], ["198.51.100.1"], False),
        (["10.0.0.50"], ["10.0.0.50", "10.0.0.51"], False),
        (["10.0.0.50"], ["10.0.0.50", "203.0.113.50"], True),
        (["10.0.0.50"], ["10.0.0.50", "10.1.0.50"], True),
        (["10.0.0.50"], ["203.0.113.50"], True),
        (["10.0.0.50", "203.0.113.50"], ["10.0.0.50"], False),
        (["198.51.100.1"], ["198.51.100.1", "192.0.2.1"], False),
        (["10.9.9.9"], ["10.9.9.9", "192.0.2.1"], True),
        (["203.0.113.50"], ["203.0.113.50", "2001:db8::50"], False),
        (["10.0.0.50"], ["10.0.0.50", "fd00::50"], False),
        (["10.0.0.50"], ["10.0.0.50", "2001:db8::50"], True),
        (["10.0.0.50"], [], False),
        (["10.1.0.50"], [], True),
    ],
)
def test_a_service_does_not_follow_the_floating_addresses_into_another_network(before, after, is_refused):
    old, new = (config({"addresses": addresses, "allow": "all"}) for addresses in (before, after))
    assert ("service db has no addresses" in why_not_opened(old, new, (), [OPEN])) == is_refused
    assert may_open(old, new, ()) or not is_refused
    assert not why_not_opened(old, new, {"db"}, [OPEN])


def test_a_further_interface_needs_the_addresses_of_all_services():
    def why(known: list[str], file: FileVersion) -> str:
        return why_no_new_interface(known, ["eth0", "eth1"], ClusterState(), file)

    unnamed = FileVersion(config({}))
    assert "service db has no addresses, and would answer on the new public interface eth1" in why(["eth0"], unnamed)
    assert not why([], unnamed)
    assert not why(["eth0", "ens19"], unnamed)
    assert not why(["eth0"], replace(unnamed, pinned=frozenset({"db"})))
    assert not why(["eth0"], FileVersion(config({"addresses": ["10.0.0.50"]})))
