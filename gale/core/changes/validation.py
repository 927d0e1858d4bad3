"""Validates a whole configuration, by the rules between services, floating addresses and nodes.

lb.toml, the API and the log all apply these rules.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, replace

from gale.core.config.address_ranges import RANGED_MAX, overlap
from gale.core.config.config_change import SERVICES_MAX, Change
from gale.core.config.endpoints import Endpoint, EndpointClaims
from gale.core.config.hostnames import DNS_PREFIX, HOSTNAMES_MAX
from gale.core.config.keys import InvalidKeyError, newest_addition, require, within
from gale.core.config.listed_node import ListedNode
from gale.core.config.networks import NETWORKS_MAX
from gale.core.config.server_names import SERVER_NAMES_MAX
from gale.core.config.service import OWN, FloatingAddress, Service, ip_version, is_address
from gale.core.config.shared_config import SharedConfig, SharedEntry, label
from gale.core.state.cluster_state import MAX_NODES, ClusterState
from gale.core.steps import Steps
from gale.core.versions import ROUTED_DSR_SINCE

FLOATING_MAX = 64  # The leases of this many addresses fit into one datagram.
_UDP_CHECKS = "write e.g. { ping = true } or { tcp = 22 }"


@dataclass(frozen=True, slots=True)
class Reserved:
    """Reserved describes what the load balancers use themselves. Only a file knows this, and the log does not."""

    endpoints: frozenset[Endpoint] = frozenset()  # These are where they listen for nodes, operators and each other.
    load_balancers: tuple[str, ...] | None = None  # These are their private addresses, or None if those are unknown.
    agents: bool = True  # Nodes that run gale-node can check in.


def require_known(state: ClusterState, change: Change) -> Steps[None]:
    """Raise InvalidKeyError if the change has a key or a value that one of the load balancers does not know.

    Only the proposer applies this rule. Once the change is in the log, the older replicas would already disagree.
    """
    for name, entry in {"node_health": change.shared.health, **change.shared.entries}.items():
        addition = newest_addition(entry)
        if reason := state.why_unsupported(addition.since, addition.what):
            raise InvalidKeyError(addition.key, addition.value, reason).inside(f"{name}: ")
        yield


def unchecked_services(shared: SharedConfig) -> Steps[dict[str, InvalidKeyError]]:
    """Return an error for each UDP service that has a listed server for which only other services have a check."""
    errors: dict[str, InvalidKeyError] = {}
    shared = _with_stand_ins(shared.written)
    is_possible = any("tcp" not in service.protocols and not service.check for service in shared.services)
    for node in shared.listed.values() if is_possible else ():
        for service, member in shared.members_on(node.name, node.address) if node.member_check else ():
            if not service.check_of(member, node.member_check):
                rule = f"it uses only UDP, which has no default check, and {node.name} has none: {_UDP_CHECKS}"
                errors.setdefault(service.name, InvalidKeyError("check", None, rule).inside(f"{label(service)}: "))
        yield
    return errors


def require_checks(state: ClusterState, after: SharedConfig) -> Steps[None]:
    """Raise InvalidKeyError if a change leaves a UDP service without a check.

    Only the proposer applies this rule. Versions before 0.10 lacked it, so their logs and their services stay valid.
    """
    if errors := (yield from unchecked_services(after)):
        known = (yield from unchecked_services(state.shared)) if state.config_in_log else {}
        if new := errors.keys() - known.keys():
            raise errors[min(new)]


def validate_config(
    shared: SharedConfig,
    reserved: Reserved,
    describe: Callable[[SharedEntry], str],
    changed: Container[str] = (),
    others: Mapping[str, str] | None = None,
    state: ClusterState | None = None,
) -> Steps[None]:
    """Validate a configuration in steps. Raises InvalidKeyError for the first rule that is broken.

    `describe` returns the name of an entry for messages. `changed` has the labels of the entries to blame for a
    conflict. `others` maps the labels of entries that are not the caller's to their owners. With a `state`, the
    rules are those that all of its load balancers know.
    """

    def is_changed(entry: SharedEntry) -> bool:
        return label(entry) in changed

    shared = shared.written
    for kind, count, maximum in (
        ("hostname", len(shared.hostnames), HOSTNAMES_MAX),
        ("service", len(shared.services), SERVICES_MAX),
        ("floating_address", len(shared.floating), FLOATING_MAX),
        ("floating_address.public", len(shared.default_addresses), 2 * FLOATING_MAX),
        ("node", len(shared.listed), MAX_NODES),
    ):
        require(count <= maximum, kind, count, f"there are {count}, and the limit is {maximum}")
    exempt = sum(len(service.exempt_clients) for service in shared.services)
    count = exempt + sum(service.network_count for service in shared.services)
    rule = f"all services together list {count} networks, and the limit is {NETWORKS_MAX}"
    require(count <= NETWORKS_MAX, "allow, deny and exempt_clients" if exempt else "allow and deny", None, rule)
    count = sum(len(service.server_names) for service in shared.services)
    rule = f"all services together list {count} names, and the limit is {SERVER_NAMES_MAX}: use wildcards"
    require(count <= SERVER_NAMES_MAX, "server_names", None, rule)
    _require_floating(shared, reserved, describe)
    names: set[str] = set()
    owners = {service.name: owner for service in shared.services if others and (owner := others.get(label(service)))}
    counts_dsr = bool(state and state.why_unsupported(ROUTED_DSR_SINCE))
    claims = EndpointClaims(reserved.endpoints, bool(shared.routed), owners, counts_dsr)
    for service in sorted(shared.services, key=is_changed):
        with within(describe(service)):
            require(service.name not in names, "name", service.name, "is the name of another service")
            names.add(service.name)
            yield from claims.claim(service)
            _require_no_own_address(service, reserved)
            for name in () if reserved.agents else service.by_node:
                rule = (
                    f"no [[node]] has this name: write the server's address, or {DNS_PREFIX}{name} for a host"
                    " name; nodes with gale-node need the table [private_interface]"
                )
                require(name in shared.listed or is_address(name) or shared.hostname_of(name), "nodes", name, rule)
        _ = service.unredacted_pairs  # Fill the cache in this step, so that computing the hash later is quick.
        yield
    seen: dict[tuple[str, str], ListedNode] = {}
    numbers = len(shared.listed)
    implied = [node for node in shared.listed.values() if label(node) not in shared.entries]
    stand_ins = _with_stand_ins(shared)
    implied += [node for node in stand_ins.nodes if node.name.startswith(DNS_PREFIX)]
    for node in (*sorted(shared.nodes, key=is_changed), *implied):
        declared = label(node) in shared.entries
        with within(describe(node if declared else shared.services_naming(node.name, node.address)[0])):
            for key in ("name", "address", "address6"):
                value = getattr(node, key)
                if value and (duplicate := seen.setdefault((key.removesuffix("6"), value), node)) is not node:
                    raise InvalidKeyError(
                        key, value, f"{describe(duplicate).rstrip(': ')} has it too: list each node once"
                    )
            numbers += _validate_node(stand_ins, stand_ins.listed[node.name] if node.hostname else node)
        yield
    rule = f"there are {numbers} nodes and members with their own port, and the limit is {MAX_NODES}"
    require(numbers <= MAX_NODES, "node", None, rule)


def _with_stand_ins(shared: SharedConfig) -> SharedConfig:
    """Return the configuration with one node for each use of a host name, to which the rules of nodes apply."""
    if not shared.hostnames:
        return shared
    nodes = [replace(node, hostname="", address=f"+{node.name}") if node.hostname else node for node in shared.nodes]
    members = (DNS_PREFIX + name for name in shared.hostnames)
    nodes += (ListedNode(name, name, named_only=True) for name in members if shared.services_naming(name, name))
    return replace(shared, nodes=tuple(nodes))


def _validate_node(shared: SharedConfig, node: ListedNode) -> int:
    """Validate a listed node against the services, and return how many ports of their own its members have."""
    for name in node.services:
        if (service := shared.by_name.get(name)) is None:
            rule = f"no service is called {name}: there are {', '.join(list(shared.by_name)[:20]) or 'none'}"
            raise InvalidKeyError("services", node.services, rule)
        named = not service.nodes or node.name in service.by_node or node.address in service.by_node
        require(named, "services", node.services, f"service {name} has a list of nodes without this one: add it there")
    requirements = shared.requirements(node.name, node.address)
    if not requirements.machine and not requirements.checks and any(shared.members_on(node.name, node.address)):
        subject = f"the services of {node.name}" if node.named_only else "its services"
        rule = f"{subject} use only UDP, which has no default check: {_UDP_CHECKS}"
        raise InvalidKeyError("check", None, rule)
    return len(requirements.ports)


def _require_floating(shared: SharedConfig, reserved: Reserved, describe: Callable[[SharedEntry], str]) -> None:
    """Check that no two floating addresses share an IP address, and that each has the sources that l4 needs."""
    uses = Counter(address for floating in shared.floating for address in {*floating.public, *floating.source})
    translated = {
        address: service.name for service in shared.services if service.mode == "l4" for address in service.addresses
    }
    routed = shared.routed
    ranged: dict[FloatingAddress, list[str]] = {}
    for address, floating in shared.ranged.items():
        ranged.setdefault(floating, []).append(address)
    rule = f"services have {len(shared.ranged)} addresses inside ranges, and the limit is {RANGED_MAX}"
    require(len(shared.ranged) <= RANGED_MAX, "floating_address", None, rule)
    taken = [*{*uses, *(reserved.load_balancers or ())}]
    for position, floating in enumerate(shared.floating):
        with within(describe(floating)):
            _require_unused(floating, uses, reserved.load_balancers)
            _require_own_sources_usable(floating, shared)
            if floating.ranges:
                rule = 'does not work with announce = "route": write a [[floating_address]] for each public address'
                require(not floating.routed, "ranges", floating.ranges, rule)
                taken += floating.ranges
                if both := overlap(taken):
                    rule = "leave out other ranges, public addresses, sources and load balancers"
                    raise InvalidKeyError("ranges", floating.ranges, f"{both[0]} overlaps {both[1]}: {rule}")
            alike = "is announced differently from the others: remove it before public_interface.announce changes"
            require(floating.routed == bool(routed), "public", floating.public, alike)
            if not floating.routed:
                served = floating.public
            elif floating.source or position == 0:
                served = routed  # With routes, each source serves every public address, and there must be one source.
            else:
                served = ()
            served += tuple(ranged.get(floating, ()))
            _require_sources(floating, {address: translated[address] for address in served if address in translated})


def _require_unused(floating: FloatingAddress, uses: Counter[str], load_balancers: tuple[str, ...] | None) -> None:
    require(floating.identifying_addresses, "public", [], 'name the address that clients use, e.g. "203.0.113.10"')
    for key, addresses in (("public", floating.public), ("source", floating.source)):
        for address in addresses:
            require(uses[address] == 1, key, address, "is used twice: each floating address has its own")
            own = "is a load balancer's own address: choose one that no machine has"
            require(address not in (load_balancers or ()), key, address, own)
    if load_balancers is not None:
        known = f"must be one of load_balancer_quorum.addresses: {', '.join(load_balancers)}"
        require(floating.prefer in ("", *load_balancers), "prefer", floating.prefer, known)


def _require_own_sources_usable(floating: FloatingAddress, shared: SharedConfig) -> None:
    """Check that the nodes' replies can reach the holder of a public address that is also the source."""
    for address in floating.own_sources:
        rule = 'is the public address too, which does not work with announce = "route": choose another source'
        require(not floating.routed, "source", address, rule)
        for service in shared.services:
            rule = (
                f"is the public address too, and service {service.name} is {service.mode}, so its nodes would take that"
                " address and keep their l4 replies: set source to another unused address in lb.toml, and reload"
            )
            require(service.mode == "l4" or address not in service.addresses, "source", address, rule)


def _require_sources(floating: FloatingAddress, translated: dict[str, str]) -> None:
    """Require a source address of the clients' IP version for each l4 service, because nodes reply to it."""
    for address, service in translated.items():
        rule = (
            f"service {service} is l4 and served at {address}: add an unused IPv{ip_version(address)} address of the"
            " private network, to which nodes reply"
        )
        require(ip_version(address) in map(ip_version, floating.source), "source", floating.source, rule)


def _require_no_own_address(service: Service, reserved: Reserved) -> None:
    for address, _, _ in sorted(reserved.endpoints) if service.mode != "l4" else ():
        rule = f"{address} is a load balancer's private address, and in {service.mode} nodes would need it too"
        require(address not in (service.addresses or (OWN,)), "addresses", service.addresses, rule)
