"""Describes the machine that the import runs on, and guesses which of its interfaces and addresses gale should use."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import NamedTuple

from gale.importers.addresses import is_ip
from gale.importers.model import Imported


class Program(NamedTuple):
    """A Program is a script's text, which is empty for a binary, and what the user gale may do with the file."""

    text: str
    is_readable: bool = True
    is_executable: bool = True


@dataclass(frozen=True)
class Machine:
    """A Machine is what the importer knows about the future load balancer: its resolver, addresses and routes."""

    resolve: Callable[[str], str | None]  # This returns the IPv4 address of a host name.
    # These are the IPv4 addresses of each interface, except loopback.
    addresses: Mapping[str, Sequence[str]] = field(default_factory=dict)
    routes: Sequence[tuple[IPv4Network | IPv6Network, str]] = ()
    loopback: str = ""  # Local programs can reach a wildcard socket at this address too.
    resolve6: Callable[[str], str | None] = lambda _: None  # This returns the IPv6 address of a host name.
    program: Callable[[str], Program | None] = lambda _: None  # This reads the file at a path, if it can.
    # This returns the systemd service of a process. It is empty if the process has none, and None if that is unknown.
    unit_of: Callable[[str], str | None] = lambda _: None

    @cached_property
    def interface_with(self) -> Mapping[str, str]:
        """Return a mapping from each local address to its interface."""
        return {address: name for name, addresses in self.addresses.items() for address in addresses}

    def serves_ipv6(self, host: str) -> bool:
        """Return whether a server at this address or host name can be reached over IPv6."""
        return ":" in host if is_ip(host) else bool(self.resolve6(host))

    def interface_towards(self, address: str) -> str:
        """Return the interface that packets to an address leave through, or an empty string if there is no route."""
        node = ip_address(address)
        matching = [(network.prefixlen, name) for network, name in self.routes if node in network]
        return max(matching, key=lambda route: route[0])[1] if matching else ""

    def address_for_nodes(self, files: Sequence[Imported], public: str) -> str:
        """Return the local address that replaces 127.0.0.1 as the address of a server on this machine.

        It is the address on the interface that leads to the other servers. The result is empty if there is none.
        """
        hosts = (server.host for file in files for service in file.services for server in service.servers)
        others = (host for host in hosts if is_ip(host) and ":" not in host and not host.startswith(("127.", "0.")))
        interface = next(map(self.interface_towards, others), "") or public
        vips = {vip.address for file in files for vip in file.vips}
        return next((address for address in self.addresses.get(interface, ()) if address not in vips), "")

    def public_interfaces(self, files: Sequence[Imported]) -> Iterator[str]:
        """Yield the interfaces that clients may come from, the most likely first. Some of the names may be empty."""
        endpoints = [endpoint for file in files for service in file.services for endpoint in service.endpoints]
        vips = {vip.address: vip.interface for file in files for vip in file.vips}
        for endpoint in endpoints:
            yield endpoint.interface or vips.get(endpoint.address) or self.interface_with.get(endpoint.address, "")
        yield from vips.values()
        yield self.interface_towards("0.0.0.0")
        yield from self.interface_with.values()
        yield "eth0"
