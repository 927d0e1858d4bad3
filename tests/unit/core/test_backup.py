"""Tests what a backup contains, which files are refused, and how a restore changes the state."""

import zlib
from dataclasses import fields, replace
from hashlib import sha256
from pathlib import Path

import pytest

import gale
from gale.codec.backup import pack_backup, unpack_backup
from gale.core.backup import LEFT_OUT, OBSERVED, Origin, differences, in_use, with_awaited_nodes
from gale.core.changes.owners import undo
from gale.core.config.config_change import FILE, change_of
from gale.core.health.checks.failed_members import AWAITED, Reasons
from gale.core.state import commands as c
from gale.core.state.cluster_state import ClusterState, Node, NodeInfo, Phase
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.status.services import ServiceRows
from gale.core.steps import at_once
from tests.unit.core.sample_clusters import (
    ADDRESSES,
    ANNA,
    KEYS,
    NOW_MS,
    after,
    announce,
    checking_in,
    installed,
    put,
    used,
)
from tests.unit.states import from_snapshot, rejection
from tests.unit.strategies import LOAD_BALANCERS

SAMPLE = Path(__file__).parents[1] / "samples/format-1.backup"


def packed(state: ClusterState, version: str = gale.__version__) -> bytes:
    return at_once(pack_backup(state, Origin(NOW_MS, LOAD_BALANCERS[0], version)))


def pieces(content: bytes, force: bool = False) -> list[c.Restore]:
    starts = range(0, len(content), 300)
    return [
        c.Restore(NOW_MS, content[at : at + 300], part, at != starts[-1], gale.__version__, force, ANNA)
        for part, at in enumerate(starts)
    ]


def restored(state: ClusterState, content: bytes, force: bool = False) -> tuple[ClusterState, Outcome]:
    *first, last = pieces(content, force)
    return put(after(state, *first), last)


def unchanged(before: ClusterState, now: ClusterState) -> bool:
    return replace(now, proposers=before.proposers) == before


def test_every_field_of_the_state_is_restored_or_deliberately_left_out() -> None:
    """If this fails for a new field, give it a value in `used`. If a restore must not set it, add it to LEFT_OUT or
    OBSERVED in gale/core/backup.py instead."""
    before, new = used(), installed()
    state, _ = restored(new, packed(before))
    assert {field.name for field in fields(ClusterState)} >= LEFT_OUT
    for name in {field.name for field in fields(ClusterState)} - LEFT_OUT - {"nodes"}:
        assert getattr(state, name) == getattr(before, name) != getattr(new, name), name
    assert {field.name for field in fields(Node)} >= OBSERVED
    for name in {field.name for field in fields(Node)} - OBSERVED:
        values = {node: getattr(before.nodes[node], name) for node in ADDRESSES}
        assert any(value != getattr(Node(NodeInfo("", ""), 0), name) for value in values.values()), name
        assert {node: getattr(state.nodes[node], name) for node in ADDRESSES} == values, name
    assert state.shared == before.shared
    assert (state.files, state.secret, state.birth) == (new.files, new.secret, new.birth)
    assert state.generation > new.generation


@pytest.mark.parametrize("early", [(), ("plain", "heavy", "banned", "drained")])
def test_nodes_get_their_settings_whether_they_check_in_before_or_after_the_restore(early: tuple[str, ...]) -> None:
    new = after(installed(), *checking_in(*early))
    assert not in_use(new)
    state = after(restored(new, packed(used()))[0], *checking_in(*ADDRESSES))
    phases = {name: node.phase for name, node in state.nodes.items()}
    assert phases == {"drained": "draining", "banned": "banned", "heavy": "routing", "plain": "routing"}
    assert state.weights("web") == {state.nodes["heavy"].number: 7, state.nodes["plain"].number: 1}
    assert state.slot_owners("web") == state.weights("web").keys()
    assert all(state.nodes[name].number == new.nodes[name].number for name in early)
    assert after(state, c.LiftBans(NOW_MS + 60_000)).nodes["banned"].phase is Phase.JOINING


@pytest.mark.parametrize(
    "command",
    [
        c.Configure(NOW_MS, change_of({"service": [{"name": "mail", "port": 25}]}, "operator", False)),
        c.BanClients(NOW_MS, ("192.0.2.9",), True),
        c.Drain(NOW_MS, "plain", True),
        c.Ban(NOW_MS, "plain"),
        c.SetWeight(NOW_MS, "plain", 3),
        c.DrainLoadBalancer(NOW_MS, LOAD_BALANCERS[1], True),
        c.Admit(NOW_MS, "plain", KEYS[0], ADDRESSES["plain"]),
    ],
    ids=lambda command: type(command).__name__,
)
def test_a_cluster_in_use_needs_force_which_takes_later_changes_back(command: c.Command) -> None:
    before = after(installed(), *checking_in("plain"))
    state = after(before, command)
    refused, outcome = restored(state, packed(before))
    assert "--force" in rejection(outcome)
    assert unchanged(state, refused)
    forced = after(restored(state, packed(before), force=True)[0], *checking_in("plain"))
    assert (forced.owners, forced.nodes, forced.tables.keys()) == (before.owners, before.nodes, {"web"})
    assert not any((forced.bans, forced.drained, forced.mesh))
    assert forced.revision == state.revision + 1
    with pytest.raises(ValueError, match="is a restore"):
        undo(forced)


def failures(state: ClusterState) -> dict[str, str]:
    """Return the members of the service "web" that the status lists as problems, with the reasons."""
    rows = ServiceRows(state, Reasons({}, {}))
    at_once(rows.find_failures())
    return dict(rows.summary(next(service for service in state.shared.services if service.name == "web"))[0].failures)


def reported(observation: c.Observation) -> c.Report:
    return c.Report(NOW_MS, LOAD_BALANCERS[0], (observation,))


def test_a_restored_node_is_a_problem_until_it_reports_unless_it_was_stopped_on_purpose() -> None:
    before = after(installed(), *checking_in("plain", "heavy"), reported(c.Goodbye("heavy")))
    state, _ = restored(installed(), packed(before))
    assert failures(state) == failures(restored(installed(), packed(state))[0]) == {"plain": AWAITED}
    assert not failures(restored(before, packed(before))[0])
    assert not failures(after(state, *checking_in("plain")))
    assert not failures(after(state, *checking_in("plain"), reported(c.Goodbye("plain"))))
    assert not failures(after(state, reported(c.Passed(NodeInfo("renamed", ADDRESSES["plain"]), 1))))
    assert not failures(after(state, c.RemoveNode(NOW_MS, "plain")))


def test_the_nodes_of_an_older_backup_are_awaited_too_unless_they_are_banned_or_expelled() -> None:
    state, _ = restored(installed(), packed(with_awaited_nodes(at_once(unpack_backup(SAMPLE.read_bytes())))))
    assert failures(state).keys() == {"plain", "heavy", "drained"}
    assert "plain" not in failures(after(state, c.Expel(NOW_MS, "plain")))
    assert not failures(restored(installed(), SAMPLE.read_bytes())[0]), "a restore in an older log replays as it did"


def test_a_node_keeps_the_key_that_it_has_changed_to_since_the_backup() -> None:
    state = after(used(), c.Rekey(NOW_MS, "plain", KEYS[1]), c.Rekey(NOW_MS, "plain", KEYS[1], done=True))
    assert restored(state, packed(used()), force=True)[0].mesh["plain"].key == KEYS[1]


def test_nothing_changes_before_the_last_piece_and_the_pieces_survive_a_snapshot() -> None:
    *first, last = pieces(packed(used()))
    state = after(installed(), *first)
    assert unchanged(installed(), replace(state, restoring=()))
    assert after(from_snapshot(state), last) == after(state, last)
    assert not after(state, last).restoring
    assert not after(state, c.Restore(NOW_MS, more=True)).restoring
    assert isinstance(put(after(state, first[0]), last)[1], Rejected), "another restore has begun"


def test_a_restore_waits_until_every_load_balancer_knows_it() -> None:
    _, outcome = restored(after(installed(), announce(LOAD_BALANCERS[1], "0.4.0")), packed(used()))
    assert "upgrade it first" in rejection(outcome)


def test_a_file_that_is_changed_or_cut_anywhere_is_refused() -> None:
    content = packed(used())
    for at in range(len(content)):
        for damaged in (content[:at], content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :], content + b"\n"):
            with pytest.raises(ValueError, match=r"checksum|not a backup|empty|it has format"):
                at_once(unpack_backup(damaged))


def sealed(content: bytes) -> bytes:
    return content + sha256(content).digest()


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda content: content[:-1], "damaged or incomplete"),
        (lambda _: b'[[service]]\nname = "web"\n', "not a backup of gale"),
        (lambda content: sealed(b"galebak\2" + content[8:-32]), "it has format 2"),
        (lambda _: packed(used(), "9.1.0"), "gale 9.1.0 made it"),
        (lambda _: sealed(b"galebak\1[]\n"), "where and when it was made"),
        (lambda content: sealed(content[:-99]), "cut off"),
        (lambda content: sealed(content[: content.index(b"\n") + 1] + zlib.compress(bytes(1 << 20))), "not a snapshot"),
    ],
)
def test_a_refused_file_changes_nothing(damage, reason: str) -> None:
    state, outcome = restored(installed(), damage(packed(used())))
    assert reason in rejection(outcome)
    assert unchanged(installed(), state)


def test_the_sample_of_format_1_is_restored() -> None:
    state, outcome = restored(installed(), SAMPLE.read_bytes())
    assert isinstance(outcome, Applied)
    assert {owner: list(shared.entries) for owner, shared in state.owners.items()} == {
        FILE: ["service web"],
        "operator": ["service mail"],
        "team": ["service shop", "floating_address 203.0.113.10"],
    }
    assert state.shared.by_name["shop"].drained_nodes == ("plain",)
    revisions = [(revision.number, revision.owner) for revision in state.history]
    assert revisions == [(1, FILE), (2, "team"), (3, "operator")]
    assert undo(state).remove == ("service mail",)
    assert [ban.owner for ban in state.bans.get("192.0.2.7")] == ["", "sshd"]
    nodes = state.nodes
    assert (nodes["drained"].drained, nodes["banned"].phase, nodes["heavy"].weight) == (True, Phase.BANNED, 7)
    assert (state.mesh["plain"].key, state.drained) == (KEYS[0], {LOAD_BALANCERS[2]})


def test_the_differences_include_what_operators_have_set_for_nodes_and_clients() -> None:
    before = installed()
    node = Node(NodeInfo("db", "10.0.0.9"), 1, Phase.BANNED, drained=True, ordered_weight=3)
    saved = replace(after(before, c.BanClients(NOW_MS, ("192.0.2.7",), on=True)), nodes={"db": node})
    lines = ("node db: drained", "node db: banned", "node db: weight 3", "clients 192.0.2.7: banned")
    assert differences(before, saved) == lines
    assert differences(saved, before) == tuple(line.replace(": ", ": no longer ") for line in lines)
    assert not differences(saved, saved)
