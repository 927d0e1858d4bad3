"""Runs the simulation with the same seeds every time, and in `scripts/test all` also with new ones.

A seed that violates an invariant is printed with the command that repeats it.
"""

import random

import pytest

from tests.sim.run import command, run_many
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


thorough = pytest.mark.thorough("many seeds")
NEW_SEEDS = pytest.param("fresh", marks=pytest.mark.fresh)


def batch_start(part: int | str, runs: int) -> int:
    """Return where a numbered batch of this many seeds begins, or a random seed for a fresh batch."""
    return random.SystemRandom().randrange(1_000_000, 1_000_000_000) if part == "fresh" else 1 + runs * int(part)


@pytest.mark.parametrize("seeds", [pytest.param(range(1, 2), id="one"), *first_seeds(range(2, 7), 2)])
def test_a_few_seeds_break_no_promise(seeds: range) -> None:
    keeps_promises(seeds.start + FIXED * RUNS, len(seeds))


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(FIXED), *[NEW_SEEDS] * FRESH])
def test_no_promise_is_broken(part: int | str) -> None:
    keeps_promises(batch_start(part, RUNS), RUNS)


def keeps_promises(first: int, runs: int) -> None:
    results = list(run_many(range(first, first + runs), jobs=1))
    broken = [
        f"{result.violation}\n  {command(result)}\n    " + "\n    ".join(line[:200] for line in result.last[-25:])
        for result in results
        if result.violation
    ]
    assert not broken, f"{len(broken)} of {runs} seeds from {first}:\n" + "\n".join(broken)
    assert len(results) == runs
    assert sum(result.acknowledged for result in results) > 100 * runs, "the clients got little done"


@thorough
def test_no_two_answer_for_a_floating_address() -> None:
    """The release check runs these seeds and the following ones in the next test."""
    float_addresses(1, 2)


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(2), *[NEW_SEEDS] * 2])
def test_no_two_ever_answer_for_a_floating_address(part: int | str) -> None:
    float_addresses(batch_start(part, RUNS), RUNS)


def float_addresses(first: int, runs: int) -> None:
    results = list(run_many(range(first, first + runs), "floating"))
    broken = [f"{result.violation}\n  {command(result, 'floating')}" for result in results if result.violation]
    assert not broken, f"{len(broken)} of {runs} seeds from {first}:\n" + "\n".join(broken)
    assert len(results) == runs


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(2), *[NEW_SEEDS] * 2])
def test_no_promise_is_broken_while_lists_change(part: int | str) -> None:
    first = batch_start(part, LISTS_RUNS)
    results = list(run_many(range(first, first + LISTS_RUNS), "lists", jobs=1))
    broken = [f"{result.violation}\n  {command(result, 'lists')}" for result in results if result.violation]
    assert not broken, f"{len(broken)} of {LISTS_RUNS} seeds from {first}:\n" + "\n".join(broken)


@pytest.mark.release
def test_one_load_balancer_becomes_two_or_three() -> None:
    """The machines start in any order and are killed in between. In the end, all are on the list in force."""
    broken = [
        f"{r.violation}\n  {command(r, 'growth')}" for r in run_many(range(1, 6), "growth", jobs=1) if r.violation
    ]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("seeds", first_seeds(range(1, 16), 1))
def test_there_are_never_two_majorities_while_load_balancers_join_and_leave(seeds: range) -> None:
    results = run_many(seeds, "rosters", jobs=1)
    broken = [f"{result.violation}\n  {command(result, 'rosters')}" for result in results if result.violation]
    assert not broken, "\n".join(broken)


@pytest.mark.release
@pytest.mark.parametrize("part", [*range(8), *[NEW_SEEDS] * 4])
def test_one_cluster_remains_after_lost_majorities_old_disks_and_wrong_clocks(part: int | str) -> None:
    first = batch_start(part, 3)
    results = run_many(range(first, first + 3), "disasters", jobs=1)
    broken = [f"{result.violation}\n  {command(result, 'disasters')}" for result in results if result.violation]
    assert not broken, "\n".join(broken)


@pytest.mark.release
def test_a_seed_gives_the_same_run_twice() -> None:
    once, again = (list(run_many(range(10, 16), jobs=jobs)) for jobs in (1, 2))
    assert [result.hash for result in once] == [result.hash for result in again]
    assert len({result.hash for result in once}) == len(once)


@pytest.mark.release
def test_seeds_that_once_found_defects_pass() -> None:
    broken = [f"{r.violation}\n  {command(r)}" for r in run_many(REGRESSION_SEEDS) if r.violation]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("seeds", first_seeds(range(1, 13), 2))
def test_no_promise_is_broken_while_services_change(seeds: range) -> None:
    broken = [f"{r.violation}\n  {command(r, 'services')}" for r in run_many(seeds, "services", jobs=1) if r.violation]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("seeds", first_seeds(range(1, 13), 2))
def test_exactly_the_healthy_members_get_traffic(seeds: range) -> None:
    results = run_many(seeds, "health", jobs=1)
    broken = [f"{result.violation}\n  {command(result, 'health')}" for result in results if result.violation]
    assert not broken, "\n".join(broken)
