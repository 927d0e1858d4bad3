"""Decides which services leave their new connections to another program on this machine, such as HAProxy.

The operator asks for that with the key `bypass`. A new service also does it by itself if it finds such a program, until
it has a healthy member. After that it never gives its ports back by itself, because an outage of its servers must
not send clients to whatever else listens there.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from itertools import product

from gale.core.balancing.first_verdict import expected_members
from gale.core.config.shared_config import Service, SharedConfig
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState, MemberState

Destination = tuple[str, int, str]  # an address, a port and a protocol
_ANY = "0.0.0.0", "::"


def destinations(services: Iterable[Service], host: Host) -> set[Destination]:
    """Return where the clients of these services arrive on a machine."""
    return {
        destination
        for service in services
        for destination in product(service.addresses or host.public, dict(service.all_ports()), service.protocols)
    }


def with_local_listeners(
    services: Iterable[Service], shared: SharedConfig, state: ClusterState, host: Host
) -> set[str]:
    """Return the services for whose clients a program on this machine listens.

    One of their own members counts only if the operator has asked for a bypass, because it gets clients unchecked.
    """
    local = {(name, node.address) for name, node in shared.listed.items() if node.address in host.addresses}
    local |= {(name, ip) for ip in host.addresses for name in state.addresses.get(ip, ())}
    of_members = {
        (service.name, bound, member.port or target_port)
        for name, ip in local
        for service, member in shared.members_on(name, ip)
        if not service.bypass
        for bound, (_, target_port) in product((ip, *_ANY), service.all_ports())
    }
    return {
        service.name
        for service in services
        for ip, port, protocol in destinations([service], host)
        for bound in (ip, *_ANY)
        if (bound, port, protocol) in host.sockets and (service.name, bound, port) not in of_members
    }


def has_never_served(state: ClusterState, service: Service) -> bool:
    """Return whether a service has members, of which none has ever passed a check."""
    members = expected_members(state, service)
    return bool(members) and all(member.node is None for member in members)


def is_ready(state: ClusterState, service: Service, awaits_check: Callable[[MemberState], bool]) -> bool:
    """Return whether a service has members for its clients, and none of them is merely presumed to be healthy."""
    routing = (member for member in state.members_of(service) if member.state == "routing")
    return bool(state.slot_owners(service.name)) and not any(map(awaits_check, routing))


def at_ports_of(services: list[Service], others: Iterable[Service], host: Host) -> set[str]:
    """Return the services that share a destination with one of the others."""
    taken = destinations(others if services else (), host)
    return {service.name for service in services if destinations([service], host) & taken}


def with_bypasses(services: tuple[Service, ...], waiting: Collection[str], host: Host) -> tuple[Service, ...]:
    """Return the services with the value of `bypass` that applies now. The `waiting` ones are not ready yet.

    gale must answer a handshake before it knows the server name, so a port is bypassed only if all its services are.
    """
    wanted = {service.name: service for service in services if service.bypass or service.name in waiting}
    others = (service for service in services if service.name not in wanted)
    names = wanted.keys() - at_ports_of(list(wanted.values()), others, host)
    return tuple(old if old.bypass == (old.name in names) else replace(old, bypass=not old.bypass) for old in services)
