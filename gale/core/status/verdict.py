"""Answers an operator's first question: are my clients served, and what is wrong?

The verdict says that all services are served only if nothing that is known speaks against it. So a problem whose kind
is not declared as harmless, and a load balancer that clients depend on but that does not answer, both cast doubt.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from gale.core.listing import join_some
from gale.core.problems import FAILED_JOB, LOADING, PROBLEM_KINDS
from gale.core.status.terms import EJECTED, FAILED, HEALTHY, IGNORED, SLOW, UNREACHABLE, ServiceRow, members_text


class Impact(IntEnum):
    """The Impact of a problem says what it means for clients. Problems are listed in this order."""

    NOT_SERVED = 0
    IN_DOUBT = 1
    NONE = 2


class Problem(NamedTuple):
    """A Problem is a sentence that says what is wrong and why, and one that says what to do next."""

    impact: Impact
    text: str
    next_step: str
    services: Sequence[str] = ()  # These services are known not to be served.


class LoadBalancerHealth(NamedTuple):
    """LoadBalancerHealth is what the verdict needs to know of a load balancer (see LoadBalancerStatus)."""

    name: str
    role: str  # as `shown_role` returns it
    reason: str
    lost_s: int
    addresses: Sequence[str]
    problems: Mapping[str, str]
    not_ready_reasons: Sequence[str]


class AddressHealth(NamedTuple):
    """AddressHealth says whether a floating address is answered."""

    name: str
    service_addresses: Sequence[str]
    holder: str  # This is a load balancer's name, or empty.
    has_lease: bool


class Verdict(NamedTuple):
    """The Verdict is one sentence about the whole cluster, with the problems behind it."""

    impact: Impact
    text: str
    problems: Sequence[Problem]

    def as_dict(self) -> dict[str, object]:
        """Return the fields that the verdict has in the JSON of gale-ctl and of the status page."""
        problems = [
            {"impact": problem.impact.name.lower(), "text": problem.text, "next_step": problem.next_step}
            for problem in self.problems
        ]
        return {"verdict": self.text, "impact": self.impact.name.lower(), "problems": problems}


def judge(
    quorum: bool,
    load_balancers: Sequence[LoadBalancerHealth],
    services: Sequence[ServiceRow],
    addresses: Sequence[AddressHealth],
    unreached: Sequence[str] = (),
    others: Sequence[Problem] = (),
) -> Verdict:
    """Return the verdict. `unreached` are service addresses that no load balancer has, and no client has reached."""
    floating = {ip for address in addresses for ip in address.service_addresses}
    all_float = all(service.addresses and floating.issuperset(service.addresses) for service in services)
    found = (
        *others,
        *_address_problems(quorum, addresses, load_balancers, services),
        *_service_problems(services),
        *_cluster_problems(quorum, load_balancers, all_float),
        *_reported_problems(load_balancers),
        *_member_problems(services),
    )
    problems = sorted(found, key=lambda problem: problem.impact)
    impact = problems[0].impact if problems else Impact.NONE
    count, all_services = _counted(len(problems), "problem"), _counted(len(services), "service")
    if down := sorted({name for problem in problems for name in problem.services}):
        text = f"NOT SERVING {len(down):,} of {all_services} ({join_some(down, 3)}), with {count}."
    elif impact is not Impact.NONE:
        text = f"Some clients may not be served, because of {count}."
    elif not services:
        text = f"Running with {count}, but without a service: add one with gale-ctl service set."
    elif unreached:
        text = f"Ready with {count}, but no client has reached {join_some(unreached, 1)} yet."
    else:
        text = f"Serving {len(services):,} of {all_services}, with {count}."
    return Verdict(impact, text, problems)


def _address_problems(
    quorum: bool,
    addresses: Sequence[AddressHealth],
    load_balancers: Sequence[LoadBalancerHealth],
    services: Sequence[ServiceRow],
) -> Iterator[Problem]:
    roles = {lb.name: lb.role for lb in load_balancers}
    step = "If this lasts more than a few seconds, see gale-ctl address list and gale-ctl events."
    for address in addresses:
        role = roles.get(address.holder, UNREACHABLE)
        if address.has_lease or role == SLOW:  # A slow holder's lease is unknown.
            continue
        if quorum and role not in (UNREACHABLE, IGNORED):  # Known clients are still served while a renewal is late.
            text = f"The lease of {address.holder} for the floating address {address.name} was not renewed in time."
            yield Problem(Impact.IN_DOUBT, text, step)
        else:
            cause = f"its holder {address.holder} has no lease" if address.holder else "it has no holder"
            names = [service.name for service in services if set(service.addresses) & set(address.service_addresses)]
            text = f"No load balancer answers for the floating address {address.name}: {cause}."
            yield Problem(Impact.NOT_SERVED, text, step, names)


def _service_problems(services: Sequence[ServiceRow]) -> Iterator[Problem]:
    """Yield the services without a healthy member. Those whose members are in the same states are one problem."""
    by_members: dict[str, list[str]] = {}
    for service in services:
        if not service.states.get(HEALTHY):
            by_members.setdefault(members_text(service.states).partition(", ")[2], []).append(service.name)
    for members, names in by_members.items():
        subject = f"Service {names[0]} has" if len(names) == 1 else f"Services {join_some(names, 3)} have"
        if members:
            lack, step = f"no healthy member ({members})", f"See why with gale-ctl service show {names[0]}."
        else:
            lack, step = "no member", f"Add one with gale-ctl member add {names[0]} ADDRESS, or start gale-node on one."
        yield Problem(Impact.NOT_SERVED, f"{subject} {lack}, so new connections fail.", step, names)


def _cluster_problems(quorum: bool, load_balancers: Sequence[LoadBalancerHealth], all_float: bool) -> Iterator[Problem]:
    """Yield the lack of a quorum, and the load balancers that do not take part as they should."""
    if not quorum:
        yield Problem(
            Impact.IN_DOUBT,
            "NO QUORUM: most load balancers cannot be reached, so nothing can change. Forwarding continues.",
            "Start the other load balancers. If they are lost for good, run gale-ctl cluster recover.",
        )
    voting = [lb.role not in (UNREACHABLE, IGNORED) for lb in load_balancers if lb.role not in ("joining", "learner")]
    is_last_spare = quorum and 2 * (sum(voting) - 1) <= len(voting)
    for lb in load_balancers:
        # Clients of a floating address depend only on its holder. Other clients may be sent to any load balancer.
        impact = Impact.IN_DOUBT if lb.addresses or not all_float else Impact.NONE
        subject, read_log = f"Load balancer {lb.name}", f"See journalctl -u gale-lb on {lb.name}."
        if lb.role == UNREACHABLE:
            since = f"has been unreachable for {_duration(lb.lost_s)}" if lb.lost_s else "is unreachable"
            cause = f" ({lb.reason})" if lb.reason else ""
            risk = " One more failure would stop all changes." if is_last_spare else ""
            step = "Check gale-lb there. If the machine is lost for good, replace it as docs/RECOVERY.md describes."
            yield Problem(impact, f"{subject} {since}{cause}.{risk}", step)
        elif lb.role == SLOW:
            text = f"{subject} is slow: it takes part in the cluster, but has not reported its status ({lb.reason})."
            yield Problem(impact, text, "Try again. If it stays so, check that machine's load and its API port.")
        elif lb.role == IGNORED:
            yield Problem(impact, f"{subject} is ignored: {lb.reason}.", read_log)
        elif lb.reason:
            yield Problem(Impact.NONE, f"{subject}: {lb.reason}.", "Compare the files with gale-ctl config diff.")
        if reasons := [reason for reason in lb.not_ready_reasons if reason not in lb.problems.values()]:
            yield Problem(impact, f"{subject} is not ready for traffic: {'; '.join(reasons)}.", read_log)


def _reported_problems(load_balancers: Sequence[LoadBalancerHealth]) -> Iterator[Problem]:
    """Yield the problems that load balancers report. One that several of them have is listed once."""
    names: dict[tuple[str, str], list[str]] = {}
    for lb in load_balancers:
        for finding in sorted(lb.problems.items()):
            names.setdefault(finding, []).append(lb.name)
    for (code, text), where in names.items():
        kind = PROBLEM_KINDS.get(code, FAILED_JOB)
        remedy = f"{kind.remedy} See {kind.manual}." if kind.manual else kind.remedy
        yield Problem(
            Impact.NONE if kind.is_harmless else Impact.IN_DOUBT,
            f"On {', '.join(where)}: {text.removesuffix('.')}.",
            "Wait for a few seconds." if text == LOADING else remedy,
        )


def _member_problems(services: Sequence[ServiceRow]) -> Iterator[Problem]:
    """Yield the failed members. One that fails in many services for the same reason is one problem."""
    names: dict[tuple[str, str], list[str]] = {}
    for service in services:
        failed = service.states.get(FAILED, 0) + service.states.get(EJECTED, 0)
        if failed > len(service.failures):
            text = f"Service {service.name} has {_counted(failed, 'failed member')}."
            yield Problem(Impact.NONE, text, f"See why with gale-ctl service show {service.name}.")
        for failure in sorted(service.failures.items()):
            names.setdefault(failure, []).append(service.name)
    for (member, reason), where in names.items():
        yield Problem(
            Impact.NONE,
            f"Member {member} has failed in {join_some(where, 3)}: {reason}.",
            f"Check that server. gale-ctl service show {where[0]} lists all members.",
        )


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{f'{count:,}' if count else 'no'} {noun}s"


def _duration(seconds: int) -> str:
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7_200 else f"{seconds // 3_600} h"
