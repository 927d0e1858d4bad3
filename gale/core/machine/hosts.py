"""Describes the load balancers' own addresses and ports, so that operators can be warned about risky changes.

Examples are a service on a port that a local program uses, a service address that no machine has, and a ban that covers
the cluster itself. This module has the tests and some of the texts for such warnings. It rejects nothing.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_address, ip_interface, ip_network

from gale.core.config.shared_config import SharedConfig
from gale.core.machine.firewall import FilteredPorts
from gale.core.text.listing import join_some


@dataclass(frozen=True)
class Host:
    """A Host describes the machine of one load balancer."""

    address: str  # the load balancer's Raft address
    error: str = ""  # If it did not respond, this says why, and the other fields are empty.
    interfaces: tuple[str, ...] = ()  # its addresses with their prefix lengths, such as "10.0.0.2/24"
    public: tuple[str, ...] = ()  # where it serves the services that name no address
    sockets: frozenset[tuple[str, int, str]] = frozenset()  # address, port and protocol of its listening programs
    flows: Mapping[str, int] = field(default_factory=dict)  # the number of new flows so far, by service
    filtered: FilteredPorts = field(default_factory=dict)  # where its firewall may keep clients out

    @cached_property
    def networks(self) -> tuple[IPv4Interface | IPv6Interface, ...]:
        """Return the addresses in `interfaces` in parsed form, each with its prefix length."""
        return tuple(map(ip_interface, self.interfaces))

    @cached_property
    def addresses(self) -> frozenset[str]:
        return frozenset(str(interface.ip) for interface in self.networks)

    @cached_property
    def subnets(self) -> tuple[IPv4Network | IPv6Network, ...]:
        """Return the networks in which the machine has neighbours."""
        return tuple(
            dict.fromkeys(interface.network for interface in self.networks if interface.network.num_addresses > 1)
        )

    def listens_at(self, address: str, port: int, protocol: str) -> bool:
        """Return whether a program on this machine accepts the clients of this address and port."""
        bound = (address, "::") if ":" in address else (address, "::", "0.0.0.0")
        return address in self.addresses and any((local, port, protocol) in self.sockets for local in bound)


def fixed_addresses(shared: SharedConfig) -> dict[str, list[str]]:
    """Map each service address that is no floating address to its services. gale does not announce these."""
    floating = {*shared.floating_by_address, *shared.routed}
    services_by_address: dict[str, list[str]] = {}
    for service in shared.services:
        for address in service.addresses:
            if address not in floating:
                services_by_address.setdefault(address, []).append(service.name)
    return services_by_address


def is_on_link(address: str, hosts: Iterable[Host]) -> bool:
    """Return whether the address lies in a load balancer's subnet, where its neighbours look for it with ARP."""
    parsed = ip_address(address)
    return any(parsed in subnet for host in hosts for subnet in host.subnets)


def unassigned_address_warning(address: str, services: Sequence[str], hosts: Iterable[Host]) -> str:
    """Explain what it means for clients that no load balancer has a service's address."""
    fact = f"no load balancer has {address}, the address of service {join_some(services, 1)}"
    if not is_on_link(address, hosts):
        return f"{fact}: clients reach it only if your routers send that address to a load balancer"
    protocol = "neighbour discovery" if ":" in address else "ARP"
    return f"{fact}, so none answers {protocol} for it: make it a [[floating_address]], or add it to an interface"


def ban_warnings(networks: Iterable[str], hosts: Sequence[Host], machines: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each network whose ban would hit the cluster itself.

    `machines` maps further addresses of the cluster to what has them, such as "node web-1". A single client in the load
    balancers' subnet is an ordinary client, but a part of that subnet is worth a warning."""
    owners = {address: f"load balancer {host.address}" for host in hosts for address in sorted(host.addresses)}
    owners |= {address: owner for address, owner in machines.items() if address not in owners}
    parsed = sorted((ip.version, int(ip), str(ip)) for ip in map(ip_address, owners))
    subnets = {subnet: host.address for host in hosts for subnet in host.subnets}
    for text in networks:
        if "/" not in text:
            if text in owners:
                yield f"{text} is an address of {owners[text]}, whose own connections to services are dropped"
            continue
        network = ip_network(text)
        first = bisect_left(parsed, (network.version, int(network.network_address), ""))
        inside = [address for _, _, address in parsed[first : first + 1] if ip_address(address) in network]
        overlapping = (subnet for subnet in subnets if subnet.version == network.version and subnet.overlaps(network))
        if subnet := next(overlapping, None):
            yield f"{text} bans clients in {subnet}, the network of load balancer {subnets[subnet]}"
        elif inside:
            yield f"{text} contains {inside[0]} of {owners[inside[0]]}, whose own connections to services are dropped"
