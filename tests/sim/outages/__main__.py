"""Plays the cases whose names match a pattern, and prints those that break a rule. A single case prints its trace."""

import argparse
import re
import sys
from collections import Counter
from functools import partial
from multiprocessing import Pool

from tests.sim.outages.faults import all_cases
from tests.sim.outages.histories import draw_history
from tests.sim.outages.history_rules import play_history
from tests.sim.outages.rules import play

parser = argparse.ArgumentParser("python -m tests.sim.outages", description=__doc__)
parser.add_argument("pattern", nargs="?", default="", help="a case's name, or a regular expression")
parser.add_argument("--histories", type=int, metavar="N", help="play N histories, beginning with --seed")
parser.add_argument("--raft", action="store_true", help="use the real Raft")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--every", type=int, default=1, metavar="N", help="play only every Nth case")
parser.add_argument("--jobs", type=int, default=2)

if __name__ == "__main__":
    options = parser.parse_args()
    named = {str(case): case for case in all_cases()}
    names = [options.pattern] if options.pattern in named else [n for n in named if re.search(options.pattern, n)]
    cases = [named[name] for name in names[:: options.every]]
    player = partial(play, real_raft=options.raft, seed=options.seed)
    if options.histories:
        cases, player = [draw_history(options.seed + n) for n in range(options.histories)], play_history
    counts = Counter(cases=len(cases), failed=0)
    with Pool(options.jobs) as pool:
        for outcome in pool.imap(player, cases):
            if len(cases) == 1:
                print(*outcome.trace, sep="\n")
            counts["undecidable"] += bool(outcome.doubts)
            if outcome.broken:
                result = "failed" if outcome.violations else "excused"
                counts[result] += 1
                print(result, outcome.case, outcome.violations or outcome.broken, flush=True)
    print(", ".join(f"{count:,} {what}" for what, count in counts.items()))
    sys.exit(bool(counts["failed"]))
