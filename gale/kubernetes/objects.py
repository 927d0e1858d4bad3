"""The fields of Kubernetes' objects that gale reads. All others are dropped, which keeps large clusters small."""

from collections.abc import Container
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
    name: str = ""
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

    def address(self, version: int, refused: Container[str] = ()) -> str:
        """Return its first address of this IP version that is not among `refused`; empty if it has none."""
        for each in sorted(self.status.addresses, key=lambda each: each.get("type") != "InternalIP"):
            with suppress(ValueError):
                address = (node_address if version == 4 else own_address6)(each.get("address"))
                if address not in refused:
                    return address
        return ""


class _Conditions(_Fields, frozen=True):
    ready: bool = True
    serving: bool = True
    terminating: bool = False


class _Endpoint(_Fields, frozen=True):
    addresses: tuple[str, ...]
    node_name: str = ""
    conditions: _Conditions = _Conditions()

    @property
    def serves(self) -> bool:
        """kube-proxy falls back on terminating pods that still serve."""
        return self.conditions.ready or (self.conditions.serving and self.conditions.terminating)


class _SlicePort(_Fields, frozen=True):
    name: str | None = None


class EndpointSlice(KubeObject, frozen=True):
    address_type: str = "IPv4"
    endpoints: tuple[_Endpoint, ...] | None = None
    ports: tuple[_SlicePort, ...] | None = None

    @property
    def served_ports(self) -> frozenset[str]:
        """The names of the Service's ports at which one of its pods serves."""
        serves = any(pod.serves for pod in self.endpoints or ())
        return frozenset(port.name or "" for port in self.ports or () if serves)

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
