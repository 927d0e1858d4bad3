"""Plays cases and histories in worker processes, so that their outcomes can be repeated exactly.

gale iterates over sets of names in some places, and their order shifts the timing of a run. The workers therefore have
a fixed PYTHONHASHSEED. They also inherit nothing from earlier tests.
"""

import multiprocessing
import os
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from unittest import mock

from tests.sim.outages.faults import Case
from tests.sim.outages.histories import History
from tests.sim.outages.history_rules import play_history
from tests.sim.outages.rules import Outcome, play


def play_all(
    cases: Iterable[Case | History], jobs: int = 1, real_raft: bool = False, seed: int = 0
) -> Iterator[Outcome]:
    """Yield the outcomes in the order of the cases. A history has its own seed, and always uses the real Raft."""
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as workers:
        with mock.patch.dict(os.environ, PYTHONHASHSEED="0"):
            outcomes = workers.map(partial(_play, real_raft=real_raft, seed=seed), cases)
        yield from outcomes


def _play(case: Case | History, real_raft: bool, seed: int) -> Outcome:
    try:
        return play_history(case) if isinstance(case, History) else play(case, real_raft, seed)
    except Exception as error:
        error.add_note(f"This happened in {case}.")
        raise
