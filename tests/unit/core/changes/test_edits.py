"""Tests edits of single members, keys and nodes, for every way in which a service can get its members."""

import random
from dataclasses import replace

import pytest

from gale.core.changes.edits import Edit, edited, node_removal
from gale.core.changes.owners import undo, with_file_defaults
from gale.core.config.keys import InvalidKeyError, newest_addition
from gale.core.machine.hosts import Host, ban_warnings
from gale.core.state.commands import Announce
from tests.unit.service_log import NODES, ONE, TWO, WEB, Log, file_of
from tests.unit.states import A, B, C

THREE = "10.1.0.3"
NAMES = {ONE: "one", TWO: "two", THREE: THREE}


def edit(log: Log, action: str, *members: str, **more: object) -> str:
    """Make an edit of the service `web`, and return why the log refuses it."""
    refusal = log.change(with_file_defaults(log.state, edited(log.state, Edit("web", action, members, **more))))
    log.admit()
    for node in log.state.shared.listed:
        if log.state.shared.requirements(node, log.state.shared.listed[node].address).checks:
            log.report(node, "", "up")
    return refusal


def cluster(kind: str) -> Log:
    """Return a cluster whose service `web` has the nodes ONE and TWO."""
    log = {
        "file, all nodes": lambda: Log(file_of(WEB, node=NODES)),
        "file, by name": lambda: Log(file_of(WEB | {"nodes": ["one", "two"]}, node=NODES)),
        "file, by address": lambda: Log(file_of(WEB | {"nodes": [ONE, TWO]}, node=NODES)),
        "owner, the file's nodes": lambda: Log(file_of(node=NODES)),
        "owner, its own nodes": lambda: Log(file_of(node=[{"address": "10.1.0.9"}])),
    }[kind]()
    if kind.startswith("owner"):
        assert not log.set(WEB, owner="shop", node=NODES if "own nodes" in kind else [])
        log.admit()
    return log


@pytest.mark.thorough("it tries many variations")
@pytest.mark.parametrize(
    "kind", ["file, all nodes", "file, by name", "file, by address", "owner, the file's nodes", "owner, its own nodes"]
)
def test_random_edits_do_what_they_would_do_to_a_set_and_can_be_undone(kind: str) -> None:
    log, chance = cluster(kind), random.Random(kind)
    drained = {ONE: False, TWO: False}  # This says for each member whether it is drained.
    for _ in range(35):
        action = chance.choice(["add", "add", "remove", "drain", "undrain"])
        address, port = chance.choice(list(NAMES)), chance.choice(["", "", ":80", ":81"])
        text, member = chance.choice([address, NAMES[address]]) + port, address + port.replace(":80", "")
        meant = [name for name in drained if name == member or (not port and name.startswith(address))]
        before = log.state
        if action.endswith("drain") and not meant:
            with pytest.raises(InvalidKeyError, match="no such member"):
                edit(log, action, text)
            continue
        assert not edit(log, action, text, keys={"weight": 2} if action == "add" and chance.random() < 0.3 else {})
        if action == "add":
            drained.setdefault(member, False)
        elif action == "remove":
            drained = {name: on for name, on in drained.items() if name not in meant}
        else:
            drained |= dict.fromkeys(meant, action == "drain")
        assert len(log.state.members_of(log.state.shared.by_name["web"])) == len(drained), (action, text)
        assert log.serving("web") == sorted(name for name, on in drained.items() if not on), (action, text)
        if log.state.revision > before.revision:
            after = log.state
            assert not log.change(with_file_defaults(after, undo(after)))
            assert log.state.shared.entries == before.shared.entries
            log.state = after


def test_an_edit_leaves_a_service_of_the_file_at_its_own_addresses() -> None:
    floating = [{"public": ["192.0.2.50"], "source": ["10.1.0.50"]}]
    log = Log(file_of(WEB, node=NODES, floating_address=floating))
    assert not edit(log, "drain", ONE)
    assert log.state.shared.by_name["web"].addresses == ()
    assert not edit(log, "change", unset=("addresses",))
    assert log.state.shared.by_name["web"].addresses == ("192.0.2.50",)
    assert not edit(log, "change", keys={"addresses": ["own"]})
    assert log.state.shared.by_name["web"].addresses == ()


def test_a_removed_member_whose_node_names_the_service_does_not_get_all_services() -> None:
    nodes = [NODES[0] | {"services": ["web"]}, NODES[1] | {"services": ["web", "mail"]}]
    log = Log(file_of(WEB | {"nodes": ["one", "two"]}, {"name": "mail", "port": 25}, node=nodes))
    assert not edit(log, "remove", "one", "two")
    assert [(node.name, node.services) for node in log.state.shared.nodes] == [("two", ("mail",))]


def test_the_last_node_of_an_owner_does_not_leave_its_services_to_the_nodes_of_the_file() -> None:
    log = cluster("owner, its own nodes")
    for node in ("one", TWO):
        assert not log.change(node_removal(log.state, node))
    assert log.state.members_of(log.state.shared.by_name["web"]) == []


def test_edits_wait_for_what_all_load_balancers_accept() -> None:
    log = cluster("file, all nodes")
    assert newest_addition(*edited(log.state, Edit("web", "drain", (ONE,))).services).since == (0, 5)
    listed = cluster("file, by name")
    assert newest_addition(*edited(listed.state, Edit("web", "drain", (ONE,))).services).since == (0, 4)
    log.put(Announce(0, A, "", "0.5.0", replace(log.file, nodes=()), True, True, (A, B, C)))
    assert "enforce_single_configuration" in edit(log, "drain", ONE)


def test_bans_that_hit_the_cluster() -> None:
    hosts = [Host(A, interfaces=("10.0.0.1/24", "2001:db8::1/64", "198.51.100.1/32"))]
    harmless = ["10.0.0.77", "10.0.1.0/24", "2001:db8::77", "2001:db9::/32", "::/112", "0.0.0.0/8"]
    harmful = ["10.0.0.1", "10.0.0.128/25", "8.0.0.0/6", "2001:db8::/32", "198.51.100.0/24", "10.1.0.0/16", ONE]
    lines = ban_warnings([*harmless, *harmful], hosts, {ONE: "node one"})
    assert [line.split()[0] for line in lines] == harmful
