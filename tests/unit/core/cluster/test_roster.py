"""Tests how rosters enter the state, and what snapshots, backups and nodes keep of them."""

import shutil
from pathlib import Path

import pytest

from gale.codec.state import StateAssembler, encode_head
from gale.core.apply import apply
from gale.core.backup import select_for_backup
from gale.core.cluster.roster import LEAVING, VOTER, Roster, RosterEntry, successive
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Proposal, ProposalId, SetRoster
from gale.core.state.outcome import Rejected
from gale.core.steps import at_once
from gale.node.load_balancers import FILE, LoadBalancerList
from gale.rpc.v1 import state_pb2 as pb

A, B = "10.0.0.1:9090", "10.0.0.2:9090"
ONE = Roster().with_entry(RosterEntry(A, "a", VOTER))
JOINED = ONE.with_entry(RosterEntry(B, "b"))
TWO = JOINED.with_role(B, VOTER)
LEFT = TWO.with_role(A, LEAVING)
HISTORY = (ONE, JOINED, TWO, LEFT, LEFT.without(A))


def after(*rosters: Roster) -> ClusterState:
    """Apply these rosters. All have the same proposal number, so every one but the first looks like a duplicate."""
    state = ClusterState()
    for roster in rosters:
        state, _ = apply(state, Proposal(ProposalId(A, 1, 1), SetRoster(0, roster)))
    return state


def test_replicas_predict_from_their_logs_which_rosters_take_effect() -> None:
    log = (ONE, TWO, JOINED, ONE.with_entry(RosterEntry(B, "other")), JOINED.without(A), TWO, JOINED)
    assert successive(Roster(), log) == [Roster(), ONE, JOINED, TWO]
    assert after(*log).roster == TWO


def test_a_roster_that_was_made_from_an_older_one_is_rejected() -> None:
    state, outcome = apply(
        after(ONE, JOINED), Proposal(ProposalId(A, 1, 2), SetRoster(0, ONE.with_entry(RosterEntry(B, "c"))))
    )
    assert isinstance(outcome, Rejected)
    assert state.roster == JOINED


def test_snapshots_keep_the_roster_and_backups_only_the_revoked_keys() -> None:
    state = after(*HISTORY)
    assert (state.members, state.revoked) == ((B,), {"a"})
    assembler = StateAssembler()
    assembler.take(pb.SnapshotRecord(head=encode_head(state, (b"\1", 1, 0), (b"\1", 2, 1))))
    loaded, saved = assembler.whole()[0], at_once(select_for_backup(state))
    assert (loaded.roster, loaded.revoked) == (HISTORY[-1], {"a"})
    assert (saved.roster, saved.revoked) == (Roster(), {"a"})


def test_a_node_takes_only_newer_lists_and_forgets_them_when_its_file_changes(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).parents[2] / "samples" / FILE, tmp_path)
    known = LoadBalancerList(("10.0.0.1:7070",), tmp_path)
    known.learn("10.0.0.2:7070", "1800000000000 10.0.0.1:9090", 6, ["10.0.0.1"])
    known.learn("10.0.0.2:7070", "", 0, [])
    assert known.addresses == ("10.0.0.2:7070", "10.0.0.3:7070")
    known.learn("10.0.0.2:7070", "a new cluster", 1, ["10.0.0.2"])
    assert LoadBalancerList(("10.0.0.1:7070",), tmp_path).addresses == ("10.0.0.2:7070",)
    assert LoadBalancerList(("10.0.0.9:7070",), tmp_path).addresses == ("10.0.0.9:7070",)


@pytest.mark.parametrize(
    ("cluster", "version", "is_taken"),
    [
        pytest.param("100 a;200 b", 4, False, id="removed, with an old list"),
        pytest.param("100 a;200 b", 6, True, id="joined again"),
        pytest.param("100 a", 9, False, id="given up"),
        pytest.param("50 a", 9, False, id="an earlier cluster"),
        pytest.param("100 a;300 a", 1, True, id="recovered later"),
        pytest.param("100 a;200 b;7 a", 1, True, id="recovered again, with a wrong clock"),
        pytest.param("300 a", 1, True, id="rebuilt"),
    ],
)
def test_a_fallback_can_only_bring_a_newer_list(tmp_path: Path, cluster: str, version: int, is_taken: bool) -> None:
    configured, learnt = "10.0.0.1:7070", "10.0.0.2:7070"
    LoadBalancerList((configured,), tmp_path).learn(configured, "100 a;200 b", 5, ["10.0.0.2"])
    known = LoadBalancerList((configured,), tmp_path)
    known.fall_back(True)
    known.learn(configured, cluster, version, ["10.0.0.1"])
    assert known.addresses == ((configured,) if is_taken else (learnt, configured))
    known.fall_back(False)
    assert known.addresses == (configured if is_taken else learnt,)
