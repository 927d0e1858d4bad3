"""Tests that the list of load balancers changes by one member at a time, and never allows two majorities."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

import gale
from gale.core.cluster.membership import agreed, check_members, check_start, decides, majority_index, next_list
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, NodeInfo, Phase
from gale.core.state.commands import Announce, Missed, Passed, Report
from tests.unit.strategies import put

NAMES = "abcdefgh"
lists = st.sets(st.sampled_from(NAMES), min_size=1, max_size=7).map(lambda some: tuple(sorted(some)))
SHARED = SharedConfig(HealthPolicy(1), (Service("default", 8080, 80),))


def announced(state: ClusterState, members: str, *announcers: str) -> ClusterState:
    for name in announcers or members:
        state, _ = put(
            state, Announce(0, name, f"{name}:5555", gale.__version__, SHARED, False, name == "a", tuple(members))
        )
    return state


def neighbours(members: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return every list that may be used while this one is in force."""
    changed = [tuple(sorted(set(members) ^ {name})) for name in NAMES]
    return [members, *(other for other in changed if other)]


def meet(one: tuple[str, ...], other: tuple[str, ...], in_force: tuple[str, ...] = ()) -> bool:
    """Return whether no set of load balancers can decide with one list while the rest decide with the other."""
    everybody = set(one) | set(other) | set(in_force)
    return not any(
        agreed(set(yes), in_force, one) and agreed(everybody - set(yes), in_force, other)
        for size in range(len(everybody) + 1)
        for yes in combinations(sorted(everybody), size)
    )


@given(lists)
def test_one_change_is_allowed_and_two_are_not(members: tuple[str, ...]) -> None:
    assert all(not check_members(members, other) for other in neighbours(members))
    for one, other in combinations(NAMES, 2):
        assert check_members(members, tuple(sorted(set(members) ^ {one, other})))


@given(lists, st.data())
def test_any_two_lists_in_use_at_the_same_time_have_one_majority(members: tuple[str, ...], data: st.DataObject) -> None:
    one, other = (data.draw(st.sampled_from(neighbours(members))) for _ in range(2))
    assert meet(members, one)  # The old list and the new one overlap, even if each side counts only its own.
    assert meet(one, other, in_force=members)  # Two changes were started at once.


def test_from_an_even_list_two_changes_at_once_need_the_majority_of_the_list_in_force() -> None:
    one, other = ("b", "c", "d"), ("a", "c", "d")
    assert not meet(one, other)
    assert meet(one, other, in_force=("a", "b", "c", "d"))


@given(lists, st.dictionaries(st.sampled_from(NAMES), st.integers(0, 9)), st.integers(1, 9))
def test_the_majority_index_is_the_last_entry_that_a_majority_holds(
    members: tuple[str, ...], held: dict[str, int], index: int
) -> None:
    holders = {name for name, last in held.items() if last >= index}
    assert (index <= majority_index(held, members)) == agreed(holders, (), members)


def test_a_load_balancer_alone_on_its_list_decides_alone() -> None:
    assert decides({"a"}, ("a", "b"), ("a",))
    assert not decides({"a", "c"}, ("a", "b", "c", "d"), ("a", "c", "d"))
    assert decides({"a", "c", "d"}, ("a", "b", "c", "d"), ("a", "c", "d"))


@pytest.mark.parametrize("configured", ["ab", "abc", "bcd"])
def test_from_one_to_several_the_lists_in_force_follow_each_other_by_one(configured: str) -> None:
    """Each load balancer announces its next list, in any order, until no announcement is left."""
    first, goal = configured[1], tuple(configured)
    state, seen = announced(ClusterState(), first), [(first,)]
    assert not check_start(state.members, goal)
    for name in list(reversed(configured)) * 6:
        members = next_list(state.members, goal, state.load_balancers)
        state = announced(state, "".join(members), name)
        if state.members != seen[-1]:
            seen.append(state.members)
            assert not check_start(state.members, goal)
    assert seen[-1] == goal
    assert [len(members) for members in seen] == list(range(1, len(goal) + 1))


def test_only_a_list_of_one_may_grow_by_more_than_one() -> None:
    assert not check_start("a", "abc")
    assert check_start("a", "abcd")
    assert check_start("a", "bcd")
    assert check_start("ab", "abcd")
    assert next_list("ab", tuple("abcd"), ()) == tuple("abcd")


@given(st.lists(lists, max_size=4))
def test_over_any_sequence_of_changes_lists_in_force_follow_each_other_by_one(changes: list[tuple[str, ...]]) -> None:
    state = announced(ClusterState(), "abc")
    for members in changes:
        before = state.members
        state = announced(state, "".join(members))
        assert len(set(before) ^ set(state.members)) <= 1
        assert meet(before, state.members)
        assert (state.members == members) == (not check_members(before, members))
        assert set(state.proposers) <= {*state.members, "10.0.0.2:9090"}


def test_a_list_is_in_force_once_all_on_it_have_announced_it() -> None:
    state = announced(ClusterState(), "abc", "a", "b")
    assert state.members == ()
    state = announced(state, "abc", "c")
    assert state.members == ("a", "b", "c")
    grown = announced(state, "abcd", "d", "a", "b")
    assert grown.members == ("a", "b", "c")
    assert announced(grown, "abcd", "c").members == ("a", "b", "c", "d")
    assert announced(grown, "abc", "a", "b").members == ("a", "b", "c")  # The change is cancelled.


def test_a_removed_load_balancer_is_forgotten_with_its_votes() -> None:
    state = announced(ClusterState(), "abc")
    seen = tuple(
        Passed(NodeInfo(name, f"10.1.0.{number}", 1, (), reports), 1)
        for name, number, reports in (("web", 1, 3), ("alone", 2, 1))
    )
    state, _ = put(state, Report(0, "c", seen))
    for reporter in "ab":
        state, _ = put(state, Report(0, reporter, seen[:1]))
    state = announced(state, "ab")
    assert set(state.load_balancers) == {"a", "b"}
    assert state.nodes["web"].checks == {"a": 1, "b": 1}
    assert state.nodes["web"].phase is Phase.ROUTING
    # No remaining load balancer gets its heartbeats.
    assert (state.nodes["alone"].phase, state.nodes["alone"].fails) == (Phase.FAILED, 0)
    for reporter in "ab":
        state, _ = put(state, Report(0, reporter, (Missed("web"),)))
    assert state.nodes["web"].phase is Phase.FAILED


@pytest.mark.parametrize(
    ("in_force", "configured", "words"),
    [
        ("abc", "abx", "it adds x and omits c; change one at a time, on every load balancer"),
        ("abc", "abcde", "it adds d, e; change"),
        ("abc", "a", "it lists a, but the list in force is a, b, c: it omits b, c; change"),
    ],
)
def test_a_list_that_may_not_be_used_is_explained(in_force: str, configured: str, words: str) -> None:
    assert words in check_members(in_force, configured)
