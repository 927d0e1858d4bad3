"""Plays cases or histories, and prints those that break a rule. A single one prints its trace."""

import argparse
import re
import sys
from collections import Counter

from tests.sim.outages.excused import differences, store_excuses
from tests.sim.outages.faults import Case, all_cases
from tests.sim.outages.histories import History, all_histories, draw_history
from tests.sim.outages.undecidable import doubts_about
from tests.sim.outages.workers import play_all

parser = argparse.ArgumentParser("python -m tests.sim.outages", description=__doc__)
parser.add_argument("pattern", nargs="?", default="", help="a name such as history-7, or a regular expression")
parser.add_argument("--histories", type=int, metavar="N", help="play N histories, beginning with --seed")
parser.add_argument("--excuse", action="store_true", help="play everything that a doubt covers, and write excused.txt")
parser.add_argument("--raft", action="store_true", help="use the real Raft, as histories always do")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--every", type=int, default=1, metavar="N", help="play only every Nth case")
parser.add_argument("--jobs", type=int, default=2)


def choose(options: argparse.Namespace, named: dict[str, Case | History]) -> list[Case | History]:
    if options.excuse:
        if options.pattern or options.histories or options.raft or options.seed or options.every > 1:
            parser.error("--excuse writes the whole list: combine it only with --jobs")
        return [case for case in named.values() if doubts_about(case)]
    if options.histories:
        return [draw_history(options.seed + number) for number in range(options.histories)]
    if match := re.fullmatch(r"history-(\d+)", options.pattern):
        return [draw_history(int(match[1]))]
    if options.pattern in named:
        return [named[options.pattern]]
    return [case for name, case in named.items() if re.search(options.pattern, name)][:: options.every]


def main(options: argparse.Namespace) -> bool:
    """Return whether any case has failed."""
    named = {str(case): case for case in (*all_cases(), *all_histories())}
    cases, broken = choose(options, named), []
    counts = Counter(cases=len(cases), failed=0)
    for outcome in play_all(cases, options.jobs, options.raft, options.seed):
        if len(cases) == 1:
            print(*outcome.trace, sep="\n")
        is_varied = isinstance(outcome.case, Case) and (options.raft or options.seed)
        list_applies = str(outcome.case) in named and not (is_varied or options.excuse)
        failures = differences(outcome) if list_applies else outcome.violations
        if failures or outcome.broken:
            result = "failed" if failures else "excused"
            counts[result] += 1
            broken.append(outcome)
            print(result, outcome.case, failures or outcome.broken, flush=True)
    if options.excuse:
        store_excuses(broken)
    print(", ".join(f"{count:,} {what}" for what, count in counts.items()))
    return bool(counts["failed"])


if __name__ == "__main__":
    sys.exit(main(parser.parse_args()))
