"""Runs the simulation for given seeds, in worker processes with a fixed PYTHONHASHSEED.

Without that, the order of sets would differ from process to process, and so would the run.
"""

import faulthandler
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Generator, Iterable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.sim.cluster import Cluster, Setting
from tests.sim.disasters import DisasterRun
from tests.sim.mutants import MUTANTS
from tests.sim.trace import Violation

ROOT = Path(__file__).parents[2]
HANGS_S = 300.0  # A run takes about a second, but may have to wait for the CPU at idle priority.
SEEDS_PER_WORKER = 25  # After these, a fresh worker takes over.


@dataclass(frozen=True)
class Result:
    """A Result summarises one run. After a violation, `last` has the last lines of its trace."""

    seed: int
    violation: str  # It is empty if all invariants held.
    hash: str
    commits: int
    acknowledged: int
    seconds: float
    last: list[str]


def run_one(seed: int, profile: str | None = None, mutant: str | None = None, unmutated: bool = False) -> Result:
    """Run one seed in this process. With `unmutated`, use the mutant's setting without its patches."""
    started_s = time.monotonic()
    chosen = MUTANTS[mutant] if mutant else None
    setting = chosen.setting if chosen else Setting.by(random.Random(f"{seed} setting"), profile)
    cluster = DisasterRun(seed, setting) if setting.disasters else Cluster(seed, setting)
    violation = ""
    try:
        with ExitStack() as stack:
            for patch in chosen.patches() if chosen and not unmutated else ():
                stack.enter_context(patch)
            cluster.run()
    except Violation as error:
        violation = f"{cluster.world.now_s:.3f} s: {error}"
    return Result(
        seed,
        violation,
        cluster.trace.hash,
        len(cluster.checker.entries),
        cluster.checker.acked,
        time.monotonic() - started_s,
        list(cluster.trace.last) if violation else [],
    )


def run_many(
    seeds: Iterable[int], profile: str | None = None, jobs: int = 2, mutant: str | None = None, unmutated: bool = False
) -> Generator[Result, None, None]:
    """Run the seeds in worker processes, and yield the results in the order of the seeds."""
    waiting = list(seeds)
    running: list[subprocess.Popen[str]] = []
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                batch, waiting = waiting[:SEEDS_PER_WORKER], waiting[SEEDS_PER_WORKER:]
                running.append(_worker(batch, profile, mutant, unmutated))
            worker = running[0]
            assert worker.stdout
            for line in worker.stdout:
                yield Result(**json.loads(line))
            if worker.wait():
                raise RuntimeError(f"a worker ended with status {worker.returncode}: {worker.args!r}")
            worker.stdout.close()
            running.pop(0)
    finally:
        for worker in running:  # The caller has stopped reading.
            worker.kill()
            worker.communicate()


def command(result: Result, profile: str | None = None, mutant: str | None = None) -> str:
    """Return the shell command that repeats a run."""
    chosen = (f" --profile '{profile}'" if profile else "") + (f" --mutant {mutant}" if mutant else "")
    return f"python -m tests.sim --seed {result.seed} --runs 1{chosen}"


def work(seeds: list[int], profile: str | None, mutant: str | None, unmutated: bool) -> None:
    """Run these seeds as a worker, and print each result as a line of JSON."""
    for seed in seeds:
        faulthandler.dump_traceback_later(HANGS_S, exit=True)
        print(json.dumps(asdict(run_one(seed, profile, mutant, unmutated))), flush=True)


def _worker(seeds: list[int], profile: str | None, mutant: str | None, unmutated: bool) -> "subprocess.Popen[str]":
    arguments = ["--work", ",".join(map(str, seeds))]
    for name, value in (("--profile", profile), ("--mutant", mutant)):
        arguments += [name, value] if value else []
    arguments += ["--unmutated"] if unmutated else []
    return subprocess.Popen(
        [sys.executable, "-m", "tests.sim", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        stdout=subprocess.PIPE,
        text=True,
    )
