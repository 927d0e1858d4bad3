"""Declares the fields of Kubernetes objects that gale reads. Dropping all others saves memory in large clusters."""

from collections.abc import Container
from contextlib import suppress
from typing import Any

from msgspec import Struct, field

from gale.core.config.keys import node_address, node_address6, service_address

Json = dict[str, Any]
EXCLUDED = "node.kubernetes.io/exclude-from-external-load-balancers"


class _Fields(Struct, frozen=True, rename="camel"):
    """This base class maps Python's field names to the camelCase names of Kubernetes."""


class _Metadata(_Fields, frozen=True):
    """This is the `metadata` of any object."""

    name: str
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    creation_timestamp: str = ""
    deletion_timestamp: str | None = None
    labels: dict[str, str] = field(default_factory=dict)
    annotations: dict[str, str] = field(default_factory=dict)


class KubeObject(_Fields, frozen=True):
    """A KubeObject is any Kubernetes object. Its path is "namespace/name"."""

    metadata: _Metadata

    @property
    def path(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.name}"


class KubePort(_Fields, frozen=True):
    """A KubePort is one port of a Service."""

    port: int
    name: str = ""
    protocol: str = "TCP"
    node_port: int = 0


class _ServiceSpec(_Fields, frozen=True):
    """This is the `spec` of a Service."""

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
    """A KubeService is a Kubernetes Service."""

    spec: _ServiceSpec
    status: Json = field(default_factory=dict)

    @property
    def ingress(self) -> list[Json]:
        return self.status.get("loadBalancer", {}).get("ingress") or []

    @property
    def addresses(self) -> list[str]:
        """Return the valid addresses in the Service's status."""
        addresses = []
        for ingress in self.ingress:
            with suppress(ValueError):
                addresses.append(service_address(ingress.get("ip")))
        return addresses


class _NodeStatus(_Fields, frozen=True):
    """This is the `status` of a Node."""

    addresses: tuple[dict[str, str], ...] = ()


class KubeNode(KubeObject, frozen=True):
    """A KubeNode is a Kubernetes Node."""

    status: _NodeStatus = _NodeStatus()

    @property
    def excluded(self) -> bool:
        return bool(self.metadata.deletion_timestamp) or EXCLUDED in self.metadata.labels

    def address(self, version: int, refused: Container[str] = ()) -> str:
        """Return its first address of this IP version that is not `refused`, if any. Internal addresses come first."""
        for entry in sorted(self.status.addresses, key=lambda entry: entry.get("type") != "InternalIP"):
            with suppress(ValueError):
                parse = node_address if version == 4 else node_address6
                address = parse(entry.get("address"))
                if address not in refused:
                    return address
        return ""


class _Conditions(_Fields, frozen=True):
    """These are the `conditions` of an endpoint."""

    ready: bool = True
    serving: bool = True
    terminating: bool = False


class _Endpoint(_Fields, frozen=True):
    """This is one endpoint of an EndpointSlice, which is usually a pod."""

    addresses: tuple[str, ...]
    node_name: str = ""
    conditions: _Conditions = _Conditions()

    @property
    def serves(self) -> bool:
        """Return whether it can get traffic. kube-proxy falls back on terminating pods that still serve."""
        return self.conditions.ready or (self.conditions.serving and self.conditions.terminating)


class _SlicePort(_Fields, frozen=True):
    """This is one port of an EndpointSlice."""

    name: str | None = None


class EndpointSlice(KubeObject, frozen=True):
    """An EndpointSlice lists some of the pods behind a Service."""

    address_type: str = "IPv4"
    endpoints: tuple[_Endpoint, ...] | None = None
    ports: tuple[_SlicePort, ...] | None = None

    @property
    def served_ports(self) -> frozenset[str]:
        """Return the names of the Service's ports at which one of these pods serves."""
        serves = any(pod.serves for pod in self.endpoints or ())
        return frozenset(port.name or "" for port in self.ports or () if serves)

    @property
    def service(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.labels.get('kubernetes.io/service-name')}"


class KubeObjects(Struct):
    """KubeObjects holds the complete lists of the objects that gale follows, each by path."""

    services: dict[str, KubeService]
    nodes: dict[str, KubeNode]
    slices: dict[str, EndpointSlice]

    def snapshot(self) -> "KubeObjects":
        return KubeObjects({**self.services}, {**self.nodes}, {**self.slices})
