"""Runs the simulation for a range of seeds, and prints those that violate an invariant."""

import argparse
import sys
import time

from tests.sim.mutants import MUTANTS
from tests.sim.nemesis import PROFILES
from tests.sim.run import command, run_many, work


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--profile", choices=sorted(PROFILES), help="the kind of faults; by default the seed chooses")
    parser.add_argument("--mutant", choices=sorted(MUTANTS), help="break one of gale's rules, in the mutant's setting")
    parser.add_argument("--unmutated", action="store_true", help="use the setting of --mutant, but break no rule")
    parser.add_argument("--jobs", type=int, default=2, help="the number of worker processes")
    parser.add_argument("--last", type=int, default=20, help="how many of the last events of a failing run to print")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        work([int(seed) for seed in options.work.split(",")], options.profile, options.mutant, options.unmutated)
        return 0
    started_s = time.monotonic()
    runs = commits = acknowledged = broken = 0
    seeds = range(options.seed, options.seed + options.runs)
    for result in run_many(seeds, options.profile, options.jobs, options.mutant, options.unmutated):
        runs += 1
        commits += result.commits
        acknowledged += result.acknowledged
        if result.violation:
            broken += 1
            print(f"\nseed {result.seed}: {result.violation}\n  {command(result, options.profile, options.mutant)}")
            last_lines = result.last[len(result.last) - options.last :]
            print("\n".join(f"    {line[:200]}" for line in last_lines), flush=True)
    seconds = time.monotonic() - started_s
    print(
        f"{runs} runs, {broken} with a violation; {commits} commits, {acknowledged} acknowledged;"
        f" {seconds:.1f} s, {runs / seconds:.2f} runs a second"
    )
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
