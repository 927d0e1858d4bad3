"""Tests what a backup contains, which files are refused, and how a restore changes the state."""

import zlib
from dataclasses import fields, replace
from hashlib import sha256
from pathlib import Path

import pytest

import gale
from gale.codec.backup import pack_backup, unpack_backup
from gale.codec.commands import decode, encode
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core import commands as c
from gale.core.apply import apply
from gale.core.backup import LEFT_OUT, OBSERVED, Origin, in_use
from gale.core.changes.owners import undo
from gale.core.config_change import FILE, Change, change_of
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.state import Answer, ClusterState, Node, NodeInfo, Phase
from gale.core.steps import at_once
from tests.unit.strategies import LOAD_BALANCERS, proposed

SAMPLE = Path(__file__).parents[1] / "samples/format-1.backup"
NOW_MS = 1_700_000_000_000
KEYS = ["A" * 43 + "=", "B" * 42 + "A="]
ANNA = c.AuditInfo("anna", "maintenance")
LB_TOML = change_of({"service": [{"name": "web", "port": 80}], "node_health": {"checks_before_routing": 1}}, FILE, True)
ADDRESSES = {name: f"10.1.0.{number}" for number, name in enumerate(("drained", "banned", "heavy", "plain"), 1)}


def put(state: ClusterState, command: c.Command) -> tuple[ClusterState, Outcome]:
    _, sequence = state.proposers.get(LOAD_BALANCERS[0], (1, 0))
    return apply(state, decode(encode(proposed(command, sequence + 1))), sequence + 2, 1, unpack_backup)


def after(state: ClusterState, *commands: c.Command) -> ClusterState:
    for command in commands:
        state, outcome = put(state, command)
        assert isinstance(outcome, Applied), outcome
    return state


def checking_in(*names: str) -> list[c.Command]:
    passed = tuple(c.Passed(NodeInfo(name, ADDRESSES[name], reports_to=3), 1) for name in names)
    return [c.Report(NOW_MS, address, passed) for address in LOAD_BALANCERS]


def announce(address: str, version: str = gale.__version__) -> c.Announce:
    return c.Announce(NOW_MS, address, "", version, LB_TOML.shared, False, address == LOAD_BALANCERS[0], LOAD_BALANCERS)


def installed() -> ClusterState:
    """Return a new cluster that has only loaded its lb.toml."""
    return after(ClusterState(), *map(announce, LOAD_BALANCERS), c.Configure(NOW_MS, LB_TOML, file="new file"))


def used() -> ClusterState:
    """Return a cluster with something in every field that a backup contains."""
    shop = {
        "service": [{"name": "shop", "port": 81, "check": {"http": "/up"}, "drained_nodes": ["plain"]}],
        "node": [{"hostname": "shop.example.com"}],
        "floating_address": [{"public": ["203.0.113.10"], "source": ["10.0.0.110"]}],
    }
    return after(
        replace(installed(), revoked=frozenset({"the key of a removed load balancer"})),
        *checking_in(*ADDRESSES),
        c.Configure(NOW_MS, change_of(shop, "team", True), audit=ANNA),
        c.Configure(NOW_MS, change_of({"service": [{"name": "mail", "port": 25}]}, "operator", False), audit=ANNA),
        c.Configure(NOW_MS, Change(FILE), file="old file"),
        c.Resolve(NOW_MS, {"shop.example.com": Answer(("10.9.0.1", "fd00::9"), rotates=True)}),
        c.ShareSecret(NOW_MS, b"the secret of the flow tables..."),
        c.Drain(NOW_MS, "drained", True),
        c.Ban(NOW_MS, "banned", 60_000),
        c.SetWeight(NOW_MS, "heavy", 7),
        c.BanClients(NOW_MS, ("192.0.2.7", "2001:db8::/32"), True, 60_000, ANNA, owner="sshd"),
        c.BanClients(NOW_MS, ("192.0.2.7",), True),
        c.DrainLoadBalancer(NOW_MS, LOAD_BALANCERS[2], True),
        c.Admit(NOW_MS, "plain", KEYS[0], ADDRESSES["plain"]),
    )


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
    assert isinstance(outcome, Rejected)
    assert "--force" in outcome.reason
    assert unchanged(state, refused)
    forced = after(restored(state, packed(before), force=True)[0], *checking_in("plain"))
    assert (forced.owners, forced.nodes, forced.tables.keys()) == (before.owners, before.nodes, {"web"})
    assert not any((forced.bans, forced.drained, forced.mesh))
    assert forced.revision == state.revision + 1
    with pytest.raises(ValueError, match="is a restore"):
        undo(forced)


def test_a_node_keeps_the_key_that_it_has_changed_to_since_the_backup() -> None:
    state = after(used(), c.Rekey(NOW_MS, "plain", KEYS[1]), c.Rekey(NOW_MS, "plain", KEYS[1], done=True))
    assert restored(state, packed(used()), force=True)[0].mesh["plain"].key == KEYS[1]


def test_nothing_changes_before_the_last_piece_and_the_pieces_survive_a_snapshot() -> None:
    *first, last = pieces(packed(used()))
    state = after(installed(), *first)
    assert unchanged(installed(), replace(state, restoring=()))
    reader = SnapshotReader()
    reader.feed(b"".join(encode_snapshot(state, (b"", 1, 1), (b"", 2, 1))))
    assert after(reader.finish()[0], last) == after(state, last)
    assert not after(state, last).restoring
    assert not after(state, c.Restore(NOW_MS, more=True)).restoring
    assert isinstance(put(after(state, first[0]), last)[1], Rejected), "another restore has begun"


def test_a_restore_waits_until_every_load_balancer_knows_it() -> None:
    _, outcome = restored(after(installed(), announce(LOAD_BALANCERS[1], "0.4.0")), packed(used()))
    assert isinstance(outcome, Rejected)
    assert "upgrade it first" in outcome.reason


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
    assert isinstance(outcome, Rejected)
    assert reason in outcome.reason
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
    assert [(revision.number, revision.owner) for revision in state.history] == [
        (1, FILE),
        (2, "team"),
        (3, "operator"),
    ]
    assert undo(state).remove == ("service mail",)
    assert [ban.owner for ban in state.bans.get("192.0.2.7")] == ["", "sshd"]
    nodes = state.nodes
    assert (nodes["drained"].drained, nodes["banned"].phase, nodes["heavy"].weight) == (True, Phase.BANNED, 7)
    assert (state.mesh["plain"].key, state.drained) == (KEYS[0], {LOAD_BALANCERS[2]})
