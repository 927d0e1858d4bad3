"""Converts what the limits of services have done to the messages of the API, and merges that of all load balancers."""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from gale.core.config.limits import REPORT
from gale.core.state.cluster_state import ClusterState
from gale.rpc.auth import called_by_node
from gale.rpc.v1 import api_pb2 as pb
from gale.types import LimitUsage

LISTED_MAX = 10_000
"""A load balancer reports this many members, and as many clients for each limit. Its services share them equally."""


def usage_messages(limits: Mapping[str, LimitUsage]) -> dict[str, pb.LimitUsage]:
    """Convert the usage of each service. The members with the fewest free places are listed first."""
    most, messages = max(1, LISTED_MAX // max(1, len(limits))), {}
    for service, usage in limits.items():
        fullest = heapq.nsmallest(most, usage.members.items(), key=lambda item: item[1][1] - item[1][0])
        members = [
            pb.LimitedMember(number=number, open=opened, maximum=maximum) for number, (opened, maximum) in fullest
        ]
        messages[service] = pb.LimitUsage(members=members, refusals=refusal_messages(usage, most))
    return messages


def refusal_messages(usage: LimitUsage, most_clients: int) -> dict[str, pb.Refusals]:
    """Describe each limit that has acted. A node must not learn the addresses of clients."""
    return {
        limit: pb.Refusals(
            refused=usage.refused.get(limit, 0),
            reported=usage.reported.get(limit, 0),
            clients=() if called_by_node.get() else usage.clients.get(limit, ())[:most_clients],
        )
        for limit in {*usage.refused, *usage.reported, *usage.clients}
    }


def merged_usage(answers: Iterable[pb.LocalStatus]) -> dict[str, LimitUsage]:
    """Return the usage of each service in the whole cluster."""
    parts: dict[str, list[pb.LimitUsage]] = {}
    for answer in answers:
        for service, usage in answer.limits.items():
            parts.setdefault(service, []).append(usage)
    return {service: _merged(usages) for service, usages in parts.items()}


def _merged(usages: Iterable[pb.LimitUsage]) -> LimitUsage:
    """Add up the refusals. A member's count includes replicated flows, so the largest one is that of the cluster."""
    members, clients = dict[int, tuple[int, int]](), dict[str, tuple[str, ...]]()
    refused, reported = Counter[str](), Counter[str]()
    for usage in usages:
        for member in usage.members:
            members[member.number] = max(members.get(member.number, (0, 0)), (member.open, member.maximum))
        for limit, refusals in usage.refusals.items():
            refused[limit] += refusals.refused
            reported[limit] += refusals.reported
            clients[limit] = tuple(sorted({*clients.get(limit, ()), *refusals.clients}))
    return LimitUsage(members, refused, reported, clients)


def limited_clients(state: ClusterState, limits: Mapping[str, LimitUsage], only: str) -> Iterator[pb.LimitedClient]:
    """Yield the recently limited clients of the service called `only`, or of all services if that is empty."""
    for name, usage in limits.items():
        if only in ("", name) and (service := state.shared.by_name.get(name)):
            for limit, clients in usage.clients.items():
                for client in clients:
                    yield pb.LimitedClient(
                        client=client, service=name, limit=limit, enforced=service.on_limit != REPORT
                    )
