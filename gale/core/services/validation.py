"""The rules between services and floating addresses. Files, the API and the log share them."""

from collections import Counter
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from itertools import product

from gale.core.access.networks import NETWORKS_MAX
from gale.core.services.address_ranges import RANGED_MAX, overlap
from gale.core.services.change import SERVICES_MAX
from gale.core.services.keys import InvalidKeyError, require, within
from gale.core.services.listed_node import ListedNode
from gale.core.services.ports import ranges
from gale.core.services.service import OWN, FloatingAddress, Service, ip_version, is_address
from gale.core.shared_config import SharedConfig, SharedEntry, label
from gale.core.state import MAX_NODES
from gale.core.steps import Steps

LISTENERS_MAX = 32_767
ROUTED_LISTENERS_MAX = 255  # a flow then names its listener in one byte
FLOATING_MAX = 64  # leases of all of them fit into one datagram

Endpoint = tuple[str, int, str]
"""Address ("own": each load balancer's own), port, protocol."""


@dataclass(frozen=True, slots=True)
class Reserved:
    """What the load balancers use themselves. Only files know it."""

    endpoints: frozenset[Endpoint] = frozenset()  # for nodes, operators and each other
    load_balancers: tuple[str, ...] | None = None  # their private addresses; None: unknown
    agents: bool = True  # nodes with gale-node can check in


def validate_config(
    shared: SharedConfig,
    reserved: Reserved,
    describe: Callable[[SharedEntry], str],
    changed: Container[str] = (),
    others: Mapping[str, str] | None = None,
) -> Steps[None]:
    """Raises InvalidKeyError.

    called   what a refusal calls an entry
    changed  labels of the entries that a conflict is blamed on
    others   label -> owner, of entries that are not the caller's
    """

    def is_changed(entry: SharedEntry) -> bool:
        return label(entry) in changed

    for kind, count, maximum in (
        ("service", len(shared.services), SERVICES_MAX),
        ("floating_address", len(shared.floating), FLOATING_MAX),
        ("node", len(shared.listed), MAX_NODES),
    ):
        require(count <= maximum, kind, count, f"there are {count}: {maximum} are the most")
    count = sum(service.network_count for service in shared.services)
    rule = f"all services together list {count} networks: {NETWORKS_MAX} are the most"
    require(count <= NETWORKS_MAX, "allow and deny", None, rule)
    _require_floating(shared, reserved, describe)
    names, taken, routed = set[str](), dict[Endpoint, str](), bool(shared.routed)
    for service in sorted(shared.services, key=is_changed):
        with within(describe(service)):
            require(service.name not in names, "name", service.name, "is the name of another service")
            names.add(service.name)
            owner = (others or {}).get(label(service))
            whose = f"{service.name}, which belongs to {owner}" if owner else service.name
            taken.update(dict.fromkeys(_claim_endpoints(service, taken, reserved, routed), whose))
            for name in () if reserved.agents else service.by_node:
                rule = (
                    "no [[node]] has this name, and gale does not resolve host names: write the server's IPv4 address;"
                    " nodes with gale-node need the table [private_interface]"
                )
                require(name in shared.listed or is_address(name), "nodes", name, rule)
        _ = service.unredacted_pairs  # the hash is then quick
        yield
    seen: dict[tuple[str, str], ListedNode] = {}
    numbers = len(shared.listed)
    implied = [node for node in shared.listed.values() if label(node) not in shared.entries]
    for node in (*sorted(shared.nodes, key=is_changed), *implied):
        declared = label(node) in shared.entries
        with within(describe(node if declared else shared.services_naming(node.name, node.address)[0])):
            for key in ("name", "address", "address6"):
                if (value := getattr(node, key)) and (twin := seen.setdefault((key, value), node)) is not node:
                    raise InvalidKeyError(key, value, f"{describe(twin).rstrip(': ')} has it too: list each node once")
            numbers += _validate_node(shared, node)
        yield
    rule = f"there are {numbers} nodes and ports of members' own: {MAX_NODES} are the most"
    require(numbers <= MAX_NODES, "node", None, rule)


def _validate_node(shared: SharedConfig, node: ListedNode) -> int:
    """Returns how many ports of their own its members have."""
    for name in node.services:
        if (service := shared.by_name.get(name)) is None:
            rule = f"no service is called {name}: there are {', '.join(list(shared.by_name)[:20]) or 'none'}"
            raise InvalidKeyError("services", node.services, rule)
        named = not service.nodes or node.name in service.by_node or node.address in service.by_node
        require(named, "services", node.services, f"service {name} has a list of nodes without this one: add it there")
    requirements = shared.requirements(node.name, node.address)
    if not requirements.machine and not requirements.checks and any(shared.members_on(node.name, node.address)):
        whose = f"the services of {node.name}" if node.named_only else "its services"
        rule = f"{whose} use UDP alone, which tells nothing: write e.g. {{ ping = true }} or {{ tcp = 22 }}"
        raise InvalidKeyError("check", None, rule)
    return len(requirements.ports)


def _require_floating(shared: SharedConfig, reserved: Reserved, describe: Callable[[SharedEntry], str]) -> None:
    uses = Counter(address for each in shared.floating for address in (*each.public, *each.source))
    translated = {address: each.name for each in shared.services if each.mode == "l4" for address in each.addresses}
    routed, ranged = shared.routed, dict[FloatingAddress, list[str]]()
    for address, each in shared.ranged.items():
        ranged.setdefault(each, []).append(address)
    rule = f"services have {len(shared.ranged)} addresses inside ranges: {RANGED_MAX} are the most"
    require(len(shared.ranged) <= RANGED_MAX, "floating_address", None, rule)
    taken = [*{*uses, *(reserved.load_balancers or ())}]
    for position, each in enumerate(shared.floating):
        with within(describe(each)):
            _require_unused(each, uses, reserved.load_balancers)
            if each.ranges:
                rule = 'does not work with announce = "route": write a [[floating_address]] for each public address'
                require(not each.routed, "ranges", each.ranges, rule)
                taken += each.ranges
                if both := overlap(taken):
                    rule = "leave out other ranges, public addresses, sources and load balancers"
                    raise InvalidKeyError("ranges", each.ranges, f"{both[0]} overlaps {both[1]}: {rule}")
            alike = "all floating addresses are announced alike: remove it before public_interface.announce changes"
            require(each.routed == bool(routed), "public", each.public, alike)
            # With routes each source serves every public address, and there must be one.
            served = each.public if not each.routed else routed if each.source or not position else ()
            served += tuple(ranged.get(each, ()))
            _require_sources(each, {address: translated[address] for address in served if address in translated})


def _require_unused(floating: FloatingAddress, uses: Counter[str], load_balancers: tuple[str, ...] | None) -> None:
    require(floating.identifying_addresses, "public", [], 'name the address that clients use, e.g. "203.0.113.10"')
    for key, addresses in (("public", floating.public), ("source", floating.source)):
        for address in addresses:
            require(uses[address] == 1, key, address, "is used twice: each floating address has its own")
            own = "is a load balancer's own address: take one that no machine has"
            require(address not in (load_balancers or ()), key, address, own)
    if load_balancers is not None:
        known = f"must be one of load_balancer_quorum.addresses: {', '.join(load_balancers)}"
        require(floating.prefer in ("", *load_balancers), "prefer", floating.prefer, known)


def _require_sources(floating: FloatingAddress, translated: dict[str, str]) -> None:
    """Nodes of l4 answer to the source address, so there must be one of the clients' IP version."""
    for address, service in translated.items():
        rule = (
            f"service {service} is l4 and served at {address}: add an unused IPv{ip_version(address)} address of the"
            " private network, to which nodes answer"
        )
        require(ip_version(address) in map(ip_version, floating.source), "source", floating.source, rule)


def _claim_endpoints(service: Service, taken: dict[Endpoint, str], reserved: Reserved, routed: bool) -> list[Endpoint]:
    addresses, ports = service.addresses or (OWN,), [port for port, _ in service.all_ports()]
    count = len(taken) + len(addresses) * len(service.protocols) * len(ports)
    maximum, when = (ROUTED_LISTENERS_MAX, ' with announce = "route"') if routed else (LISTENERS_MAX, "")
    rule = f"with it there are {count} addresses, ports and protocols: {maximum} are the most{when}"
    require(
        count <= maximum, "ports" if service.ports else "name", ranges(ports) if service.ports else service.name, rule
    )
    endpoints = list(product(addresses, ports, service.protocols))
    for endpoint in endpoints:
        if endpoint in taken or endpoint in reserved.endpoints:
            told = " ".join(map(str, endpoint))
            rule = f"load balancers themselves listen there ({told}): take another"
            if endpoint in taken:
                rule = f"another service has this port and address ({told}): {taken[endpoint]}"
            key = "port" if endpoint[1] == service.port else "ports"
            raise InvalidKeyError(key, service.port if key == "port" else ranges(ports), rule)
    for address, _, _ in sorted(reserved.endpoints) if service.mode != "l4" else ():
        rule = f"{address} is a load balancer's private address, and in {service.mode} nodes take it too"
        require(address not in addresses, "addresses", service.addresses, rule)
    return endpoints
