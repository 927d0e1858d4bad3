"""Tests which members keep the clients that have open connections to them."""

from dataclasses import replace
from typing import Any

import pytest

from gale.core.balancing.affinity import with_sticky_members
from gale.core.forwarding.plan import SetSlots, SetSticky, WrittenView, plan
from gale.core.forwarding.view import View
from gale.core.state.commands import Drain
from tests.unit.hostnames import cluster
from tests.unit.service_log import NODES, WEB, Log

FTP = {"name": "ftp", "port": 21, "affinity": "client", "nodes": ["one", "two"], "check": {"http": "/ftp"}}


def serving(**keys: Any) -> Log:
    log = cluster(WEB, node=NODES)
    log.admit()
    assert not log.set({**FTP, **keys})
    for node in ("one", "two"):
        log.report(node, "/ftp", "up")
    return log


def view_of(log: Log) -> View:
    return with_sticky_members(log.state, replace(log.state.view(), services=log.state.shared.services))


def sticky(log: Log) -> dict[str, bool]:
    (members,) = view_of(log).sticky.values()
    return {name: members[node.number, 4] for name, node in log.state.nodes.items() if (node.number, 4) in members}


@pytest.mark.parametrize("fails", [True, False])
def test_a_draining_member_keeps_its_clients_until_it_fails_or_is_removed(fails: bool) -> None:
    log = serving(on_failure="keep")
    log.put(Drain(0, "one", True))
    assert sticky(log) == {"one": True, "two": False}
    generation = log.state.generation
    if fails:
        log.report("one", "/ftp", "down")
    else:
        assert not log.set({**FTP, "nodes": ["two"]})
    assert sticky(log) == {"two": False}
    assert log.state.generation > generation, "otherwise the maps would not follow"


@pytest.mark.parametrize(("on_recovery", "primary"), [("keep", {"one": True}), ("reset", {})])
def test_a_backup_loses_its_clients_when_the_primary_returns(on_recovery: str, primary: dict[str, bool]) -> None:
    log = serving(nodes=["one", {"node": "two", "backup": True}], on_recovery=on_recovery)
    log.put(Drain(0, "one", True))
    assert sticky(log) == {"two": False, **primary}
    log.put(Drain(0, "one", False))
    assert sticky(log) == {"one": False}
    log.put(Drain(0, "two", True))
    assert sticky(log) == {"one": False}


def test_the_members_are_written_before_the_slots_and_go_with_their_service() -> None:
    written, view = WrittenView(), view_of(serving())
    kinds = [type(write) for write in plan(written.view, view)]
    assert kinds.index(SetSticky) < kinds.index(SetSlots)
    for wanted in (view, View()):
        for write in plan(written.view, wanted):
            written.take(write)
        assert written.view.sticky == wanted.sticky
