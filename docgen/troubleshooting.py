"""Describes the problems that gale-lb reports, and the verdicts of the packet path."""

import re
from collections.abc import Iterator
from functools import partial

from docgen.markdown import Sections, escaped, manual_link, table
from gale.core.status.problems import FAILED_JOB, PROBLEM_KINDS, ProblemKind
from gale.linux.bpf.headers import BPF_DIRECTORY, Action, verdicts

_COMMENTED = re.compile(r"/\*((?:(?!\*/).)*)\*/[\s\\]*VERDICT\((\w+),", re.DOTALL)


def _problem_row(name: str, kind: ProblemKind) -> tuple[str, ...]:
    more = f" See {manual_link(kind.manual)}." if kind.manual else ""
    return name, escaped(kind.meaning), escaped(kind.advice()) + more


def problems() -> Iterator[str]:
    rows = [_problem_row(f"`{code}`", kind) for code, kind in sorted(PROBLEM_KINDS.items())]
    yield table(("problem", "meaning", "what to do"), [*rows, _problem_row("any other", FAILED_JOB)])


def _remedies(source: str) -> dict[str, str]:
    """Return the comment above each verdict in a file of bpf/, without the continuation marks of the macro."""
    comments = _COMMENTED.findall((BPF_DIRECTORY / source).read_text())
    return {name.lower(): " ".join(re.sub(r"\\\n\s*\*?", " ", comment).split()) for comment, name in comments}


def verdict_table(source: str, *actions: Action) -> Iterator[str]:
    """Describe the verdicts with these actions. One without a comment needs no action, which a drop must spell out."""
    rows, remedies = [], _remedies(source)
    for verdict in verdicts(source):
        if verdict.action is Action.DROP and verdict.name not in remedies:
            raise ValueError(f"the verdict {verdict.name} has no remedy: write a comment above it in bpf/{source}")
        if verdict.action in actions:
            remedy = remedies.get(verdict.name, "Nothing.")
            rows.append((f"`{verdict.name}`", verdict.action.value, escaped(verdict.meaning), remedy))
    if len(actions) == 1:  # The text above such a table names the action.
        yield table(("verdict", "meaning", "what to do"), [(name, *rest) for name, _, *rest in rows])
    else:
        yield table(("verdict", "action", "meaning", "what to do"), rows)


SECTIONS: Sections = {
    "problems": problems,
    "verdicts that forward": partial(verdict_table, "verdict.h", Action.REDIRECT),
    "verdicts that pass": partial(verdict_table, "verdict.h", Action.PASS),
    "verdicts that reply": partial(verdict_table, "verdict.h", Action.REPLY, Action.KEEP),
    "verdicts that drop": partial(verdict_table, "verdict.h", Action.DROP),
    "verdicts on nodes": partial(verdict_table, "node/decap.c", *Action),
}
