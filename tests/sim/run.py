"""Runs the simulation by seed, in worker processes with a fixed PYTHONHASHSEED.
Without it, Python's order of sets differs from process to process, and with it the run.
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
from tests.sim.mutants import MUTANTS
from tests.sim.trace import Violation

ROOT = Path(__file__).parents[2]
HANGS_S = 300.0  # a run takes about a second, and waits for its turn at idle priority
SEEDS_PER_WORKER = 25  # seeds a worker takes before a fresh one goes on


@dataclass(frozen=True)
class Result:
    seed: int
    violation: str  # empty when all promises held
    hash: str
    commits: int
    acknowledged: int
    seconds: float
    last: list[str]


def run_one(seed: int, profile: str | None = None, mutant: str | None = None, unmutated: bool = False) -> Result:
    """In this process. `unmutated`: in the mutant's setting, without the mutant."""
    started_s = time.monotonic()
    chosen = MUTANTS[mutant] if mutant else None
    cluster = Cluster(seed, chosen.setting if chosen else Setting.by(random.Random(f"{seed} setting"), profile))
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
    """In workers. Results come in the order of the seeds."""
    waiting = list(seeds)
    running: list[subprocess.Popen[str]] = []
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                mine, waiting = waiting[:SEEDS_PER_WORKER], waiting[SEEDS_PER_WORKER:]
                running.append(_worker(mine, profile, mutant, unmutated))
            worker = running[0]
            assert worker.stdout
            for line in worker.stdout:
                yield Result(**json.loads(line))
            if worker.wait():
                raise RuntimeError(f"a worker ended with status {worker.returncode}: {worker.args!r}")
            worker.stdout.close()
            running.pop(0)
    finally:
        for worker in running:  # whoever asked has heard enough
            worker.kill()
            worker.communicate()


def command(result: Result, profile: str | None = None, mutant: str | None = None) -> str:
    """What repeats a run."""
    chosen = (f" --profile '{profile}'" if profile else "") + (f" --mutant {mutant}" if mutant else "")
    return f"python -m tests.sim --seed {result.seed} --runs 1{chosen}"


def work(seeds: list[int], profile: str | None, mutant: str | None, unmutated: bool) -> None:
    """What a worker does."""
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
