"""Chooses the Nodes that become members of a Service's ports, and their health checks. The functions are pure."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass

from gale.core.config.service import KEEP, NODES_MAX
from gale.kubernetes.objects import EndpointSlice, Json, KubeNode, KubeService

PING = {"ping": True}
WEIGHT_MAX = 1_000


@dataclass(frozen=True)
class UsableNodes:
    """UsableNodes has the addresses of the Nodes that can be members in one mode."""

    ipv4: Mapping[str, str]  # The key is the Node's name.
    ipv6: Mapping[str, str]  # The key is the Node's IPv4 address.


def usable_nodes(nodes: Iterable[KubeNode], refused: Container[str]) -> UsableNodes:
    """Return the Nodes that can be members, without the `refused` addresses.

    If two Nodes report the same IPv6 address, the older one keeps it.
    """
    ipv4, by_ipv6 = dict[str, str](), dict[str, str]()
    for node in sorted(nodes, key=lambda node: (node.metadata.creation_timestamp, node.path)):
        if not node.excluded and (address := node.address(4, refused)):
            ipv4[node.metadata.name] = address
            by_ipv6.setdefault(node.address(6, refused), address)
    return UsableNodes(ipv4, {address: address6 for address6, address in by_ipv6.items() if address6})


@dataclass(frozen=True)
class MemberRules:
    """MemberRules holds everything that the members of all Services depend on."""

    nodes: Mapping[str, UsableNodes]  # The key is the mode.
    health_port: int  # This is kube-proxy's health port, or 0 if most Nodes do not respond there.
    failure_keys: bool  # Every load balancer knows the keys `on_failure` and `rise`.

    def completed(self, table: Json, service: KubeService, slices: list[EndpointSlice], logged: list[Json]) -> Json:
        """Return the table with `nodes`, `check` and `on_failure` added. `logged` has the Service's current tables."""
        table = {key: value for key, value in table.items() if key != "on_failure"}
        nodes, tcp = self.nodes[table["mode"]].ipv4, table["protocols"] == ["tcp"]
        # The kernel forwards open connections while kube-proxy restarts. UDP flows never end, so they must move.
        if tcp and self.failure_keys:
            table["on_failure"] = KEEP
        node_check = self._node_check(table, service)
        if service.spec.external_traffic_policy != "Local":
            return table | {"nodes": sorted({*nodes.values()})[:NODES_MAX], "check": node_check}

        endpoint_lists = (
            endpoint_slice.endpoints or ()
            for endpoint_slice in slices
            if endpoint_slice.address_type == service.spec.ip_families[0]
        )
        pods = {
            pod.addresses: pod for endpoints in endpoint_lists for pod in endpoints if pod.node_name in nodes
        }.values()
        ready = Counter(nodes[pod.node_name] for pod in pods if pod.conditions.ready)
        serving = Counter(nodes[pod.node_name] for pod in pods if pod.serves)
        previous_members = {address for logged_table in logged for address in member_addresses(logged_table)}
        members: list[Json] = []
        for node in sorted({nodes[pod.node_name] for pod in pods}):
            if ready[node]:
                members.append({"node": node, "weight": min(ready[node], WEIGHT_MAX)})
            # Its pods are terminating. They serve until a node with a ready pod has passed its check.
            elif serving[node]:
                members.append(
                    {"node": node, "weight": min(serving[node], WEIGHT_MAX), "backup": True, "check": node_check}
                )
            elif tcp and node in previous_members:  # It may still have open connections.
                members.append({"node": node, "drain": True, "check": node_check})
        return table | {"nodes": members[:NODES_MAX], "check": self._pods_check(service) or node_check}

    def _node_check(self, table: Json, service: KubeService) -> Json:
        """Return a check of the Node as a whole. kube-proxy answers 503 while open connections can still finish."""
        if self.health_port:
            return {"http": "/healthz", "port": self.health_port, "drain_status": "503"}
        tcp = [port for port in service.spec.ports if port.protocol == "TCP" and port.node_port]
        if not tcp or "IPv4" not in service.spec.ip_families:
            return PING
        return {"tcp": min(tcp, key=lambda port: port.port != table["port"]).node_port}

    def _pods_check(self, service: KubeService) -> Json | None:
        """Return a check that passes where kube-proxy knows of a ready pod, if load balancers can run one."""
        if "IPv4" not in service.spec.ip_families:  # Checks use IPv4, but kube-proxy then listens only on IPv6.
            return None
        # If a 503 drained the member at once, the last node could be removed before the log has made it a backup.
        more = {"rise": 1} if self.failure_keys else {"drain_status": "503"}
        return {"http": "/healthz", "port": service.spec.health_check_node_port, **more}


def address_of(member: str | Json) -> str:
    return member if isinstance(member, str) else str(member["node"])


def member_addresses(table: Json, draining: bool = True) -> list[str]:
    """Return the addresses of a table's members. With `draining`, this includes those that get no new flows."""
    return [
        address_of(member)
        for member in table.get("nodes", ())
        if draining or isinstance(member, str) or "drain" not in member
    ]


def missing_pods_reason(service: KubeService, table: Json, slices: list[EndpointSlice], nodes: Container[str]) -> str:
    """Return why no pod would reply at a table's port and addresses, or an empty string if one would.

    `nodes` has the names of the usable Nodes.
    """
    local = service.spec.external_traffic_policy == "Local"
    names = {
        port.name
        for port in service.spec.ports
        if [port.port, port.protocol.lower()] == [table["port"], *table["protocols"]]
    }
    for family in sorted({"IPv6" if ":" in address else "IPv4" for address in table["addresses"]}):
        fitting = [
            endpoint_slice
            for endpoint_slice in slices
            if endpoint_slice.address_type == family and names & endpoint_slice.served_ports
        ]
        if not fitting:
            return (
                f"no pod is ready for port {table['port']} over {family}: check the selector, targetPort and the pods"
            )
        if local and not any(
            pod.serves and pod.node_name in nodes
            for endpoint_slice in fitting
            for pod in endpoint_slice.endpoints or ()
        ):
            return "its ready pods run only on Nodes that are excluded or have no usable address"
    return ""
