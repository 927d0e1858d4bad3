"""Answers an operator's first question: are my clients served, and what is wrong?

The verdict says that all services are served only if nothing that is known speaks against it. So a problem whose kind
is not declared as harmless, and a load balancer that clients depend on but that does not answer, both cast doubt.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gale.core.status.causes import ABSENT, AWAITS_PEERS, NO_QUORUM, OUTSIDERS, root_causes
from gale.core.status.facts import BLOCKS_COMMITS, ClusterFacts, Impact, Problem
from gale.core.status.findings import find_problems
from gale.core.status.terms import IGNORED
from gale.core.text.listing import counted, join_some

__all__ = ["Impact", "Problem", "Verdict", "judge", "why_no_commit"]


class Verdict(NamedTuple):
    """The Verdict is one sentence about the whole cluster, with the problems behind it."""

    impact: Impact
    text: str
    problems: Sequence[Problem]
    is_outside: bool = False  # The load balancer that was asked is outside its cluster, and cannot speak for it.

    def as_dict(self) -> dict[str, object]:
        """Return the fields that the verdict has in the JSON of gale-ctl and of the status page."""
        problems = [
            {
                "impact": problem.impact.name.lower(),
                "text": problem.text,
                "next_step": problem.next_step,
                "consequences": list(problem.consequences),
            }
            for problem in self.problems
        ]
        impact = self.impact.name.lower()
        return {"verdict": self.text, "impact": impact, "problems": problems, "outside_cluster": self.is_outside}


def judge(cluster: ClusterFacts, unreached: Sequence[str] = (), others: Sequence[Problem] = ()) -> Verdict:
    """Return the verdict. `unreached` are service addresses that nothing has shown to work yet."""
    problems = _merged(root_causes(cluster, (*others, *find_problems(cluster))))
    for problem in () if cluster.quorum else problems:
        if problem.code in OUTSIDERS and cluster.asked in problem.where:
            text = f"This load balancer {OUTSIDERS[problem.code]}. Ask another one whether clients are served."
            first = problem._replace(impact=Impact.IN_DOUBT, services=())
            return Verdict(Impact.IN_DOUBT, text, [first, *(other for other in problems if other != problem)], True)
    impact = problems[0].impact if problems else Impact.NONE
    count, all_services = counted(len(problems), "problem"), counted(len(cluster.services), "service")
    if down := sorted({name for problem in problems for name in problem.services}):
        text = f"NOT SERVING {len(down):,} of {all_services} ({join_some(down, 3)}), with {count}."
    elif impact is not Impact.NONE:
        text = f"Some clients may not be served, because of {count}."
    elif cluster.addresses and not cluster.services:
        text = f"Running with {count}. There is no service, so clients reach the active machine's own programs."
    elif not cluster.services:
        text = f"Running with {count}, but without a service: add one with gale-ctl service set NAME --port PORT."
    elif unreached and any(entry.routed and unreached[0] in entry.service_addresses for entry in cluster.addresses):
        text = (
            f"Ready with {count}, but no client was served at {join_some(unreached, 1)} in the last minute:"
            " either there is none, or the routers lack the route."
        )
    elif unreached:
        text = f"Ready with {count}, but no new connection has shown yet that clients reach {join_some(unreached, 1)}."
    else:
        text = f"Serving {len(cluster.services):,} of {all_services}, with {count}."
    return Verdict(impact, text, problems)


def why_no_commit(cluster: ClusterFacts) -> str:
    """Return what keeps the cluster from committing a change, and what to do. It is empty if nothing is known to."""
    if cluster.quorum and not cluster.is_blocked:
        return ""
    problems = _merged(find_problems(cluster))
    ignored = {lb.name for lb in cluster.load_balancers if lb.role == IGNORED}
    codes = BLOCKS_COMMITS if cluster.is_blocked else {AWAITS_PEERS, "no log"}
    causes = [
        found for found in problems if found.code in codes or (found.code == ABSENT and found.where[0] in ignored)
    ]
    if not causes:
        return next(problem.next_step for problem in problems if problem.code == NO_QUORUM)
    return " ".join([*(cause.text for cause in causes), *dict.fromkeys(cause.next_step for cause in causes)])


def _merged(problems: Iterable[Problem]) -> list[Problem]:
    """List once what several load balancers report in the same words, at the place of the most urgent report."""
    merged: dict[tuple[str, str], Problem] = {}
    for problem in problems:
        text = problem.text.removeprefix(f"On {', '.join(problem.where)}: ")
        first = merged.setdefault((problem.code, text), problem)
        if first.where != problem.where:
            where = sorted({*first.where, *problem.where})
            merged[problem.code, text] = first._replace(
                text=f"On {', '.join(where)}: {text}",
                where=where,
                services=(*first.services, *problem.services),
                consequences=(*first.consequences, *problem.consequences),
            )
    return list(merged.values())
