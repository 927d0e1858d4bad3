"""Decides each Service's status: its addresses, and the condition that says whether a node serves it.

The functions are pure. "Condition" here means a Kubernetes status condition, not the type in gale/core/conditions.py.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace

from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.members import PING
from gale.kubernetes.objects import Json, KubeService
from gale.kubernetes.translate import CLIENT_HIDDEN, SERVED, Translation

CONDITION = "gale/Served"
PENDING, UNREACHABLE, NO_PODS, UNCHECKED = "Pending", "Unreachable", "NoPods", "Unchecked"
# The status is "False" for all other reasons.
STATUS_OF = {SERVED: "True", CLIENT_HIDDEN: "True", UNCHECKED: "Unknown"}


@dataclass
class Observations:
    """Observations has the problem of each table by name. It is empty if there is none, and missing if unknown."""

    routing: Mapping[str, str] = field(default_factory=dict)  # These come from gale-lb's checks and floating addresses.
    node_ports: dict[str, str] = field(default_factory=dict)  # These come from connections to the node ports.


def has_tcp_node_port(table: Json) -> bool:
    return bool(table["mode"] == "l4" and table["protocols"] == ["tcp"])


def condition_of(service: KubeService) -> Json:
    return next(
        (condition for condition in service.status.get("conditions") or () if condition["type"] == CONDITION), {}
    )


def apply_observations(config: KubernetesConfig, found: Translation, seen: Observations, overdue: bool) -> Translation:
    """Correct the reason of a committed Service if no node serves it. `overdue` means it was Pending for too long."""
    if found.reason not in (SERVED, CLIENT_HIDDEN):
        return found
    if found.missing_pods_reason:
        return replace(found, reason=NO_PODS, message=found.missing_pods_reason)
    results = [seen.routing.get(table["name"]) for table in found.tables]
    results += [seen.node_ports.get(table["name"]) for table in found.tables if has_tcp_node_port(table)]
    old, addresses = condition_of(found.service), ", ".join(found.addresses)
    was_served = old.get("reason") in STATUS_OF and found.service.addresses == found.addresses
    problem = next(filter(None, results), "")
    # An instance that has only just begun to write has no results yet.
    if problem or (None in results and not was_served):
        if problem and (overdue or was_served or old.get("reason") == UNREACHABLE):
            return replace(found, reason=UNREACHABLE, message=f"not served at {addresses}: {problem}")
        if old.get("reason") == UNREACHABLE:
            return replace(found, reason=UNREACHABLE, message=old.get("message", ""))
        return replace(
            found, reason=PENDING, message=f"waiting for a node to pass its check and answer for {addresses}"
        )
    if all(table["check"] == PING and not has_tcp_node_port(table) for table in found.tables):
        why = f"kube-proxy does not answer at port {config.health_port}, and the Service has no TCP node port to try"
        return replace(found, reason=UNCHECKED, message=f"forwarded at {addresses} to nodes that answer pings: {why}")
    return found


def new_status(config: KubernetesConfig, found: Translation, now: str) -> Json | None:
    """Return a merge patch for the status of a Service that gale manages, or None if the status is right."""
    service, old = found.service, condition_of(found.service)
    # With VIP, kube-proxy takes packets for the address itself: l2 needs that, but they would lack the PROXY header.
    mode = "Proxy" if any("proxy_protocol" in table for table in found.tables) else config.ip_mode
    mode = "VIP" if any(table["mode"] == "l2" for table in found.tables) else mode
    ingress = [{"ip": address, "ipMode": mode} for address in found.addresses]
    served = STATUS_OF.get(found.reason, "False")
    new = {"type": CONDITION, "status": served, "reason": found.reason, "message": found.full_message}
    new["lastTransitionTime"] = old["lastTransitionTime"] if old.get("status") == served else now
    if new == old and ingress == [{"ipMode": mode} | current for current in service.ingress]:  # old servers drop ipMode
        return None
    return {"loadBalancer": {"ingress": ingress}, "conditions": [*_other_conditions(service), new]}


def released_status(config: KubernetesConfig, service: KubeService, former: Container[str]) -> Json | None:
    """Return a merge patch that removes gale's address and condition from a Service that it no longer manages.

    Return None if the Service has neither, or if a second gale with another class serves it. `former` has the addresses
    that this owner has had in the log, which may lie outside the current pools.
    """
    old = condition_of(service)
    own_addresses = {address for address in service.addresses if config.pool_of(address) or address in former}
    others = [address for address in service.addresses if address not in own_addresses]
    written_by_another = others and (old.get("status") == "False" or others[0] in old.get("message", ""))
    if not old or (written_by_another and not own_addresses):
        return None
    ingress = [entry for entry in service.ingress if entry.get("ip") not in own_addresses]
    return {"loadBalancer": {"ingress": ingress or None}, "conditions": _other_conditions(service)}


def _other_conditions(service: KubeService) -> list[Json]:
    return [condition for condition in service.status.get("conditions") or () if condition["type"] != CONDITION]
