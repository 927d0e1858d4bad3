"""Decides whether an owner's entries in gale's log were written for this cluster. It is pure.

Two clusters with the same `name` would otherwise remove each other's services. Each change names its cluster in `why`.
Version 0.4 named none, and the history forgets old changes, so the entries themselves are evidence too.
"""

from collections.abc import Collection

from gale.core.services.address_ranges import overlap
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.members import member_addresses
from gale.kubernetes.objects import Json, KubeObjects, KubeService
from gale.kubernetes.translate import ServiceLedger, stem

MARK = "cluster "


def cluster_mark(config: KubernetesConfig, objects: KubeObjects) -> str:
    """Return the `why` of this cluster's changes. The Service default/kubernetes has its own UID in each."""
    own = objects.services.get("default/kubernetes")
    of_class = f" class {config.load_balancer_class}" if config.load_balancer_class else ""
    return f"{MARK}{own.metadata.uid}{of_class}"[:150] if own else ""


def entries_belong_to_cluster(
    config: KubernetesConfig, objects: KubeObjects, ledger: ServiceLedger, mark: str, ranges: Collection[str]
) -> bool:
    """`mark` is that of the owner's last known change, if any. `ranges` are those of the owner's pools in the log."""
    own_mark, own_ranges = cluster_mark(config, objects), [text for pool in config.pools for text in pool.ranges]
    if not ranges or (mark and mark == own_mark):
        return True
    served = [each for each in objects.services.values() if _is_logged(each, ledger.logged.get(stem(config, each), []))]
    if any(each.spec.load_balancer_class == config.load_balancer_class for each in served):
        return True
    if not overlap([*own_ranges, *ranges]):
        return False
    if served or (mark and mark.split()[:2] == own_mark.split()[:2]):  # only the class has changed
        return True
    if mark:  # another cluster may hand over the same pools while it has no services
        return not ledger.logged and {*ranges} == {*own_ranges}
    members = {address for tables in ledger.logged.values() for each in tables for address in member_addresses(each)}
    return not members or any(node.address(4) in members for node in objects.nodes.values())


def _is_logged(service: KubeService, tables: list[Json]) -> bool:
    """Clusters often have Services of the same name, so the address and the node port must match too."""
    node_ports = {port.node_port for port in service.spec.ports}
    return any(
        {*each["addresses"]} & {*service.addresses}
        and (each["mode"] == "l2" or each.get("target_port", each["port"]) in node_ports)
        for each in tables
    )


def describe_name_conflict(config: KubernetesConfig) -> str:
    return (
        f'name = "{config.name}" is in use for another cluster: set another name in kubernetes.toml. If that cluster is'
        f" gone, remove its services with: gale-ctl apply --owner {config.owner} /dev/null"
    )
