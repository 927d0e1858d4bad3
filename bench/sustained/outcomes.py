"""Divides a generator's tally among the phases of a run, and judges the result. It does no I/O."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from bench.sustained.workloads import SLOW_S

STEADY, MOVE, POWER_CUT = "steady", "move", "power cut"
PAUSE_S = 2.0
"""A request that begins up to this long after an event was in flight. A move begins when gale-ctl is called."""
ROUND_TRIP_S = 0.3  # This includes the width of a slot in the tally, and a generator's wait for a core.
FAILED_MAX = 1 / 10_000
UNSENT_MAX = 1 / 100

Run = dict[str, Any]


def by_phase(tally: str, events_s: Mapping[str, float]) -> dict[str, dict[str, Any]]:
    """Return the counts of each phase, from the output of tally.h and the times of the events.

    "failed" leaves out the requests that were "in flight". "failed_at_s" has both, by their start relative to the
    event, in half seconds. In the steady phase, it has steps of ten seconds.
    """
    starts_s = {STEADY: 0.0, **events_s}
    phases: dict[str, dict[str, Any]] = {
        phase: {"sent": 0, "unsent": 0, "failed": 0, "in flight": 0, "causes": Counter(), "failed_at_s": Counter()}
        for phase in starts_s
    }
    for line in tally.splitlines():
        slot, *numbers = line.split()
        served, lost, slow_lost, reopened, unsent = map(int, numbers)
        *_, phase = (name for name, start_s in starts_s.items() if float(slot) >= start_s - SLOW_S - ROUND_TRIP_S)
        counts, after_s = phases[phase], float(slot) - starts_s[phase]
        counts["sent"] += served + lost + slow_lost + reopened
        counts["unsent"] += unsent
        for cause, number, waits_s in (("lost", lost, 0), ("slow", slow_lost, SLOW_S), ("reopened", reopened, 0)):
            if number:
                is_in_flight = phase != STEADY and -waits_s - ROUND_TRIP_S <= after_s <= PAUSE_S
                step_s = 10 if phase == STEADY else 0.5
                counts["in flight" if is_in_flight else "failed"] += number
                counts["causes"][cause] += number
                counts["failed_at_s"][f"{after_s // step_s * step_s:g}"] += number
    return phases


def violations(run: Run) -> Iterator[str]:
    """Yield a sentence for each limit that a run has exceeded."""
    for name, row in run["workloads"].items():
        if foreign := sum(row["foreign_by_s"].values()):
            yield f"{name}: {foreign:,} answers reached another client"
        for phase, counts in row["phases"].items():
            if counts["failed"] > FAILED_MAX * counts["sent"]:
                yield f"{name}, {phase}: {counts['failed']:,} of {counts['sent']:,} requests failed"
        steady = row["phases"][STEADY]
        if steady["unsent"] >= UNSENT_MAX * steady["sent"]:
            yield f"{name}: {steady['unsent']:,} requests were not sent, because the clients could not keep the rate"
    if run.get("unplanned_moves_s"):
        yield f"the address moved by itself, after {run['unplanned_moves_s']} s"
