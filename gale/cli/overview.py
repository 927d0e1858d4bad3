"""Collects what `gale-ctl status` and `top` show first, and has the core judge it.

The verdict is reached here and not in gale-lb, so that it is the same for load balancers of every version. Where an
older one does not send a field, it is derived from those that it does send.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from gale.cli.command import Session
from gale.core.state.phase import Phase
from gale.core.status.terms import FAILED, FAILURES_MAX, HEALTHY, ServiceRow
from gale.core.status.verdict import Impact, Problem
from gale.errors import RemoteError, UnknownCallError
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.verdict import held_addresses, load_balancer_names, role_of, verdict_of

Plain = Mapping[str, Any]


async def fetch_overview(session: Session, strong: bool = False) -> dict[str, Any]:
    """Return the cluster's status, with its services, the verdict and the problems added. Raises RemoteError."""
    gaps: list[Problem] = []

    async def listed(method: str, request: Any, field: str) -> list[dict[str, Any]]:
        try:
            return [to_dict(entry) for entry in getattr(await session.ask(method, request), field)]
        except UnknownCallError:  # Version 0.2.0 has no floating addresses.
            return []
        except RemoteError as error:
            gaps.append(Problem(Impact.IN_DOUBT, f"The {field} could not be listed: {error}.", "Try again."))
            return []

    if strong:
        await session.cluster_status(strong=True)
    cluster, services, addresses = await asyncio.gather(
        session.cluster_status(),
        listed("GetServices", pb.GetServicesRequest(ask_others=True), "services"),
        listed("GetAddresses", pb.GetAddressesRequest(), "addresses"),
    )
    return overview(cluster, services, addresses, gaps)


def overview(
    cluster: Plain, services: Sequence[Plain], addresses: Sequence[Plain], gaps: Sequence[Problem] = ()
) -> dict[str, Any]:
    """Combine the responses of GetClusterStatus, GetServices and GetAddresses."""
    names = load_balancer_names(cluster["load_balancers"])
    rows = [service_row(service, cluster["nodes"]) for service in services]
    verdict = verdict_of(cluster, rows, addresses, gaps)
    holds = [held_addresses(cluster, lb) for lb in cluster["load_balancers"]]
    routed = {address["address"]: address["public"] for address in addresses if address["routed"]}
    # `holds` still shows that addresses float if they could not be listed.
    others_float = len(addresses) > len(routed) or (not addresses and any(holds))
    return {
        **verdict.as_dict(),
        **cluster,
        "load_balancers": [
            {**lb, "name": names[lb["address"]], "holds": held, "serving": role_of(lb, held, routed, others_float)}
            for lb, held in zip(cluster["load_balancers"], holds, strict=True)
        ],
        "services": [
            {**row._asdict(), **{key: service[key] for key in ("port", "ports", "protocols", "at_limit")}}
            for row, service in zip(rows, services, strict=True)
        ],
    }


def service_row(service: Plain, nodes: Sequence[Plain] = ()) -> ServiceRow:
    """Return the health of a service. Before 0.6, only the nodes say which members have failed."""
    name, states, failures = service["name"], service["states"], service["failures"]
    if not states:
        unused = service["nodes"] - service["routing"]
        failed = [node for node in nodes if name in node["failed_in"] or _has_failed_in(node, name)][:unused]
        count = service["failed"] or len(failed)
        states = {HEALTHY: service["routing"], FAILED: count, "not in use": max(0, unused - count)}
        failures = {node["id"]: node["reason"] or "it misses its checks" for node in failed[:FAILURES_MAX]}
    return ServiceRow(
        name, service["addresses"], states, failures, service["mode"], service["stays_on"], service["waits_for"]
    )


def _has_failed_in(node: Plain, service: str) -> bool:
    """Decide this for a load balancer before 0.5, which does not send `failed_in`."""
    return node["phase"] == Phase.FAILED and not node["failed_in"] and service in (node["services"] or [service])
