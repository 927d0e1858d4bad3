"""Compares the status reports of the load balancers, to see whether they agree on the leader and on the nodes.

Each `missing_for_…` function checks one condition that callers wait for. It returns None if the condition holds, and
otherwise a short text that says why it does not.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class StatusReport:
    """A StatusReport is the result of polling one load balancer once: either its status or an error."""

    at_s: float
    server: str
    status: Mapping[str, Any] | None
    error: str | None


def host(address: str) -> str:
    return address.rpartition(":")[0] or address


def leader(reports: Iterable[StatusReport]) -> str | None:
    """Return the leader's private address, if all load balancers with a quorum name the same leader."""
    named = {report.status["leader"] for report in reports if report.status and report.status["quorum"]}
    only = named.pop() if len(named) == 1 else None
    return host(only) if only else None


def holder(reports: Iterable[StatusReport]) -> str | None:
    """Return the private address of the floating address's holder, according to the most up-to-date report."""
    statuses = [report.status for report in reports if report.status]
    if not statuses:
        return None
    newest = max(statuses, key=lambda status: int(status["applied_index"]))
    return next((host(lb["address"]) for lb in newest["load_balancers"] if lb.get("addresses")), None)


def waiting(reports: Iterable[StatusReport]) -> set[str]:
    """Return the names of the agents that wait for admission."""
    lbs = (lb for report in reports if report.status for lb in report.status["load_balancers"])
    return {entry.split()[0] for lb in lbs for entry in lb.get("waiting", ())}


def phases(report: StatusReport) -> dict[str, str]:
    """Return the phase of each node, by name, as one load balancer sees it."""
    return {node["id"]: node["phase"] for node in report.status["nodes"]} if report.status else {}


def own_entry(report: StatusReport) -> Mapping[str, Any] | None:
    """Return the entry that describes the reporting load balancer itself."""
    if report.status is None:
        return None
    entries = [entry for entry in report.status["load_balancers"] if host(entry["address"]) == host(report.server)]
    return entries[0] if entries else None


def missing_for_routing(
    reports: Mapping[str, StatusReport], servers: Iterable[str], nodes: Iterable[str]
) -> str | None:
    """Check that every server has a quorum, sends traffic to all these nodes, and is at the same generation."""
    for server in servers:
        report = reports.get(server)
        if report is None or report.status is None:
            return f"{host(server)} has not answered" + (f" ({report.error})" if report else "")
        if not report.status["quorum"]:
            return f"{host(server)} sees no quorum"
        seen = phases(report)
        for node in nodes:
            if seen.get(node) != "routing":
                return f"{node} is {seen.get(node, 'unknown')} on {host(server)}"
    return missing_for_agreement(reports, servers)


def missing_for_agreement(
    reports: Mapping[str, StatusReport], servers: Iterable[str], key: str = "generation"
) -> str | None:
    """Check that all servers report the same value of `key` for themselves.

    Use "generation" to compare what they forward, and "applied_index" to compare how much of the log they have applied.
    """
    values = {}
    for server in servers:
        report = reports.get(server)
        entry = own_entry(report) if report else None
        if entry is None:
            return f"{host(server)} has not answered"
        values[host(server)] = entry[key]
    if len(set(values.values())) > 1:
        return f"{key} differs: " + ", ".join(f"{server} has {value}" for server, value in values.items())
    return None


def missing_for_removal(reports: Mapping[str, StatusReport], servers: Iterable[str], node: str) -> str | None:
    """Check that none of the servers sends traffic to a node any more."""
    for server in servers:
        report = reports.get(server)
        if report is None or report.status is None:
            return f"{host(server)} has not answered"
        if phases(report).get(node) == "routing":
            return f"{node} still routes on {host(server)}"
    return None


def missing_for_leader(
    reports: Mapping[str, StatusReport], servers: Sequence[str], other_than: str | None
) -> str | None:
    """Check that all servers name the same leader, and that it is not `other_than`."""
    replies = [report for server in servers if (report := reports.get(server)) and report.status]
    named = leader(replies)
    if len(replies) < len(servers):
        return "not every load balancer has answered"
    if alone := [host(report.server) for report in replies if report.status and not report.status["quorum"]]:
        return f"{alone[0]} sees no quorum"
    if named is None:
        return "they do not agree on a leader"
    return f"{named} still leads" if named == other_than else None
