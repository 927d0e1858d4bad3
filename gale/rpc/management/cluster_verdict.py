"""Reaches the verdict inside gale-lb, from the same messages that gale-ctl would get. It does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Any

from gale.core.state.cluster_state import ClusterState
from gale.core.status.services import ServiceRows
from gale.core.status.terms import ServiceRow
from gale.core.status.verdict import Verdict
from gale.core.steps import at_once
from gale.errors import RemoteError
from gale.rpc.management.address_status import address_statuses
from gale.rpc.management.status import Answers, local_status, status_without_nodes, with_findings_of_all
from gale.rpc.to_dict import to_dict
from gale.rpc.verdict import verdict_of
from gale.types import LocalStatus


def cluster_verdict(
    state: ClusterState,
    own: LocalStatus,
    others: Answers,
    unheld: Mapping[str, str] | None = None,
    services: Sequence[ServiceRow] | None = None,
) -> Verdict:
    """Return the verdict of the load balancer whose status is `own`. `unheld` is the field of ClusterStatus.

    Describing the services may take long, so a caller on the event loop does that in steps and passes `services`.
    """
    if services is None:
        rows = ServiceRows(state, with_findings_of_all(own, others).reasons)
        at_once(rows.find_failures())
        services = [rows.summary(service)[0] for service in state.shared.services]
    answers = {**_with_unasked(state, own, others), own.address: local_status(own)}
    addresses = [to_dict(address) for address in address_statuses(state, answers)]
    return verdict_of({**describe_cluster(state, own, others), "unheld": unheld or {}}, services, addresses)


def describe_cluster(state: ClusterState, own: LocalStatus, others: Answers) -> dict[str, Any]:
    """Return the ClusterStatus without its nodes, as a dictionary."""
    return to_dict(status_without_nodes(state, local_status(own), _with_unasked(state, own, others)))


def _with_unasked(state: ClusterState, own: LocalStatus, others: Answers) -> Answers:
    unasked = {*state.load_balancers, *state.members} - {own.address}
    return {**dict.fromkeys(unasked, RemoteError("it is not in this load balancer's lb.toml")), **others}
