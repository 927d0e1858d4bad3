"""Tests what becomes of a server that does not answer at the address of an l2 or l3 service."""

import asyncio
from dataclasses import replace
from itertools import groupby

import pytest

from gale.core.conditions import problems_by_code
from gale.core.state.cluster_state import NodeInfo
from gale.types import Traffic
from tests.unit.check_rig import LONG, PASSING, SILENT, A, B, Rig, web
from tests.unit.check_rig import rig_fixture as rig_fixture

C = "10.1.0.3"
ALL = {A, B, C}
DIRECT = web('mode = "l2", addresses = ["192.0.2.1"]')
KINDS = pytest.mark.parametrize("kind", ["agent", "checked agent", "listed"])


class Site:
    """A Site has three servers. Those in `silent` do not answer the probes at the service's address."""

    def __init__(self, rig: Rig, patch: pytest.MonkeyPatch, kind: str, silent=(), text: str = DIRECT) -> None:
        self.rig, self.silent, self.has_agents = rig, set(silent), kind != "listed"
        self.unprepared = set[str]()
        patch.setattr("gale.lb.checks.prober.DirectProbe.ask", self._ask)
        if kind == "checked agent":
            text = text.replace('"l2"', '"l2", check = { tcp = true }')
        rig.load(text + ("" if self.has_agents else "".join(f'[[node]]\naddress = "{ip}"\n' for ip in sorted(ALL))))
        self.wait(7)

    async def _ask(self, target, hop, tunnel_source, timeout_s):
        if target.address not in self.silent:
            return PASSING
        await asyncio.sleep(timeout_s)
        return SILENT

    def wait(self, seconds: int, *, later: int = 0, repeated: int = 0, syns: int = 0) -> None:
        """Let time pass. Each second, the clients of A send so many SYNs, repeat them, and send later packets."""
        rig = self.rig
        for _ in range(seconds):
            for address in ALL if self.has_agents else ():
                rig.lb.heartbeats.check(NodeInfo(address, address), address not in self.unprepared, "not yet")
            if syns and A in rig.serving():
                number, counted = rig.lb.state.nodes[A].number, rig.dataplane.counted
                old = counted.nodes.get(number, Traffic())
                new = replace(old, in_packets=old.in_packets + syns + later, flows=old.flows + syns)
                rig.dataplane.counted = replace(counted, nodes={number: new})
                members = {("web", "TCP over IPv4"): {number: {"watched": syns, "repeated": repeated}}}
                rig.lb.health.blocked_paths.direct.note_syns(members)
            rig.wait(1)

    @property
    def named(self) -> str:
        return problems_by_code(self.rig.lb.conditions).get("ways to nodes", "").partition(" answers checks")[0]


@KINDS
def test_a_server_that_stops_answering_is_out_until_it_answers_again(rig: Rig, monkeypatch, kind: str) -> None:
    site = Site(rig, monkeypatch, kind)
    site.silent = {A}
    site.wait(4)
    assert (rig.serving(), site.named) == (ALL, "")
    site.wait(22, syns=2)
    assert (rig.serving(), site.named) == ({B, C}, f"node {A}")
    assert "192.0.2.1 port 80" in rig.lb.local_status().not_serving[A]
    entries = len(rig.consensus.log)
    for silent in ({A, B}, {A}) * 4:  # A lost probe of another server does not bring it back.
        site.silent = silent
        site.wait(1 if B in silent else 3)
    assert len(rig.consensus.log) == entries
    site.silent = set()
    site.wait(10)
    assert (rig.serving(), site.named, rig.lb.local_status().not_serving) == (ALL, "", {})


@pytest.mark.parametrize("silent", [{A, B}, ALL])
def test_most_servers_are_never_taken_out(rig: Rig, monkeypatch, silent: set[str]) -> None:
    site = Site(rig, monkeypatch, "agent")
    site.silent = silent
    site.wait(30, syns=2)
    assert (rig.failures(), rig.cut) == ([], False)
    assert A in site.named


def test_an_overloaded_server_keeps_its_connections(rig: Rig, monkeypatch) -> None:
    site = Site(rig, monkeypatch, "agent")
    site.silent, rig.answer = {A}, lambda address, _: SILENT if address == A else PASSING
    site.wait(30, syns=2)
    assert (rig.serving(), site.named) == (ALL, f"node {A}")


def test_a_server_stays_in_use_while_it_serves_another_service(rig: Rig, monkeypatch) -> None:
    site = Site(rig, monkeypatch, "agent", text=DIRECT.replace("}]", '}, { name = "mail", port = 25 }]'))
    site.silent = {A}
    site.wait(30, syns=2)
    assert (rig.serving("mail"), site.named) == (ALL, f"node {A}")


@KINDS
def test_clients_clear_a_server_whose_replies_never_come_back(rig: Rig, monkeypatch, kind: str) -> None:
    site = Site(rig, monkeypatch, kind, silent={A})
    site.wait(12, syns=2, later=8)
    assert (rig.serving(), site.named) == (ALL, "")
    site.wait(12, syns=9)  # These are forged.
    assert (rig.failures(), site.named) == ([], "")


@KINDS
def test_a_server_that_serves_its_clients_stays_when_a_firewall_begins_to_drop_the_probes(
    rig, monkeypatch, kind
) -> None:
    site = Site(rig, monkeypatch, kind)
    site.silent = {A}
    site.wait(30, syns=2, later=8)
    assert (rig.failures(), site.named) == ([], "")
    site.wait(15, syns=2, repeated=2)
    assert (rig.serving(), site.named) == ({B, C}, f"node {A}")


@KINDS
def test_a_load_balancer_without_clients_only_names_a_silent_server(rig: Rig, monkeypatch, kind: str) -> None:
    """Otherwise two standbys would outvote the holder, which sees that the server's clients are served."""
    site = Site(rig, monkeypatch, kind)
    site.silent = {A}
    site.wait(40)
    assert (rig.failures(), site.named) == ([], f"node {A}")


def test_a_server_whose_replies_never_come_back_returns_after_a_failure(rig: Rig, monkeypatch) -> None:
    site = Site(rig, monkeypatch, "listed", silent={A})
    rig.answer = lambda address, _: SILENT if address == A else PASSING
    site.wait(8)
    assert (rig.serving(), site.named) == ({B, C}, "")
    rig.answer = lambda *_: PASSING
    site.wait(8)
    assert rig.serving() == ALL


@pytest.mark.parametrize("clients", [{"syns": 2}, {"syns": 2, "repeated": 2, "later": 8}])
@pytest.mark.parametrize(("silent", "left"), [({A}, {B, C}), (ALL, ALL)])
def test_stuck_clients_convict_a_server_that_has_never_answered(rig: Rig, monkeypatch, clients, silent, left) -> None:
    site = Site(rig, monkeypatch, "agent", silent)
    site.wait(8)
    assert (rig.serving(), site.named) == (ALL, f"node {A}" if silent == {A} else "")
    site.wait(18, **clients)
    assert (rig.serving(), site.named) == (left, f"node {A}")


@pytest.fixture
def short_pauses(monkeypatch) -> None:
    monkeypatch.setattr("gale.core.health.checks.direct_paths.RETRY_MS", 30_000, raising=False)
    monkeypatch.setattr("gale.core.health.checks.direct_paths.RETRY_MAX_MS", 60_000, raising=False)


@LONG
@KINDS
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("has_answered", [False, True])
def test_a_server_whose_replies_do_not_come_back_returns_after_an_overload(rig, monkeypatch, kind, has_answered):
    site = Site(rig, monkeypatch, kind, silent=() if has_answered else {A})
    site.silent = {A}
    site.wait(20, syns=2, later=8)
    site.wait(18, syns=2, repeated=2)
    assert rig.serving() == {B, C}
    site.wait(50, syns=2, later=8)
    assert (rig.serving(), site.named) == (ALL, "")


@LONG
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize(("has_answered", "pauses_s"), [(False, [30, 60, 60]), (True, [])])
def test_a_broken_server_gets_rare_attempts_and_none_if_a_probe_would_show_its_repair(
    rig: Rig, monkeypatch, has_answered: bool, pauses_s: list[int]
) -> None:
    site = Site(rig, monkeypatch, "agent", silent=() if has_answered else {A})
    site.silent, is_out = {A}, []
    for _ in range(260):
        site.wait(1, syns=2, repeated=2)
        is_out.append(A not in rig.serving())
    *ended, _ = (len(list(seconds)) for out, seconds in groupby(is_out) if out)
    assert ended == pytest.approx(pauses_s, abs=5)


def test_the_clients_of_one_server_clear_all_if_none_answers(rig: Rig, monkeypatch) -> None:
    site = Site(rig, monkeypatch, "listed", silent=ALL)
    site.wait(14, syns=2, later=8)
    assert site.named == ""


def test_a_report_that_no_client_confirms_ends(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr("gale.core.health.checks.direct_paths.UNCONFIRMED_MS", 20_000)
    site = Site(rig, monkeypatch, "listed", silent=ALL)
    site.wait(5)
    assert A in site.named
    site.wait(15)
    assert (rig.failures(), site.named) == ([], "")


def test_an_agent_that_prepares_its_machine_is_not_named(rig: Rig, monkeypatch) -> None:
    site = Site(rig, monkeypatch, "agent")
    site.silent = site.unprepared = {A}
    site.wait(12)
    assert site.named == ""
