"""Builds the status of the floating addresses from the replicated state and from each load balancer's own report."""

from gale.core.config.shared_config import FloatingAddress
from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.status.reports import answering_for
from gale.errors import RemoteError
from gale.rpc.management.status import Answers, rfc3339
from gale.rpc.v1 import api_pb2 as pb


def address_statuses(state: ClusterState, answers: Answers) -> list[pb.AddressStatus]:
    """Return the status of each floating address, in the order of the configuration."""
    return [_address_status(state, address, answers) for address in state.shared.floating]


def addresses_of(status: pb.AddressStatus) -> tuple[str, ...]:
    """Return every IP address that moves with a floating address."""
    return (status.address, *status.public, *status.source, *status.in_use)


def _address_status(state: ClusterState, address: FloatingAddress, answers: Answers) -> pb.AddressStatus:
    name = address.name
    floating = state.floating.get(name, Floating())
    reports = {lb: answer for lb, answer in sorted(answers.items()) if isinstance(answer, pb.LocalStatus)}
    answering = answering_for(name, answers)
    sender = floating.holder if floating.holder in answering else next(iter(answering), floating.holder)
    # Any load balancer may get the clients of a routed address, also one that is too old to report them.
    witnesses = reports.values() if address.routed else [answering[sender]] if answering else []
    evidence = [report.evidence.get(name) for report in witnesses]
    status = pb.AddressStatus(
        address=name,
        public=address.public,
        source=address.source,
        ranges=address.ranges,
        in_use=[ip for ip, parent in state.shared.ranged.items() if parent is address],
        holder=floating.holder,
        since=rfc3339(floating.since_ms) if floating.holder else "",
        lease_ms=answering[sender].leases[name] if answering else None,
        to=floating.to,
        cause=floating.cause if floating.to else "",
        prefer=address.prefer,
        behind=reports[sender].behind if sender in reports else None,
        replication={lb: report.replication[sender] for lb, report in reports.items() if sender in report.replication},
        answering=answering,
        answered_elsewhere=not answering and any(name in report.answered_elsewhere for report in reports.values()),
        routed=address.routed,
        candidacy={lb: _candidacy(name, answer) for lb, answer in answers.items()},
        evidence=next(filter(None, evidence), "" if set(evidence) == {""} else None),
        ineligible={lb: report.ineligible[name] for lb, report in reports.items() if name in report.ineligible},
    )
    conflicts = {ip: mac for report in reports.values() for ip, mac in report.conflicts.items()}
    status.conflicts.update({ip: conflicts[ip] for ip in addresses_of(status) if ip in conflicts})
    return status


def _candidacy(name: str, answer: pb.LocalStatus | RemoteError) -> str:
    if isinstance(answer, RemoteError):
        return "it is unreachable"
    return answer.candidacy.get(name) or f"it gives no reason (version {answer.version})"
