"""Sets up a site's routes: default routes through two routers, and a table for each load balancer interface."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network

from gale.errors import LabError
from gale_lab import switch_ports
from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import MANAGEMENT, Instance, InstanceRole, Link, Topology, network

FIRST_TABLE = 100


def build(topology: Topology) -> None:
    for lb in topology.lbs:
        for version in topology.layout.versions:
            _run(lb, version, _interface_tables(topology, lb, version))
    _route_by(topology, topology.routers)


def set_router(topology: Topology, router: Instance, *, works: bool) -> None:
    """Take a router down or bring it back, and update the other machines' routes as a routing protocol would."""
    will_work = {other: is_working(topology, other) for other in topology.routers}
    will_work[router] = works
    working = [other for other in topology.routers if will_work[other]]
    if not working:
        raise LabError(f"{router.name} is the last router that works: start the other one first")
    for link in router.links:
        switch_ports.plug(topology, router, link.interface, plugged=works)
    # The router could not resolve addresses while it was down, and would still report those as unreachable.
    run_command(namespace_command(router.namespace, ["ip", "neighbour", "flush", "all"]))
    _route_by(topology, working)


def is_working(topology: Topology, router: Instance) -> bool:
    return switch_ports.is_plugged(topology, router, topology.layout.front)


def _route_by(topology: Topology, routers: Sequence[Instance]) -> None:
    """Point the default routes of all other machines at these routers."""
    for instance in topology.instances:
        if instance not in topology.routers:
            for version in topology.layout.versions:
                _run(instance, version, _default_routes(topology, instance, routers, version))


def _interface_tables(topology: Topology, lb: Instance, version: int) -> Iterator[str]:
    """Yield the `ip` commands that make packets leave through the interface that has their source address."""
    for link in lb.links:
        own = network(link.segment.number, version)
        where = f"dev {link.interface} table {_table(lb, link)}"
        yield f"route add {own} {where}"
        for route in topology.routes(lb):
            if ip_address(route.gateway) in ip_network(own):
                yield f"route add {route.network} via {route.gateway} {where}"
        yield f"rule add from {link.address(version)} lookup {_table(lb, link)}"


def _default_routes(topology: Topology, instance: Instance, routers: Sequence[Instance], version: int) -> Iterator[str]:
    """Yield the `ip` commands that give an instance its default routes through these routers."""
    if instance in topology.remote_clients:  # Each remote client prefers a different router.
        routers = [routers[topology.remote_clients.index(instance) % len(routers)]]
    for link in instance.links:
        gateways = [gateway for router in routers if (gateway := router.address(link.segment, version))]
        hops = " ".join(f"nexthop via {gateway} dev {link.interface}" for gateway in gateways)
        if hops and link.interface != MANAGEMENT:
            yield f"route replace default {hops}"
        if hops and instance.role is InstanceRole.LOAD_BALANCER:
            yield f"route replace default table {_table(instance, link)} {hops}"


def _table(lb: Instance, link: Link) -> int:
    return FIRST_TABLE + lb.links.index(link)


def _run(instance: Instance, version: int, commands: Iterator[str]) -> None:
    if text := "".join(f"{command}\n" for command in commands):
        run_command(namespace_command(instance.namespace, ["ip", f"-{version}", "-batch", "-"]), text)
