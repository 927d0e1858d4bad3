"""Tests when a load balancer may continue alone, and which hellos prove that a log is obsolete."""

from dataclasses import replace
from itertools import combinations

import pytest

from gale.core.cluster.handshake import Hello, compare_hellos, why_obsolete
from gale.core.cluster.lost_majority import LogStatus, has_all_of, recovered_name, replaces, why_not_recoverable
from gale.core.cluster.membership import check_start, next_list

OLD = "1000 a:1"
NEW = recovered_name(OLD, 2000, "b:1")
MINE = LogStatus(OLD, last_term=3, last_index=10, quorum=False, learner=False)


@pytest.mark.parametrize(
    ("other", "refusal"),
    [
        (MINE, ""),
        (replace(MINE, last_term=2, last_index=99), ""),
        (LogStatus("", 0, 1, quorum=False, learner=True), ""),
        (replace(MINE, last_index=11), "b has a newer log"),
        (replace(MINE, last_term=4, last_index=9), "b has a newer log"),
        (replace(MINE, birth=NEW, last_index=1), "b has a newer log"),
        (replace(MINE, quorum=True), "b has a quorum"),
    ],
)
def test_only_the_newest_log_without_a_quorum_is_recovered(other: LogStatus, refusal: str) -> None:
    assert why_not_recoverable(MINE, {"b": other}, lambda peers: False).partition(":")[0] == refusal


def test_an_election_is_no_reason_to_recover() -> None:
    assert "are a majority" in why_not_recoverable(MINE, {"b": MINE}, bool)
    assert not why_not_recoverable(MINE, {"b": replace(MINE, learner=True)}, bool)


@pytest.mark.parametrize(
    ("mine", "theirs", "obsolete"),
    [
        (OLD, NEW, True),
        (OLD, recovered_name(NEW, 3000, "c:1"), True),
        ("", recovered_name("", 2000, "b:1"), True),  # The log was started by a version that gave it no name.
        (NEW, OLD, False),
        (NEW, recovered_name(OLD, 2500, "a:1"), False),
        (OLD, OLD + "0", False),
    ],
)
def test_only_a_recovery_of_the_same_log_makes_it_obsolete(mine: str, theirs: str, obsolete: bool) -> None:
    one, other = Hello("a:1", birth=mine, applied=5), Hello("b:1", birth=theirs, applied=5)
    assert bool(why_obsolete(one, other, None)) == obsolete
    assert compare_hellos(one, other).ignored
    assert compare_hellos(other, one).ignored


def test_a_peer_that_is_ahead_proves_an_old_disk_only_to_one_that_decides_alone() -> None:
    mine = Hello("a:1", birth=OLD, managed=True)
    assert why_obsolete(mine, replace(mine, applied=11), (10, 1))
    assert why_obsolete(mine, replace(mine, roster_version=2), (10, 1))
    assert not why_obsolete(mine, replace(mine, applied=10, roster_version=1), (10, 1))
    assert not why_obsolete(mine, replace(mine, applied=11, roster_version=2), None)
    assert not why_obsolete(mine, replace(mine, applied=11, birth="another"), (10, 1))


def test_a_long_list_grows_again_once_most_of_it_is_back() -> None:
    five = tuple("abcde")
    assert check_start("a", five)
    assert not check_start("a", five, recovered=True)
    assert next_list("a", five, "ad", recovered=True) == five
    assert next_list("a", five, "ade", recovered=True) == ("a", "d")
    assert next_list("ad", five, "ade", recovered=True) == ("a", "d", "e")


def test_of_two_logs_with_temporary_recoveries_exactly_one_is_obsolete() -> None:
    early = recovered_name(OLD, 3000, "b:1", (3, 10))
    later = [recovered_name(OLD, 10_000, survivor, (3, 10)) for survivor in ("a:1", "b:1")]
    for loser, winner in combinations([OLD, early, recovered_name(early, 500, "a:1", (1_004, 20)), *later, NEW], 2):
        assert replaces(winner, loser)
        assert not replaces(loser, winner)
    assert not replaces(NEW, recovered_name(early, 4000, "b:1"))
    assert not replaces(recovered_name("1001 c:1", 9000, "c:1"), early)


def test_a_state_goes_unsaved_only_if_a_temporary_recovery_has_all_of_it() -> None:
    weekend = "1000 a:1;3000 b:1 temporary 3 10"
    assert recovered_name(OLD, 3000, "b:1", (3, 10)) == weekend
    for birth in (weekend, recovered_name(weekend, 4000, "b:1", (1_004, 20))):
        assert [has_all_of(birth, OLD, end) for end in ((2, 11), (3, 10), (3, 11), (4, 9))] == [
            True,
            True,
            False,
            False,
        ]
    assert not has_all_of(NEW, OLD, (1, 1))
    assert not has_all_of(weekend, recovered_name(OLD, 2000, "a:1", (1, 1)), (1, 2))
