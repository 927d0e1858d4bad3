"""Stores which cases and histories break which rules, and compares outcomes with that.

A doubt (undecidable.py) only allows an entry in excused.txt. Every case has to break exactly the rules of its entry, so
a test also fails when an excuse is no longer needed.

`python -m tests.sim.outages --excuse` writes the file again, which takes minutes. Read its diff afterwards, because
each new line is a case that has become worse.
"""

from collections.abc import Iterable
from functools import cache
from pathlib import Path

from tests.sim.outages.faults import Case
from tests.sim.outages.histories import History
from tests.sim.outages.rules import Outcome
from tests.sim.outages.workers import play_all

PATH = Path(__file__).with_suffix(".txt")
REGENERATE = "python -m tests.sim.outages --excuse"


@cache
def stored_excuses() -> dict[str, set[str]]:
    """Return the rules that each excused case breaks, by the name of the case."""
    lines = (line.split() for line in PATH.read_text().splitlines() if not line.startswith("#"))
    return {name: set(rules) for name, *rules in lines}


def store_excuses(outcomes: Iterable[Outcome]) -> None:
    lines = [f"# Each line has a case and the rules that it breaks. `{REGENERATE}` writes this file."]
    for outcome in outcomes:
        if rules := outcome.broken.keys() - outcome.violations.keys():
            lines.append(" ".join([str(outcome.case), *sorted(rules)]))
    PATH.write_text("\n".join(lines) + "\n")


def differences(outcome: Outcome) -> dict[str, str]:
    """Describe each rule for which an outcome differs from the stored list."""
    stored = stored_excuses().get(str(outcome.case), set())
    new = {rule: f"{how}, which {PATH.name} lacks" for rule, how in outcome.broken.items() if rule not in stored}
    kept = dict.fromkeys(sorted(stored - outcome.broken.keys()), f"it needs no excuse any more: run {REGENERATE}")
    return new | kept | outcome.violations


def check(cases: Iterable[Case | History], real_raft: bool = False) -> None:
    """Play cases in a test, and fail with the commands that repeat those which differ from the stored list."""
    found = {str(outcome.case): differences(outcome) for outcome in play_all(cases, real_raft=real_raft)}
    command = f"python -m tests.sim.outages {'--raft ' if real_raft else ''}"
    assert found, "no case was played"
    assert not any(found.values()), "\n".join(f"{command}{name}: {how}" for name, how in found.items() if how)
