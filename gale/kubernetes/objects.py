"""The fields of Kubernetes' objects that gale reads. All others are dropped, which keeps large clusters small."""

from contextlib import suppress
from typing import Any

from msgspec import Struct, field

from gale.core.services.keys import node_address, service_address
from gale.core.services.listed_node import own_address6

Json = dict[str, Any]
EXCLUDED = "node.kubernetes.io/exclude-from-external-load-balancers"


class _Fields(Struct, frozen=True, rename="camel"):
    pass


class _Metadata(_Fields, frozen=True):
    name: str
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    creation_timestamp: str = ""
    deletion_timestamp: str | None = None
    labels: dict[str, str] = field(default_factory=dict)
    annotations: dict[str, str] = field(default_factory=dict)


class KubeObject(_Fields, frozen=True):
    metadata: _Metadata

    @property
    def path(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.name}"


class KubePort(_Fields, frozen=True):
    port: int
    protocol: str = "TCP"
    node_port: int = 0


class _ServiceSpec(_Fields, frozen=True):
    type: str = ""
    ports: tuple[KubePort, ...] = ()
    load_balancer_class: str = ""
    load_balancer_ip: str = field(default="", name="loadBalancerIP")
    load_balancer_source_ranges: tuple[str, ...] = ()
    external_traffic_policy: str = "Cluster"
    health_check_node_port: int = 0
    session_affinity: str = "None"
    ip_families: tuple[str, ...] = ("IPv4",)
    ip_family_policy: str = "SingleStack"


class KubeService(KubeObject, frozen=True):
    spec: _ServiceSpec
    status: Json = field(default_factory=dict)

    @property
    def ingress(self) -> list[Json]:
        return self.status.get("loadBalancer", {}).get("ingress") or []

    @property
    def addresses(self) -> list[str]:
        """Those of its status."""
        found = []
        for each in self.ingress:
            with suppress(ValueError):
                found.append(service_address(each.get("ip")))
        return found


class _NodeStatus(_Fields, frozen=True):
    addresses: tuple[dict[str, str], ...] = ()


class KubeNode(KubeObject, frozen=True):
    status: _NodeStatus = _NodeStatus()

    @property
    def excluded(self) -> bool:
        return bool(self.metadata.deletion_timestamp) or EXCLUDED in self.metadata.labels

    def address(self, version: int) -> str:
        """Empty if it has none."""
        for each in sorted(self.status.addresses, key=lambda each: each["type"] != "InternalIP"):
            with suppress(ValueError):
                return (node_address if version == 4 else own_address6)(each["address"])
        return ""


class _Conditions(_Fields, frozen=True):
    ready: bool = True
    serving: bool = True
    terminating: bool = False


class _Endpoint(_Fields, frozen=True):
    addresses: tuple[str, ...]
    node_name: str = ""
    conditions: _Conditions = _Conditions()


class EndpointSlice(KubeObject, frozen=True):
    address_type: str = "IPv4"
    endpoints: tuple[_Endpoint, ...] | None = None

    @property
    def service(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.labels.get('kubernetes.io/service-name')}"


class KubeObjects(Struct):
    """Complete lists, each by path."""

    services: dict[str, KubeService]
    nodes: dict[str, KubeNode]
    slices: dict[str, EndpointSlice]

    def snapshot(self) -> "KubeObjects":
        return KubeObjects({**self.services}, {**self.nodes}, {**self.slices})
