"""Runs the simulation with the same seeds every time, and in `scripts/test all` also with new ones.

A seed that violates an invariant is printed with the command that repeats it.
"""

import random
from collections.abc import Sequence

import pytest

from tests.sim.run import Result, command, run_many
from tests.support.sampling import first_seeds

RUNS = 25
FIXED, FRESH = 12, 4
"""These are the numbers of batches of RUNS seeds. Each batch is a test with one process, so others run beside it."""
LISTS_RUNS = 3
REGRESSION_SEEDS = (7, 25, 2287, 3104, 3108, 10010, 10356, 200979933, 334714023)
"""Each of these seeds has found a defect in gale. Among them were a half-received snapshot, one sync for each message,
a reused epoch, a late reply, a leader of a term that its full disk had not stored, and a stream that stalled in one
direction.
"""
NEW_SEEDS = pytest.param("fresh", marks=pytest.mark.fresh)


def batch(part: int | str, runs: int) -> range:
    """Return the seeds of a numbered batch of this size, or those from a random one on for a fresh batch."""
    first = random.SystemRandom().randrange(1_000_000, 1_000_000_000) if part == "fresh" else 1 + runs * int(part)
    return range(first, first + runs)


def require_no_violation(seeds: Sequence[int], profile: str | None = None) -> list[Result]:
    results = list(run_many(seeds, profile, jobs=1))
    broken = [
        "\n    ".join([result.violation, command(result, profile), *(line[:200] for line in result.last[-25:])])
        for result in results
        if result.violation
    ]
    assert not broken, f"{len(broken)} of the seeds {seeds}:\n" + "\n".join(broken)
    assert len(results) == len(seeds)
    return results


def require_progress(seeds: range) -> None:
    acknowledged = sum(result.acknowledged for result in require_no_violation(seeds))
    assert acknowledged > 100 * len(seeds), "the clients got little done"


@pytest.mark.parametrize("seeds", [pytest.param(range(1, 2), id="one"), *first_seeds(range(2, 7), 2)])
def test_a_few_seeds_break_no_promise(seeds: range) -> None:
    require_progress(range(seeds.start + FIXED * RUNS, seeds.stop + FIXED * RUNS))


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(FIXED), *[NEW_SEEDS] * FRESH])
def test_no_promise_is_broken(part: int | str) -> None:
    require_progress(batch(part, RUNS))


@pytest.mark.thorough("many seeds")
def test_no_two_answer_for_a_floating_address() -> None:
    """The release check runs these seeds and the following ones in the next test."""
    require_no_violation((1, 2), "floating")


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(2), *[NEW_SEEDS] * 2])
def test_no_two_ever_answer_for_a_floating_address(part: int | str) -> None:
    require_no_violation(batch(part, RUNS), "floating")


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(2), *[NEW_SEEDS] * 2])
def test_no_promise_is_broken_while_lists_change(part: int | str) -> None:
    require_no_violation(batch(part, LISTS_RUNS), "lists")


@pytest.mark.release
def test_one_load_balancer_becomes_two_or_three() -> None:
    """The machines start in any order and are killed in between. In the end, all are on the list in force."""
    require_no_violation(range(1, 6), "growth")


@pytest.mark.parametrize("seeds", first_seeds(range(1, 16), 1))
def test_there_are_never_two_majorities_while_load_balancers_join_and_leave(seeds: range) -> None:
    require_no_violation(seeds, "rosters")


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(8), *[NEW_SEEDS] * 4])
def test_one_cluster_remains_after_lost_majorities_old_disks_and_wrong_clocks(part: int | str) -> None:
    require_no_violation(batch(part, 3), "disasters")


@pytest.mark.release
def test_a_seed_gives_the_same_run_twice() -> None:
    once, again = (list(run_many(range(10, 16), jobs=jobs)) for jobs in (1, 2))
    assert [result.hash for result in once] == [result.hash for result in again]
    assert len({result.hash for result in once}) == len(once)


@pytest.mark.release
def test_seeds_that_once_found_defects_pass() -> None:
    require_no_violation(REGRESSION_SEEDS)
    require_no_violation([76047741], "disasters")  # A stand-in contests the address while an operator moves it.


@pytest.mark.parametrize("seeds", first_seeds(range(1, 13), 2))
def test_no_promise_is_broken_while_services_change(seeds: range) -> None:
    require_no_violation(seeds, "services")


@pytest.mark.parametrize("seeds", first_seeds(range(1, 13), 2))
def test_exactly_the_healthy_members_get_traffic(seeds: range) -> None:
    require_no_violation(seeds, "health")
