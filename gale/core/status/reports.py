"""Combines what the load balancers report about themselves into one account of the cluster.

The reports are taken at slightly different times, and some load balancers may not answer at all.
"""

from collections.abc import Mapping
from typing import Protocol, TypeVar

from gale.core.cluster.lost_majority import LogStatus, where_to_recover
from gale.core.state.cluster_state import ClusterState
from gale.core.status.load_balancers import LoadBalancerRow, RaftView, load_balancer_row
from gale.core.status.terms import IGNORED, UNREACHABLE
from gale.errors import RemoteError


class Report(RaftView, Protocol):
    """A Report is the status of one load balancer. The message LocalStatus explains the fields."""

    @property
    def address(self) -> str: ...
    @property
    def learner(self) -> bool: ...
    @property
    def birth(self) -> str: ...
    @property
    def last_term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def leases(self) -> Mapping[str, int]: ...
    @property
    def host_names(self) -> Mapping[str, str]: ...
    @property
    def not_serving(self) -> Mapping[str, str]: ...


R = TypeVar("R", bound=Report)

Answers = Mapping[str, Report | RemoteError]
"""Answers map the Raft address of each load balancer to its report, or to the reason why it did not answer."""


def sorted_reports(asked: R, others: Mapping[str, R | RemoteError]) -> list[R]:
    """Sort the reports, so that merging them gives the same result whichever load balancer is asked."""
    reports = [asked, *(answer for answer in others.values() if not isinstance(answer, RemoteError))]
    return sorted(reports, key=lambda report: report.address)


def host_names(asked: Report, others: Answers) -> dict[str, str]:
    """Return the host name of each load balancer, as far as any of them knows it."""
    return {lb: name for report in sorted_reports(asked, others) for lb, name in report.host_names.items() if name}


def reasons_by_node(asked: Report, others: Answers) -> dict[str, str]:
    """Return one reason for each node that some load balancer does not see serving."""
    return {name: why for report in sorted_reports(asked, others) for name, why in report.not_serving.items()}


def recovery_advice(state: ClusterState, asked: Report, others: Answers) -> tuple[str, str]:
    """Return where to run `gale-ctl cluster recover`, or else why it would refuse. With a quorum, both are empty."""
    if asked.quorum:
        return "", ""
    mine = LogStatus(asked.birth, asked.last_term, asked.last_index, asked.quorum, asked.learner)
    logs = {report.address: log_status(report, mine) for report in sorted_reports(asked, others)}
    best, obstacle = where_to_recover(asked.address, logs, state.roster.voters or (asked.address, *others))
    if not obstacle and best == asked.address and not state.reference:
        obstacle = "this load balancer has no log"
    if not obstacle and (silent := sorted(set(asked.connected) - logs.keys())):
        obstacle = f"{silent[0]} is still connected"
    return "" if obstacle else best, obstacle


def log_status(report: Report, mine: LogStatus) -> LogStatus:
    """Describe a load balancer's log. `mine` fills in what an old version does not report."""
    if not report.last_index:  # A version before 0.6 reports only what it has applied.
        return LogStatus(mine.birth, mine.last_term, report.applied_index, report.quorum, report.learner)
    return LogStatus(report.birth, report.last_term, report.last_index, report.quorum, report.learner)


def answering_for(name: str, answers: Mapping[str, R | RemoteError]) -> dict[str, R]:
    """Return the reports of the load balancers that answer for a floating address."""
    found = {
        lb: answer for lb, answer in answers.items() if not isinstance(answer, RemoteError) and name in answer.leases
    }
    # One leader's leases never overlap, so the address has moved between these reports.
    if all(report.quorum for report in found.values()) and len({report.leader for report in found.values()}) == 1:
        newest = max(found, key=lambda lb: found[lb].applied_index)
        return {newest: found[newest]}
    return dict(sorted(found.items()))


def reported_row(state: ClusterState, address: str, asked: Report, answers: Answers, now_ms: int) -> LoadBalancerRow:
    """Describe a load balancer, and correct its role by the answers. These include that of `asked`."""
    answer = answers[address]
    is_learner = not isinstance(answer, RemoteError) and answer.learner
    row = load_balancer_row(state, address, asked, now_ms, is_learner)
    # Load balancers compare configurations when they connect, so a mismatch is known even if there is no answer.
    if isinstance(answer, RemoteError) and address not in asked.ignored:
        return row._replace(role=UNREACHABLE, reason=str(answer))
    if answer is asked and (reason := _why_ignored(asked, answers)):
        return row._replace(role=IGNORED, reason=reason)
    return row


def held_addresses(row: LoadBalancerRow, asked: Report, answers: Answers) -> list[str]:
    """Return a load balancer's floating addresses. With a quorum, the log decides those that nobody answers for."""
    answer = answers[row.address]
    leases = () if isinstance(answer, RemoteError) else answer.leases
    leased = (name for name in leases if row.address in answering_for(name, answers))
    return sorted({*leased, *(name for name in row.addresses if asked.quorum and not answering_for(name, answers))})


def _why_ignored(asked: Report, answers: Answers) -> str:
    """Say why a majority ignores the load balancer that was asked, from its own point of view if it has one."""
    ignored_by = {
        address: asked.ignored.get(address) or answer.ignored[asked.address]
        for address, answer in sorted(answers.items())
        if not isinstance(answer, RemoteError) and asked.address in answer.ignored
    }
    if 2 * len(ignored_by) <= len(answers):
        return ""
    return f"{', '.join(ignored_by)} ignore it: {next(iter(ignored_by.values()))}"
