"""Tests host names in the configuration, and the nodes and members that the log's answers make of them."""

from dataclasses import replace
from typing import Any

import pytest

from gale.config.services import shared_config
from gale.core.balancing.ip_versions import why_clients_are_unserved
from gale.core.changes.edits import Edit, edited, find_members, node_removal
from gale.core.changes.validation import Reserved
from gale.core.config.config_change import FILE
from gale.core.config.keys import InvalidKeyError
from gale.core.config.shared_config import SharedConfig
from gale.core.forwarding.view import ipv6_table
from gale.core.health.checks.failed_members import UNRESOLVED, absent_members
from gale.core.state.commands import Announce
from gale.core.state.outcome import Applied, Rejected
from tests.unit.hostnames import HOST, NODE, THREE, cluster, resolve
from tests.unit.service_log import MAIL, ONE, TWO, WEB, Log
from tests.unit.states import A, B, C

FORMS = {
    "a node of all services": (WEB, [NODE]),
    "a node that the service names": (WEB | {"nodes": ["pool"]}, [NODE]),
    "a member": (WEB | {"nodes": [f"dns+{HOST}"]}, []),
    "a member as a table": (WEB | {"nodes": [{"hostname": "WEB.example.com", "weight": 2}]}, []),
    "a further member": (WEB | {"more_nodes": [f"dns+{HOST}"]}, []),
}


def edit(log: Log, action: str, member: str) -> None:
    assert not log.change(edited(log.state, Edit("web", action, (member,))))


@pytest.mark.parametrize("owner", [FILE, "shop"])
@pytest.mark.parametrize("form", FORMS)
def test_every_address_is_a_member_and_the_configuration_keeps_the_name(form: str, owner: str) -> None:
    service, nodes = FORMS[form]
    log = cluster()
    assert not log.set(service, node=nodes, owner=owner)
    assert [(member.service, member.reason) for member in absent_members(log.state)] == [("web", UNRESOLVED)]
    before = log.state
    resolve(log, ONE, TWO)
    assert log.serving("web") == [ONE, TWO]
    assert not list(absent_members(log.state))
    assert (log.state.revision, log.state.shared.digest) == (before.revision, before.shared.digest)
    assert log.state.shared.tables() == before.shared.tables()
    assert log.restored() == log.state

    edit(log, "drain", ONE)
    resolve(log, ONE, TWO, THREE)
    assert log.serving("web") == [TWO, THREE]
    edit(log, "undrain", ONE)
    assert log.serving("web") == [ONE, TWO, THREE]
    edit(log, "drain", "pool" if nodes else f"dns+{HOST}")
    assert log.serving("web") == []
    awaited = find_members(log.state, "web", "pool" if nodes else f"dns+{HOST}")
    assert [member.state for member in awaited] == ["draining"] * 3

    assert not log.set(owner=owner, whole=True)
    assert log.state.answers == {}


def test_members_keep_their_port_and_a_written_address_comes_first() -> None:
    members = [f"dns+{HOST}:81", "dns+other.example.com:81", {"node": TWO, "port": 81, "weight": 5}]
    log = cluster(WEB | {"nodes": members})
    resolve(log, ONE, TWO)
    resolve(log, ONE, name="other.example.com")
    in_force = log.state.shared.by_name["web"].nodes
    assert sorted((member.name, member.weight) for member in in_force) == [(f"{ONE}:81", 0), (f"{TWO}:81", 5)]
    edit(log, "drain", f"{ONE}:81")
    assert [member.node for member in log.state.shared.by_name["web"].nodes if member.drain] == [ONE]
    with pytest.raises(InvalidKeyError, match=f"it is an address of {HOST}"):
        edit(log, "remove", ONE)


def test_a_name_without_addresses_does_not_give_its_service_all_nodes() -> None:
    log = cluster(WEB | {"nodes": [f"dns+{HOST}"]}, MAIL, node=[{"address": THREE}])
    resolve(log, ONE)
    resolve(log)
    assert (log.serving("web"), log.serving("mail")) == ([], [THREE])
    assert [member.reason for member in absent_members(log.state)] == [UNRESOLVED]


def test_two_entries_may_lead_to_one_machine() -> None:
    nodes = [NODE | {"services": ["web"], "weight": 3}, {"name": "mx", "address": ONE, "services": ["mail"]}]
    log = cluster(WEB, MAIL, node=nodes)
    resolve(log, ONE, TWO)
    assert sorted(log.state.nodes) == ["mx", f"pool-{TWO}"]
    assert (log.serving("web"), log.serving("mail")) == ([ONE, TWO], [ONE])
    assert list(log.state.weights("web").values()) == [3, 3]
    assert not log.change(node_removal(log.state, "pool"))
    assert list(log.state.shared.listed) == ["mx"]


@pytest.mark.parametrize("form", FORMS)
def test_each_record_serves_the_clients_of_its_ip_version(form: str) -> None:
    service, nodes = FORMS[form]
    log = cluster(service | {"addresses": ["203.0.113.1", "2001:db8::1"]}, node=nodes)
    resolve(log, ONE, TWO, "fd00::1", "fd00::2")
    assert (log.serving("web"), log.serving(ipv6_table("web"))) == ([ONE, TWO], ["fd00::1", "fd00::2"])
    assert log.restored() == log.state
    edit(log, "drain", "fd00::1")
    assert log.serving(ipv6_table("web")) == ["fd00::2"]
    assert log.restored() == log.state


def test_a_service_gets_only_the_records_that_it_can_reach() -> None:
    by_name = {"nodes": [f"dns+{HOST}"]}
    log = cluster(WEB | by_name, MAIL | by_name | {"addresses": ["2001:db8::1"]})
    resolve(log, ONE, "fd00::1")
    assert [[member.node for member in service.nodes] for service in log.state.shared.services] == [[ONE], ["fd00::1"]]
    resolve(log, "fd00::1")
    unserved = why_clients_are_unserved(log.state, log.state.shared.by_name["web"])
    assert unserved.startswith("no member of service web has an IPv4 address")


def test_the_log_takes_only_valid_answers_for_names_in_use_that_all_versions_know() -> None:
    log = cluster(WEB, node=[NODE])
    for wrong in (
        ["127.0.0.1"],
        ["fd00:0::1"],
        ["fe80::1"],
        ["x"],
        [ONE, ONE],
        [f"10.2.0.{host}" for host in range(129)],
    ):
        assert isinstance(resolve(log, *wrong), Rejected)
    assert resolve(log, ONE, name="unused.example.com") == Applied()
    log.put(Announce(0, B, "", "0.4.0", SharedConfig(), False, False, (A, B, C)))
    assert "upgrade it first" in resolve(log, ONE).reason
    assert log.state.answers == {}


@pytest.mark.parametrize(
    ("service", "node", "words"),
    [
        ({}, {"hostname": HOST, "address": ONE}, "leave one of them out"),
        ({}, {"address": HOST}, "use the key hostname"),
        ({}, {"hostname": ONE}, "an address is not a host name"),
        ({}, {"hostname": f"{HOST}:80"}, "without a port"),
        ({}, {"hostname": "a..b"}, "not a host name"),
        ({}, {"hostname": "localhost"}, "over the network"),
        ({}, {"hostname": "a" * 60 + ".example.com"}, "needs one of its own"),
        ({}, NODE | {"services": ["nope"]}, "no service is called nope"),
        ({"protocols": ["udp"]}, NODE, "use only UDP"),
        ({"protocols": ["udp"], "nodes": [f"dns+{HOST}"]}, {"address": ONE}, "use only UDP"),
        ({"nodes": [HOST]}, NODE, rf"or dns\+{HOST} for a host name"),
        ({"nodes": ["dns+"]}, NODE, "not a host name"),
        ({"nodes": [{"node": "pool", "hostname": HOST}]}, NODE, "either node or hostname"),
        ({"mode": "l2", "nodes": [f"dns+{HOST}:81"]}, NODE, "needs mode l4"),
        ({"nodes": [f"dns+h{index}.example" for index in range(1_000)]}, NODE, "the limit is 1000"),
    ],
)
def test_what_cannot_work_is_refused(service: dict[str, Any], node: dict[str, Any], words: str) -> None:
    tables = {"public_interface": {"clients_port": False}, "service": [WEB | service], "node": [node]}
    with pytest.raises(InvalidKeyError, match=words):
        shared_config(tables, replace(Reserved(), agents=False))
