"""Finds everything that is wrong in a cluster, without asking what follows from what (see causes.py).

A next step names a command only if the cluster would accept that command now.
"""

import shlex
from collections.abc import Iterator

from gale.core.machine.installation import READ_LOG
from gale.core.status import causes
from gale.core.status.facts import ClusterFacts, Impact, LoadBalancerHealth, Problem
from gale.core.status.problems import FAILED_JOB, KNOWN_BY, LOADING, LOST_OWN_ADDRESS, PROBLEM_KINDS
from gale.core.status.routing import BGP_SESSION
from gale.core.status.terms import CHECKS, EJECTED, FAILED, IGNORED, SLOW, UNREACHABLE, members_text
from gale.core.text.listing import counted, join_some

_REJECTIONS = frozenset(
    {"refused", "closed", "hung", "no_port", "no_room", "not_on_link", "no_address6"}
)  # See core/flows/unanswered.py.


def find_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    """Yield all problems. One that several load balancers report is yielded for each of them."""
    yield from _address_problems(cluster)
    yield from _service_problems(cluster)
    yield from _route_problems(cluster)
    if not cluster.quorum:
        yield _no_quorum(cluster)
    if cluster.awaited:
        yield _awaits_peers(cluster)
    for lb in cluster.load_balancers:
        yield from _load_balancer_problems(cluster, lb)
        yield from (_reported_problem(cluster, lb, code, text) for code, text in sorted(lb.problems.items()))
        if lb.servers_lost:
            yield _servers_lost(cluster, lb)
    yield from _member_problems(cluster)


def _address_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    roles = {lb.name: lb.role for lb in cluster.load_balancers}
    step = "If this lasts more than a few seconds, see gale-ctl address list and gale-ctl events."
    for address in cluster.addresses:
        role, subject = roles.get(address.holder, UNREACHABLE), f"the floating address {address.name}"
        if len(address.answering) > 1:
            text = f"{' and '.join(address.answering)} answer for {subject} at once, so connections may break."
            repair = "Repair the network between them, so that they hear each other."
            yield Problem(Impact.IN_DOUBT, text, repair, code=causes.TWO_HOLDERS)
        if address.answering or role == SLOW:  # A slow holder's lease is unknown.
            continue
        impact, names = Impact.IN_DOUBT, []
        if cluster.quorum and role not in (UNREACHABLE, IGNORED):  # Known clients are served while a renewal is late.
            text = f"The lease of {address.holder} for {subject} was not renewed in time."
        elif address.answered_elsewhere:
            text = f"A machine that cannot be asked from here answers for {subject}."
        else:
            cause = f"{address.holder} has no lease for it" if address.holder else "it is assigned to none"
            text = f"No load balancer answers for {subject}: {cause}."
            if not cluster.quorum:
                text = f"No reachable load balancer answers for {subject}."
            served = {one.name for one in cluster.services_at([one for one in cluster.addresses if one.answering])}
            names = [service.name for service in cluster.services_at([address]) if service.name not in served]
            impact = Impact.NOT_SERVED
            if address.routed:  # Only its sources are held, and new clients go to the holders of other sources.
                impact, names = Impact.IN_DOUBT if address.holder else Impact.NONE, []
        yield Problem(impact, text, step, names, causes.NO_LEASE, [address.holder])


def _route_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    """Yield one problem for the addresses of services that no load balancer announces to a router."""
    in_session = [lb for lb in cluster.reporting if BGP_SESSION not in lb.problems]
    routed = {ip for address in cluster.addresses if address.routed for ip in address.service_addresses}
    lacking = routed.intersection(*(lb.withdrawn for lb in in_session)) if cluster.reporting else set()
    if services := {service.name for service in cluster.services if not lacking.isdisjoint(service.addresses)}:
        used = sorted(lacking.intersection(ip for service in cluster.services for ip in service.addresses))
        # Routers may keep a route without its session, and a load balancer that cannot be asked may announce it.
        is_certain = len(in_session) == len(cluster.load_balancers)
        yield Problem(
            Impact.NOT_SERVED if is_certain else Impact.IN_DOUBT,
            f"No {'' if is_certain else 'reachable '}load balancer announces {join_some(used, 3)} to a router.",
            "See each load balancer's reason in gale-ctl status, and docs/BGP.md.",
            sorted(services) if is_certain else (),
            causes.NO_ROUTE,
            concerns=services,
        )


def _service_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    """Yield the services without a healthy member. Those whose members are in the same states are one problem."""
    by_members: dict[str, list[str]] = {}
    for service in cluster.services:
        if service.stays_on:
            text = f"Service {service.name} stays on its backup {join_some(service.stays_on, 3)}, as on_recovery says."
            name, backups = service.name, shlex.join(service.stays_on)
            back = f"gale-ctl member drain {name} {backups} && gale-ctl member undrain {name} {backups}"
            step = f"To send clients back, run: {back}"
            yield Problem(Impact.NONE, text, step if cluster.quorum else "You can send clients back with a quorum.")
        elif service.waits_for and not service.in_use:
            text = f"Service {service.name} waits for the checks of {join_some(service.waits_for, 3)}."
            yield Problem(Impact.NOT_SERVED, text, "If they do not pass soon, another member serves.", [service.name])
        elif not service.in_use:
            by_members.setdefault(members_text(service.states).partition(", ")[2], []).append(service.name)
    for members, names in by_members.items():
        subject = f"Service {names[0]} has" if len(names) == 1 else f"Services {join_some(names, 3)} have"
        if members:
            lack, step = f"no healthy member ({members})", f"See why with gale-ctl service show {names[0]}."
        elif cluster.quorum:
            lack, step = "no member", f"Add one with gale-ctl member add {names[0]} ADDRESS, or start gale-node on one."
        else:
            lack, step = "no member", "Add one when the quorum is back."
        text = f"{subject} {lack}, so new connections fail."
        yield Problem(Impact.NOT_SERVED, text, step, names, causes.NO_HEALTHY_MEMBER, concerns=set(names))


def _no_quorum(cluster: ClusterFacts) -> Problem:
    """Describe the missing quorum. It casts no doubt if absent or faulty machines explain it, and one forwards."""
    impact, text = Impact.IN_DOUBT, "There is NO QUORUM, so operators cannot change anything."
    if not any(lb.attachments for lb in cluster.load_balancers):
        text += " No reachable load balancer has begun to forward."
    elif forwarding := [lb.name for lb in cluster.reporting if _forwards(cluster, lb)]:
        is_slow = any("slow_disk" in lb.problems for lb in cluster.reporting)
        is_explained = cluster.spare_voters < 0 or is_slow or cluster.is_blocked
        impact = Impact.NONE if is_explained else impact
        alone = ", which has no partner" if cluster.is_alone else ""
        text += f" Forwarding and health checks continue on {', '.join(forwarding)}{alone}."
    if cluster.spare_voters >= 0:
        step = "Enough load balancers run. If this lasts, open the Raft port between them for both TCP and UDP."
    else:
        step = f"Start or reconnect the other load balancers. {_recovery_step(cluster)}".strip()
    return Problem(impact, text, step, code=causes.NO_QUORUM)


def _awaits_peers(cluster: ClusterFacts) -> Problem:
    """Describe a load balancer without a log. It cannot know whether the cluster is new or it has lost its disk."""
    return Problem(
        Impact.IN_DOUBT,
        f"This load balancer has no Raft log yet, and waits for {join_some(cluster.awaited, 6)}.",
        "Start gale-lb there, or open gale's ports if it runs. A new cluster forms as soon as a majority is running,"
        " and a machine that has lost its disk copies the log from the others. If their disks are lost too, see"
        " docs/RECOVERY.md#all-load-balancers-are-lost.",
        code=causes.AWAITS_PEERS,
    )


def _forwards(cluster: ClusterFacts, lb: LoadBalancerHealth) -> bool:
    return not (lb.not_ready_reasons or lb.servers_lost or cluster.is_standby(lb))


def _recovery_step(cluster: ClusterFacts) -> str:
    if any(address.answered_elsewhere for address in cluster.addresses):  # A recovery would split the cluster.
        return "Another load balancer is still running, so repair the private network."
    if cluster.awaited or cluster.is_blocked:  # Another problem has the remedy.
        return ""
    if cluster.not_recoverable:
        return f"The cluster cannot be recovered from here, because {cluster.not_recoverable}."
    place = cluster.recover_on or "a survivor"
    return (
        f"To make changes meanwhile, run gale-ctl cluster recover --temporary on {place}."
        f" If the majority or its logs are lost for good, run gale-ctl cluster recover on {place}."
    )


def _load_balancer_problems(cluster: ClusterFacts, lb: LoadBalancerHealth) -> Iterator[Problem]:
    """Yield the ways in which a load balancer does not take part as it should."""
    # Clients of a floating address depend only on its holder. Other clients may be sent to any load balancer.
    impact = Impact.IN_DOUBT if lb.holds or not cluster.all_float else Impact.NONE
    subject, read_log = f"Load balancer {lb.name}", f"On {lb.name}, see {READ_LOG}."

    def absent(text: str, step: str) -> Problem:
        return Problem(impact, f"{subject} {text}", step, code=causes.ABSENT, where=[lb.name])

    if lb.role == UNREACHABLE:
        since = f"has been unreachable for {_duration(lb.lost_s)}" if lb.lost_s else "is unreachable"
        cause = f" ({lb.reason})" if lb.reason else ""
        risk = " One more failure would end the quorum." if cluster.quorum and cluster.spare_voters <= 0 else ""
        if cluster.quorum and cluster.is_alone:
            risk = f" Meanwhile, {cluster.reporting[0].name} has no partner."
        replace = "If the machine is lost for good, replace it as docs/RECOVERY.md describes."
        step = replace if cluster.quorum else _recovery_step(cluster)
        yield absent(f"{since}{cause}.{risk}", f"Check gale-lb there. {step}".strip())
    elif lb.role == SLOW:
        text = f"{subject} is slow or behind a firewall, or has just stopped: its API is silent ({lb.reason})."
        step = "If this lasts, open gale's ports there as docs/NETWORKS.md lists them, and check that machine's load."
        yield Problem(impact, text, step)
    elif lb.role == IGNORED:
        yield absent(f"is ignored: {lb.reason}.", read_log)
    elif lb.reason:
        yield Problem(Impact.NONE, f"{subject}: {lb.reason}.", "Compare the files with gale-ctl config diff.")
    if lb.role == "learner" and cluster.recover_on and cluster.spare_voters < 0:
        yield absent("cannot vote until a leader has sent it the Raft log.", _recovery_step(cluster))
    if reasons := [reason for reason in lb.not_ready_reasons if reason not in lb.problems.values()]:
        text = f"{subject} is not ready for traffic: {'; '.join(reasons)}."
        yield Problem(impact, text, read_log, code=causes.NOT_READY, where=[lb.name])


def _reported_problem(cluster: ClusterFacts, lb: LoadBalancerHealth, code: str, text: str) -> Problem:
    kind = PROBLEM_KINDS.get(code, FAILED_JOB)
    if code == "interfaces" and KNOWN_BY in text:
        code, kind = causes.OWN_ADDRESS, LOST_OWN_ADDRESS
    elif code == "interfaces" and len(lb.attachments) == 1 and lb.servers_lost and cluster.reporting == [lb]:
        code = causes.UNPLUGGED
    remedy = kind.advice(cluster.quorum, has_partner=len(cluster.reporting) > 1)
    remedy = f"{remedy} See {kind.manual}." if kind.manual else remedy
    problem = Problem(
        Impact.NONE if kind.is_harmless or (kind.is_local and cluster.is_standby(lb)) else Impact.IN_DOUBT,
        f"On {lb.name}: {text.removesuffix('.')}.",
        "Wait for a few seconds." if text == LOADING else remedy,
        code=code,
        where=[lb.name],
    )
    if code == "answers":  # Before 0.7, a load balancer does not say which services it means.
        concerns = set(lb.unanswered) or {service.name for service in cluster.services}
        is_rejected = not _REJECTIONS.isdisjoint(lb.unanswered.values())
        return problem._replace(code=causes.REJECTED_FLOWS if is_rejected else code, concerns=concerns)
    if code == "source address":
        concerns = {service.name for service in cluster.services if service.mode == "l4"}
        names = [service.name for service in cluster.services_only_through(lb) if service.name in concerns]
        # With several addresses, the report does not say which of them has the broken source.
        names = names if len(lb.holds) == 1 else [name for name in names if name in lb.unanswered]
        impact = Impact.NOT_SERVED if names else problem.impact
        return problem._replace(impact=impact, services=names, concerns={*names, *concerns & lb.unanswered.keys()})
    return problem


def _servers_lost(cluster: ClusterFacts, lb: LoadBalancerHealth) -> Problem:
    """Describe a load balancer without a quorum that hears no server. Silent agents alone prove no outage."""
    is_everywhere = all(other.servers_lost for other in cluster.reporting) and not cluster.addresses
    services = {service.name for service in (cluster.services if is_everywhere else cluster.services_only_through(lb))}
    names = sorted(services if lb.servers_lost == CHECKS else services & lb.unanswered.keys())
    finding = "answers the checks of" if lb.servers_lost == CHECKS else "sends heartbeats to"
    text = "Without a quorum, it keeps the servers in use and shows their last known state."
    return Problem(
        Impact.NOT_SERVED if names else Impact.NONE if cluster.is_standby(lb) else Impact.IN_DOUBT,
        text if "server reach" in lb.problems else f"No server {finding} {lb.name}. {text}",
        f"Check the servers, and the private link and routes of {lb.name}.",
        names,
        causes.SERVERS_LOST,
        [lb.name],
        services | lb.unanswered.keys(),
    )


def _member_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    """Yield the failed members. One that fails in many services for the same reason is one problem."""
    only_ejected = {service.name for service in cluster.services if not service.states.get(FAILED)}

    def problem(text: str, step: str, services: list[str]) -> Problem:
        code = causes.EJECTED_MEMBER if only_ejected.issuperset(services) else causes.FAILED_MEMBER
        return Problem(Impact.NONE, text, step, code=code, concerns=set(services))

    names: dict[tuple[str, str], list[str]] = {}
    for service in cluster.services:
        failed = service.states.get(FAILED, 0) + service.states.get(EJECTED, 0)
        if failed > len(service.failures):
            text = f"Service {service.name} has {counted(failed, 'failed member')}."
            yield problem(text, f"See why with gale-ctl service show {service.name}.", [service.name])
        for failure in sorted(service.failures.items()):
            names.setdefault(failure, []).append(service.name)
    for (member, reason), services in names.items():
        text = f"Member {member} has failed in {join_some(services, 3)}: {reason}."
        yield problem(text, f"Check that server. gale-ctl service show {services[0]} lists all members.", services)


def _duration(seconds: int) -> str:
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7_200 else f"{seconds // 3_600} h"
