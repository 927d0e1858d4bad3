"""Translates Kubernetes' objects into tables of gale's API, and into the status of each Service. It is pure."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import ip_network

from gale.core.services.keys import one_of, read_key, require
from gale.kubernetes.addresses import ADDRESSES, POOL, Allocator
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.objects import EXCLUDED, EndpointSlice, Json, KubeObjects, KubePort, KubeService

MODE, PROXY = "gale/mode", "gale/proxy-protocol"
ANNOTATIONS = (POOL, ADDRESSES, MODE, PROXY)
SOURCE_RANGES = "service.beta.kubernetes.io/load-balancer-source-ranges"
CONDITION = "gale/Served"
SERVED, REFUSED = "Served", "Refused"
STEM_MAX = 64 - len(".tcp-65535")


@dataclass
class ServiceLedger:
    """What earlier rounds have left. Services are called by their stem."""

    logged: dict[str, list[Json]] = field(default_factory=dict)  # the tables in gale's log
    refused: dict[str, str] = field(default_factory=dict)  # why gale-lb has refused other tables
    foreign: Collection[str] = ()  # addresses of other owners' services
    last_used: dict[str, float] = field(default_factory=dict)  # by address


@dataclass(frozen=True)
class Translation:
    service: KubeService
    tables: list[Json]  # one for each port
    addresses: list[str]
    reason: str  # of its condition and its Event
    message: str


def stem(config: KubernetesConfig, service: KubeService) -> str:
    """What the names of a Service's tables begin with."""
    whole = f"{config.name}.{service.metadata.namespace}.{service.metadata.name}"
    return whole if len(whole) <= STEM_MAX else f"{whole[: STEM_MAX - 17]}_{sha256(whole.encode()).hexdigest()[:16]}"


def translate(config: KubernetesConfig, objects: KubeObjects, before: ServiceLedger) -> dict[str, Translation]:
    """By stem, for each Service that is gale's. The older Service wins a conflict."""
    ours, foreign, slices = {}, [*before.foreign], defaultdict(list)
    for service in sorted(objects.services.values(), key=lambda each: (each.metadata.creation_timestamp, each.path)):
        if (service.spec.type, service.spec.load_balancer_class) == ("LoadBalancer", config.load_balancer_class):
            ours[stem(config, service)] = service
        else:
            foreign += service.addresses
    for each in objects.slices.values():
        slices[each.service].append(each)
    usable = [node for node in objects.nodes.values() if not node.excluded and node.address(4)]
    nodes, ipv6 = {node.metadata.name: node.address(4) for node in usable}, any(node.address(6) for node in usable)

    allocator, held, found = Allocator(config, foreign, before.last_used), {}, {}
    for name in sorted(ours, key=lambda name: (name not in before.logged, not ours[name].ingress)):
        logged = before.logged.get(name, [])
        held[name] = allocator.hold(ours[name], logged[0]["addresses"] if logged else ours[name].addresses)
        allocator.take(ours[name], logged)
    for name in held:
        service = ours[name]
        members = _members(config, service, nodes, slices[service.path])
        try:
            require(name not in before.refused, "gale-lb refuses it", None, before.refused.get(name, ""))
            pool, addresses = allocator.choose(service, held[name])
            tables = [each | members for each in _tables(name, service, pool.mode, addresses)]
            allocator.take(service, tables)
            found[name] = Translation(service, tables, addresses, *_remark(service, tables, bool(nodes), ipv6))
        except ValueError as error:
            kept = _still_right(name, service, before.logged.get(name, []), held[name])
            message = f"{error}{'; its earlier ports stay served' if kept else ''}"
            found[name] = Translation(service, [each | members for each in kept], held[name], REFUSED, message)
    return found


def _tables(name: str, service: KubeService, mode: str, addresses: list[str]) -> list[Json]:
    """Raises ValueError."""
    annotations, tables = service.metadata.annotations, []
    for each in annotations:
        known = each in ANNOTATIONS or not each.startswith("gale/")
        require(known, each, None, f"unknown annotation: there are {', '.join(ANNOTATIONS)}")
    mode = read_key(MODE, one_of("l4", "l2"), annotations.get(MODE, mode))
    proxy = read_key(PROXY, one_of("true", "false"), annotations.get(PROXY, "false")) == "true"
    require(not proxy or mode == "l4", PROXY, "true", "needs mode l4")
    for port in service.spec.ports:
        require(port.protocol in ("TCP", "UDP"), f"port {port.port}", port.protocol, "gale forwards TCP and UDP")
        rule = "l4 needs a node port: set allocateLoadBalancerNodePorts, or take mode l2"
        require(port.node_port or mode == "l2", f"port {port.port}", None, rule)
        table = {
            "name": _port_name(name, port),
            "addresses": addresses,
            "port": port.port,
            "protocols": [port.protocol.lower()],
            "mode": mode,
            "target_port": mode == "l4" and port.node_port,
            "affinity": service.spec.session_affinity == "ClientIP" and "client",
            "proxy_protocol": proxy and port.protocol == "TCP",
            "allow": _allowed(service),
        }
        tables.append({key: value for key, value in table.items() if value})
    return tables


def _port_name(name: str, port: KubePort) -> str:
    return f"{name}.{port.protocol.lower()}-{port.port}"


def _allowed(service: KubeService) -> list[str]:
    annotated = service.metadata.annotations.get(SOURCE_RANGES, "").replace(",", " ").split()
    return read_key("loadBalancerSourceRanges", _networks, service.spec.load_balancer_source_ranges or annotated)


def _networks(texts: Collection[str]) -> list[str]:
    return sorted({str(ip_network(text.strip(), strict=False)) for text in texts})


def _still_right(name: str, service: KubeService, logged: list[Json], held: list[str]) -> list[Json]:
    """The tables that outlive a refused edit. None may admit an excluded client, or lead to a freed node port."""
    ports = {_port_name(name, port): port.node_port for port in service.spec.ports}
    with suppress(ValueError):
        return [
            table
            for table in logged
            if table["name"] in ports
            and (table["mode"] == "l2" or table.get("target_port", table["port"]) == ports[table["name"]])
            and (table["addresses"], _networks(table.get("allow", ()))) == (held, _allowed(service))
        ]
    return []


def _members(
    config: KubernetesConfig, service: KubeService, nodes: Mapping[str, str], slices: list[EndpointSlice]
) -> Json:
    """The keys `nodes` and `check`. kube-proxy answers 503 while open connections can still finish."""
    check = {"http": "/healthz", "port": config.health_port, "drain_status": "503"}
    if service.spec.external_traffic_policy != "Local":
        return {"nodes": sorted({*nodes.values()}), "check": check}
    of_family = (each.endpoints or () for each in slices if each.address_type == service.spec.ip_families[0])
    pods = {pod.addresses: pod for endpoints in of_family for pod in endpoints if pod.node_name in nodes}.values()
    weights = Counter(nodes[pod.node_name] for pod in pods if pod.conditions.ready)
    if weights:
        check["port"] = service.spec.health_check_node_port
    else:  # that port counts only ready pods, but kube-proxy falls back on those that terminate
        weights = Counter(nodes[pod.node_name] for pod in pods if pod.conditions.serving and pod.conditions.terminating)
    # A node whose pods are starting is checked already. One whose pods terminate stays checked.
    members = [
        {"node": node, "weight": min(weights[node], 1_000)} if weights[node] else {"node": node, "drain": True}
        for node in sorted({nodes[pod.node_name] for pod in pods})
    ]
    return {"nodes": members, "check": check}


def _remark(service: KubeService, tables: list[Json], any_node: bool, any_ipv6: bool) -> tuple[str, str]:
    addresses, l4 = ", ".join(tables[0]["addresses"]), tables[0]["mode"] == "l4"
    if not any_node:
        return "NoNodes", f"every node is being deleted, lacks an IPv4 address, or has the label {EXCLUDED}"
    if l4 and ":" in addresses and not any_ipv6:
        return "NoNodes", f"no node has an IPv6 address, which l4 needs at {addresses}"
    if l4 and service.spec.external_traffic_policy == "Local" and not any("proxy_protocol" in each for each in tables):
        return "ClientHidden", f'served at {addresses}, but l4 hides the client: set {MODE}: l2 or {PROXY}: "true"'
    return SERVED, f"served at {addresses}"


def new_status(config: KubernetesConfig, service: KubeService, found: Translation | None, now: str) -> Json | None:
    """A merge patch for the status; None if the status is right, or another controller's."""
    conditions = {each["type"]: each for each in service.status.get("conditions") or ()}
    old = conditions.pop(CONDITION, {})
    if found is None:  # the API server removes the address by itself when the type changes
        return {"conditions": [*conditions.values()]} if old and service.spec.type != "LoadBalancer" else None
    # With VIP, kube-proxy takes packets for the address itself: l2 needs that, but they would lack the PROXY header.
    mode = "Proxy" if any("proxy_protocol" in each for each in found.tables) else config.ip_mode
    mode = "VIP" if any(each["mode"] == "l2" for each in found.tables) else mode
    ingress = [{"ip": address, "ipMode": mode} for address in found.addresses]
    served = str(found.reason not in (REFUSED, "NoNodes"))
    new = {"type": CONDITION, "status": served, "reason": found.reason, "message": found.message[:1_000]}
    new["lastTransitionTime"] = old["lastTransitionTime"] if old.get("status") == served else now
    if new == old and ingress == [{"ipMode": mode} | each for each in service.ingress]:  # old servers drop ipMode
        return None
    return {"loadBalancer": {"ingress": ingress}, "conditions": [*conditions.values(), new]}
