"""Translates Kubernetes objects into the tables of gale's API. The functions are pure."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from ipaddress import ip_network

from gale.core.config.keys import one_of, read_key, require
from gale.core.config.networks import EVERYBODY
from gale.kubernetes.addresses import ADDRESSES, POOL, AddressRequest, Allocator
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.members import MemberRules, UsableNodes, missing_pods_reason, usable_nodes
from gale.kubernetes.objects import EXCLUDED, Json, KubeObjects, KubePort, KubeService

MODE, PROXY = "gale/mode", "gale/proxy-protocol"
ANNOTATIONS = (POOL, ADDRESSES, MODE, PROXY)
SOURCE_RANGES = "service.beta.kubernetes.io/load-balancer-source-ranges"
SERVED, CLIENT_HIDDEN, REFUSED, NO_NODES = "Served", "ClientHidden", "Refused", "NoNodes"
STEM_MAX = 64 - len(".tcp-65535")


@dataclass
class ServiceLedger:
    """The ServiceLedger holds what previous rounds have learned. It identifies a Service by its stem."""

    logged: dict[str, list[Json]] = field(default_factory=dict)  # These are the tables in gale's log.
    refused: dict[str, str] = field(default_factory=dict)  # This says why gale-lb has refused a Service's newer tables.
    # This says why gale-lb has refused a Node's address in a mode.
    unusable: dict[tuple[str, str], str] = field(default_factory=dict)
    foreign: Collection[str] = ()  # These are the addresses of other owners' services.
    last_used: dict[str, float] = field(default_factory=dict)  # The key is the address.
    # These are the UIDs of Services whose annotations for other load balancers were seen to change.
    edited: Collection[str] = ()
    health_port_usable: bool = True
    failure_keys: bool = False  # Every load balancer knows the keys `on_failure` and `rise`.

    def summary(self) -> object:
        """Return the parts that a commit can change, for comparison."""
        return self.logged, {*self.refused}, {*self.unusable}, self.failure_keys


@dataclass(frozen=True)
class Translation:
    """A Translation is what one Service becomes in gale, and what its status should say."""

    service: KubeService
    tables: list[Json]  # There is one for each port.
    addresses: list[str]
    reason: str  # This is the reason of its condition and its Event, provided that nodes serve the tables (status.py).
    message: str
    missing_pods_reason: str = ""
    note: str = ""  # This mentions an annotation that has no effect.

    @property
    def full_message(self) -> str:
        """Return the message of its condition and its Event."""
        return "; ".join(filter(None, (self.message[:700], self.note[:300])))


def stem(config: KubernetesConfig, service: KubeService) -> str:
    """Return the stem of a Service, which is how the names of its tables begin. A long one ends in a hash."""
    whole = f"{config.name}.{service.metadata.namespace}.{service.metadata.name}"
    return whole if len(whole) <= STEM_MAX else f"{whole[: STEM_MAX - 17]}_{sha256(whole.encode()).hexdigest()[:16]}"


def is_managed(config: KubernetesConfig, service: KubeService) -> bool:
    """Return whether gale is to serve a Service. A deleted one is excluded, even if a finalizer keeps it."""
    asked = service.spec.type, service.spec.load_balancer_class
    return asked == ("LoadBalancer", config.load_balancer_class) and not service.metadata.deletion_timestamp


def member_rules(config: KubernetesConfig, objects: KubeObjects, before: ServiceLedger) -> MemberRules:
    nodes = {
        mode: usable_nodes(
            objects.nodes.values(), {address for refused_mode, address in before.unusable if refused_mode == mode}
        )
        for mode in ("l4", "l2")
    }
    return MemberRules(nodes, config.health_port if before.health_port_usable else 0, before.failure_keys)


def translate(config: KubernetesConfig, objects: KubeObjects, before: ServiceLedger) -> dict[str, Translation]:
    """Return the translation of each managed Service by its stem. The older Service wins a conflict."""
    managed: dict[str, KubeService] = {}
    foreign = [*before.foreign]
    slices = defaultdict(list)
    for service in sorted(objects.services.values(), key=lambda item: (item.metadata.creation_timestamp, item.path)):
        if is_managed(config, service):
            managed[stem(config, service)] = service
        else:
            foreign += service.addresses
    for endpoint_slice in objects.slices.values():
        slices[endpoint_slice.service].append(endpoint_slice)
    managed = {
        name: managed[name]
        for name in sorted(managed, key=lambda name: (name not in before.logged, not managed[name].ingress))
    }

    # Services give up the addresses that they no longer ask for, so that two of them can swap. If one is then refused,
    # it keeps its addresses after all, and the others must be placed again.
    leaving = {*managed}
    while True:
        placed, refused = _allocate(config, managed, foreign, before, leaving)
        if not refused:
            break
        leaving -= refused

    rules = member_rules(config, objects, before)
    found = {}
    for name, translation in placed.items():
        service, pods = translation.service, slices[translation.service.path]
        tables = [rules.completed(table, service, pods, before.logged.get(name, [])) for table in translation.tables]
        found[name] = replace(translation, tables=tables)
        if translation.reason != REFUSED:
            nodes = rules.nodes[tables[0]["mode"]]
            reason, message = _reason_and_message(service, tables, nodes, before)
            lacking = next(
                filter(None, (missing_pods_reason(service, table, pods, nodes.ipv4) for table in tables)), ""
            )
            found[name] = replace(found[name], reason=reason, message=message, missing_pods_reason=lacking)
    return found


def _allocate(
    config: KubernetesConfig,
    managed: Mapping[str, KubeService],
    foreign: list[str],
    before: ServiceLedger,
    leaving: set[str],
) -> tuple[dict[str, Translation], set[str]]:
    """Give each Service its addresses, and its tables without members.

    Services in `leaving` do not reserve the addresses that they give up. The second result names those that gave one up
    in vain, because they were refused.
    """
    allocator = Allocator(config, foreign, before.last_used)
    asked = {}
    found = {}
    unused = set[str]()
    for name, service in managed.items():
        logged = before.logged.get(name, [])
        present = [*filter(config.pool_of, logged[0]["addresses"] if logged else service.addresses)]
        request, note = _request(config, service, present, before)
        given_up = {
            address for address in present if name in leaving and request.gives_up(address, config.pool_of(address))
        }
        held = allocator.hold(service, request, (address for address in present if address not in given_up))
        ports = {_port_name(name, port) for port in service.spec.ports}
        staying = [
            table | {"addresses": [*{*table["addresses"]} - given_up]} for table in logged if table["name"] in ports
        ]
        allocator.take(service, staying)
        asked[name] = request, note, held, given_up
    for name, service in managed.items():
        request, note, held, given_up = asked[name]
        try:
            require(name not in before.refused, "gale-lb refuses it", None, before.refused.get(name, ""))
            pool, addresses = allocator.choose(service, request, held)
            tables = _tables(name, service, pool.mode, addresses)
            allocator.take(service, tables)
            found[name] = Translation(service, tables, addresses, SERVED, "", note=note)
        except ValueError as error:
            kept = _tables_to_keep(name, service, before.logged.get(name, []), held)
            message = f"{error}{'; its earlier ports stay served' if kept else ''}"
            found[name] = Translation(service, kept, held, REFUSED, message, note=note)
            if given_up:
                unused.add(name)
    return found, unused


def _request(
    config: KubernetesConfig, service: KubeService, present: list[str], before: ServiceLedger
) -> tuple[AddressRequest, str]:
    """Return what a Service asks for, and a note if a part of that is ignored.

    An annotation for another load balancer moves an assigned address only when this process sees it change. Version 0.4
    ignored such annotations, and an upgrade must not move addresses that clients use.
    """
    request, own = AddressRequest.of(service), AddressRequest.of(service, foreign=False)
    edited = service.metadata.uid in before.edited
    if request == own or edited or not any(request.gives_up(address, config.pool_of(address)) for address in present):
        return request, ""
    key, remedy = (request.key, ADDRESSES) if request.text else (request.pool_key, POOL)
    return own, f"{key} is ignored, because the Service has another address already: set {remedy} to move it"


def _tables(name: str, service: KubeService, mode: str, addresses: list[str]) -> list[Json]:
    """Return one table for each port of a Service, without members. Raises ValueError."""
    annotations = service.metadata.annotations
    tables = []
    for annotation in annotations:
        known = annotation in ANNOTATIONS or not annotation.startswith("gale/")
        require(known, annotation, None, f"unknown annotation: there are {', '.join(ANNOTATIONS)}")
    mode = read_key(MODE, one_of("l4", "l2"), annotations.get(MODE, mode))
    proxy = read_key(PROXY, one_of("true", "false"), annotations.get(PROXY, "false")) == "true"
    require(not proxy or mode == "l4", PROXY, "true", "needs mode l4")
    for port in service.spec.ports:
        require(port.protocol in ("TCP", "UDP"), f"port {port.port}", port.protocol, "gale forwards TCP and UDP")
        rule = "l4 needs a node port: set allocateLoadBalancerNodePorts, or use mode l2"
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
    ranges = read_key("loadBalancerSourceRanges", _networks, service.spec.load_balancer_source_ranges or annotated)
    return ranges or list(EVERYBODY)  # Without ranges, the type LoadBalancer asks for all clients.


def _networks(texts: Collection[str]) -> list[str]:
    return sorted({str(ip_network(text.strip(), strict=False)) for text in texts})


def _tables_to_keep(name: str, service: KubeService, logged: list[Json], held: list[str]) -> list[Json]:
    """Return the tables that stay after a refused edit.

    A table is dropped if it would admit a client that is now excluded, or lead to a node port that was freed.
    """
    ports = {_port_name(name, port): port.node_port for port in service.spec.ports}
    with suppress(ValueError):
        return [
            table
            for table in logged
            if table["name"] in ports
            and (table["mode"] == "l2" or table.get("target_port", table["port"]) == ports[table["name"]])
            and (table["addresses"], _networks(table.get("allow", EVERYBODY))) == (held, _allowed(service))
        ]
    return []


def _reason_and_message(
    service: KubeService, tables: list[Json], nodes: UsableNodes, before: ServiceLedger
) -> tuple[str, str]:
    """Return the reason and the message for a Service that has tables."""
    addresses, mode = ", ".join(tables[0]["addresses"]), tables[0]["mode"]
    if not nodes.ipv4:
        refusal = next(
            (f"; gale-lb refuses {why}" for (refused_mode, _), why in before.unusable.items() if refused_mode == mode),
            "",
        )
        return (
            NO_NODES,
            f"every node is being deleted, lacks a usable IPv4 address, or has the label {EXCLUDED}{refusal}",
        )
    if mode == "l4" and ":" in addresses and not nodes.ipv6:
        return NO_NODES, f"no node has an IPv6 address, which l4 needs at {addresses}"
    local = service.spec.external_traffic_policy == "Local"
    if mode == "l4" and local and not any("proxy_protocol" in table for table in tables):
        return CLIENT_HIDDEN, f'served at {addresses}, but l4 hides the client: set {MODE}: l2 or {PROXY}: "true"'
    return SERVED, f"served at {addresses}"
