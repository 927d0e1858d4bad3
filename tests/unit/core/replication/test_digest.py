"""Tests that digests are equal exactly when states are, and that only a united majority outvotes a replica."""

from dataclasses import fields, replace
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest

from gale.core.replication import divergence
from gale.core.replication.divergence import (
    NOT_COMPARED,
    Digester,
    StateDigest,
    StateReport,
    contradicting_majority,
    difference,
    last_event,
)
from gale.core.state import commands as c
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import at_once
from tests.unit.core.sample_clusters import NOW_MS, after, used
from tests.unit.replay import replayed
from tests.unit.states import from_snapshot


def digest_of(state: ClusterState) -> dict[str, bytes]:
    return at_once(Digester().digest_in_steps(state))


@pytest.mark.thorough("it replays long logs")
def test_a_state_from_a_snapshot_has_the_digest_of_the_state_from_the_log(tmp_path: Path) -> None:
    running = Digester()
    for state in islice(replayed(Path(__file__).parents[2] / "samples/log-3a514f4.tar.xz", tmp_path), 0, 300, 30):
        assert digest_of(from_snapshot(state)) == at_once(running.digest_in_steps(state))


def test_a_difference_changes_the_hash_of_its_field() -> None:
    state = used()
    whole = digest_of(state)
    for field in fields(state):
        other = replace(state, **{field.name: getattr(ClusterState(), field.name)})
        differing = {name for name, value in digest_of(other).items() if value != whole[name]}
        assert differing == ({field.name} - NOT_COMPARED if other != state else set())
    for command, name in ((c.SetWeight(NOW_MS, "heavy", 8), "nodes"), (c.BanClients(NOW_MS, ("::1",), True), "bans")):
        assert digest_of(after(state, command))[name] != whole[name]


def test_sentences_that_versions_word_differently_are_not_compared() -> None:
    state = used()
    history = tuple(replace(revision, summary="other words") for revision in state.history)
    assert digest_of(replace(state, history=history, transitions=(), birth="")) == digest_of(state)


def test_only_the_changed_parts_are_read_again() -> None:
    state, digester = used(), Digester()
    at_once(digester.digest_in_steps(state))
    changed = replace(state, nodes={**state.nodes, "plain": replace(state.nodes["plain"], fails=1)})
    with mock.patch.object(divergence, "_canonical", side_effect=repr) as read:
        at_once(digester.digest_in_steps(changed))
    assert read.call_args_list == [mock.call(changed.nodes["plain"])]


def test_a_peer_that_is_only_behind_does_not_differ() -> None:
    earlier = used()
    index = earlier.transitions[-1].index
    later = after(earlier, c.Drain(NOW_MS + 1, "plain", True))
    mine, theirs = (
        StateReport(index + 1, index + 1),
        StateReport(index, index, False, False, *last_event(earlier, index)),
    )
    assert not difference(later, mine, theirs, other_leader=False)
    assert not difference(later, mine, replace(theirs, leads=True), other_leader=True), "a former leader"
    assert "log ends" in difference(later, mine, replace(theirs, leads=True), other_leader=False)
    assert "different events" in difference(later, mine, replace(theirs, applied=index + 1), other_leader=False)


AGREED = StateReport(9, 9, digests=(StateDigest(9, {"nodes": b"a"}),))


@pytest.mark.parametrize(
    ("second", "outvoted"),
    [
        (AGREED, True),
        (replace(AGREED, learner=True), False),
        (replace(AGREED, digests=(StateDigest(9, {"nodes": b"b"}),)), False),
        (replace(AGREED, digests=(StateDigest(8, {"nodes": b"a"}),)), False),
        (replace(AGREED, differs={"first": "later"}), False),
    ],
)
def test_only_voters_with_equal_states_outvote_a_replica(second: StateReport, outvoted: bool) -> None:
    assert bool(contradicting_majority({"first": AGREED, "second": second}, lambda peers: len(peers) >= 2)) == outvoted
