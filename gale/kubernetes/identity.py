"""Decides whether the services under this controller's name in gale were written for this Kubernetes cluster.

That name is their owner in gale's configuration (owner.py). The functions here are pure.

Two clusters with the same `name` would otherwise remove each other's services. Each change therefore carries a mark in
its `why`, which names the cluster. Version 0.4 wrote no marks, and the history forgets old changes, so the entries
themselves count as evidence too.
"""

from collections.abc import Collection

from gale.core.config.address_ranges import overlap
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.members import member_addresses
from gale.kubernetes.objects import Json, KubeObjects, KubeService
from gale.kubernetes.translate import ServiceLedger, stem

MARK = "cluster "


def cluster_mark(config: KubernetesConfig, objects: KubeObjects) -> str:
    """Return the mark for this cluster's changes. It contains the UID of default/kubernetes, which is unique."""
    own = objects.services.get("default/kubernetes")
    of_class = f" class {config.load_balancer_class}" if config.load_balancer_class else ""
    return f"{MARK}{own.metadata.uid}{of_class}"[:150] if own else ""


def entries_belong_to_cluster(
    config: KubernetesConfig, objects: KubeObjects, ledger: ServiceLedger, mark: str, ranges: Collection[str]
) -> bool:
    """Return whether this cluster may change the owner's entries.

    `mark` is that of the owner's last known change, if any. `ranges` are those of the owner's pools in the log.
    """
    own_mark = cluster_mark(config, objects)
    own_ranges = [text for pool in config.pools for text in pool.ranges]
    if not ranges or (mark and mark == own_mark):
        return True
    served = [
        service
        for service in objects.services.values()
        if _is_logged(service, ledger.logged.get(stem(config, service), []))
    ]
    if any(service.spec.load_balancer_class == config.load_balancer_class for service in served):
        return True
    if not overlap([*own_ranges, *ranges]):
        return False
    if served or (mark and mark.split()[:2] == own_mark.split()[:2]):  # Only the class has changed.
        return True
    if mark:  # Another cluster may hand over the same pools while it has no services.
        return not ledger.logged and {*ranges} == {*own_ranges}
    members = {address for tables in ledger.logged.values() for table in tables for address in member_addresses(table)}
    return not members or any(node.address(4) in members for node in objects.nodes.values())


def _is_logged(service: KubeService, tables: list[Json]) -> bool:
    """Return whether these tables were made from this Service.

    Clusters often have Services of the same name, so the address and the node port must match too.
    """
    node_ports = {port.node_port for port in service.spec.ports}
    return any(
        {*table["addresses"]} & {*service.addresses}
        and (table["mode"] == "l2" or table.get("target_port", table["port"]) in node_ports)
        for table in tables
    )


def describe_name_conflict(config: KubernetesConfig) -> str:
    return (
        f'name = "{config.name}" is in use for another cluster: set another name in kubernetes.toml. If that cluster is'
        f" gone, remove its services with: gale-ctl apply --owner {config.owner} /dev/null"
    )
