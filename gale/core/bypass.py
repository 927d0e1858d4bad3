"""Decides which services leave their new connections to another program on this machine, such as HAProxy.

The operator asks for that with the key `bypass`. A new service also does it by itself, until it has a healthy member or
the program stops listening. A service that has taken its ports never gives them back by itself, because an outage of
its servers must not send clients to whatever else listens there.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from gale.core.first_verdict import expected_members
from gale.core.hosts import Host
from gale.core.shared_config import Service, SharedConfig
from gale.core.state import ClusterState, MemberState

_ANY = "0.0.0.0", "::"


def has_rival(service: Service, shared: SharedConfig, state: ClusterState, host: Host) -> bool:
    """Return whether a program on this machine listens for a service's clients, other than one of its members."""
    targets = dict(service.all_ports())
    sockets = {socket for socket in host.sockets if socket[1] in targets and socket[2] in service.protocols}
    for ip in host.addresses if sockets else ():
        names = {*state.addresses.get(ip, ()), *(name for name, node in shared.listed.items() if node.address == ip)}
        for served, member in (pair for name in names for pair in shared.members_on(name, ip, ())):
            ports = ({member.port} if member.port else set(targets.values())) if served.name == service.name else ()
            sockets = {socket for socket in sockets if socket[0] not in (ip, *_ANY) or socket[1] not in ports}
    return any(ip in (*(service.addresses or host.public), *_ANY) for ip, _, _ in sockets)


def has_never_served(state: ClusterState, service: Service) -> bool:
    """Return whether a service has members, of which none has ever passed a check."""
    members = expected_members(state, service)
    return bool(members) and all(member.node is None for member in members)


def is_ready(state: ClusterState, service: Service, awaits_check: Callable[[MemberState], bool]) -> bool:
    """Return whether a service has members for its clients, and none of them is merely presumed to be healthy."""
    routing = (member for member in state.members_of(service) if member.state == "routing")
    return bool(state.slot_owners(service.name)) and not any(map(awaits_check, routing))


def shares_port(service: Service, others: Iterable[Service]) -> bool:
    """Return whether one of the other services has a destination of this one, or may have it on some machine."""
    ports, addresses = dict(service.all_ports()), set(service.addresses)
    return any(
        port in ports
        for other in others
        if set(other.protocols) & set(service.protocols)
        if not (addresses and other.addresses) or addresses.intersection(other.addresses)
        for port, _ in other.all_ports()
    )


def with_bypasses(services: tuple[Service, ...], waiting: Collection[str]) -> tuple[Service, ...]:
    """Return the services with the value of `bypass` that applies now. The `waiting` ones are not ready yet.

    gale must answer a handshake before it knows the server name, so a port is bypassed only if all its services are.
    """
    active = [service for service in services if not service.bypass and service.name not in waiting]
    if len(active) == len(services):
        return services
    named = [service for service in active if service.server_names]
    return tuple(
        replace(service, bypass=not shares_port(service, active if service.server_names else named))
        if service.bypass or service.name in waiting
        else service
        for service in services
    )
