"""The routes of a site: default routes by two routers, and a routing table for each card of a load balancer."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network

from gale.errors import LabError
from gale.lab import switch_ports
from gale.lab.processes import namespace_command, run_command
from gale.lab.topology import MANAGEMENT, Instance, InstanceRole, Link, Topology, network

FIRST_TABLE = 100


def build(topology: Topology) -> None:
    for lb in topology.lbs:
        for version in topology.layout.versions:
            _run(lb, version, _interface_tables(topology, lb, version))
    _route_by(topology, topology.routers)


def set_router(topology: Topology, router: Instance, *, works: bool) -> None:
    """Let a router fail or return. The other machines' routes follow, as by a routing protocol."""
    working = [each for each in topology.routers if (works if each == router else is_working(topology, each))]
    if not working:
        raise LabError(f"{router.name} is the last router that works: start the other one first")
    for link in router.links:
        switch_ports.plug(topology, router, link.interface, plugged=works)
    _route_by(topology, working)


def is_working(topology: Topology, router: Instance) -> bool:
    return switch_ports.is_plugged(topology, router, topology.layout.front)


def _route_by(topology: Topology, routers: Sequence[Instance]) -> None:
    for instance in topology.instances:
        if instance not in topology.routers:
            for version in topology.layout.versions:
                _run(instance, version, _default_routes(topology, instance, routers, version))


def _interface_tables(topology: Topology, lb: Instance, version: int) -> Iterator[str]:
    """Packets from a card's address leave by that card."""
    for link in lb.links:
        own, where = network(link.segment.number, version), f"dev {link.interface} table {_table(lb, link)}"
        yield f"route add {own} {where}"
        for route in topology.routes(lb):
            if ip_address(route.gateway) in ip_network(own):
                yield f"route add {route.network} via {route.gateway} {where}"
        yield f"rule add from {link.address(version)} lookup {_table(lb, link)}"


def _default_routes(topology: Topology, instance: Instance, routers: Sequence[Instance], version: int) -> Iterator[str]:
    if instance in topology.remote_clients:  # each prefers another router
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
