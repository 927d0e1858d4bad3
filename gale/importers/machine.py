"""The load balancer that a file is imported on, and the choice of its interfaces."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network

from gale.core.services.service import is_address
from gale.importers.addresses import is_ip
from gale.importers.model import Imported


@dataclass(frozen=True)
class Machine:
    resolve: Callable[[str], str | None]  # the IPv4 address of a name
    addresses: Mapping[str, Sequence[str]] = field(default_factory=dict)  # IPv4, by interface, without loopback
    routes: Sequence[tuple[IPv4Network, str]] = ()

    @cached_property
    def interface_with(self) -> Mapping[str, str]:
        """By address."""
        return {address: name for name, addresses in self.addresses.items() for address in addresses}

    def interface_towards(self, address: str) -> str:
        """The interface by which packets leave; empty without a route."""
        node = IPv4Address(address)
        fitting = [(network.prefixlen, name) for network, name in self.routes if node in network]
        return max(fitting, key=lambda route: route[0])[1] if fitting else ""

    def address_for_nodes(self, files: Sequence[Imported], public: str) -> str:
        """Its own one beside the other servers, which stands in for 127.0.0.1; empty if it has none."""
        hosts = (server.host for file in files for service in file.services for server in service.servers)
        others = (host for host in hosts if is_address(host) and is_ip(host) and not host.startswith(("127.", "0.")))
        interface = next(map(self.interface_towards, others), "") or public
        vips = {each.address for file in files for each in file.vips}
        return next((address for address in self.addresses.get(interface, ()) if address not in vips), "")

    def public_interfaces(self, files: Sequence[Imported]) -> Iterator[str]:
        """Where clients may come from, the likeliest first. Some are empty."""
        endpoints = [endpoint for file in files for service in file.services for endpoint in service.endpoints]
        vips = {each.address: each.interface for file in files for each in file.vips}
        for endpoint in endpoints:
            yield endpoint.interface or vips.get(endpoint.address) or self.interface_with.get(endpoint.address, "")
        yield from vips.values()
        yield self.interface_towards("0.0.0.0")
        yield from self.interface_with.values()
        yield "eth0"
