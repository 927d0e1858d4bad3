"""Decides which addresses and ports gale serves."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain

from gale.core.config.endpoints import LISTENERS_MAX
from gale.core.config.keys import service_address
from gale.importers.machine import Machine
from gale.importers.model import BoundAddress, Effect, ForeignServer, ForeignService, PlanNotes, VrrpAddress

_RELAY = 'use a relay (docs/SERVICES.md, "Listening on loopback")'


class _Ports:
    """_Ports holds a set of ports for each address and protocol, as a bit mask."""

    def __init__(self) -> None:
        self._bits: dict[tuple[str, str], int] = defaultdict(int)

    def add(self, address: str, endpoint: BoundAddress) -> None:
        self._bits[address, endpoint.protocol] |= _bits(endpoint)

    def overlaps(self, address: str, endpoint: BoundAddress) -> bool:
        return bool(self._bits[address, endpoint.protocol] & _bits(endpoint))


def _bits(endpoint: BoundAddress) -> int:
    return (2 << endpoint.last_port) - (1 << endpoint.first_port)


class EndpointPlanner:
    """An EndpointPlanner hands out addresses and ports to services, so that no two of them overlap.

    `public` is the interface for clients. A service without an address is served on the `floating` addresses, or on
    those of `public` if there are none. These include the `vips` that keepalived puts there, also on a standby.
    """

    def __init__(
        self,
        machine: Machine,
        public: str,
        floating: Sequence[str],
        vips: Sequence[VrrpAddress],
        services: Sequence[ForeignService],
        notes: PlanNotes,
    ) -> None:
        self._machine = machine
        self._public = public
        self._notes = notes
        arriving = [vip.address for vip in vips if vip.interface in ("", public) and ":" not in vip.address]
        self._own = tuple(dict.fromkeys(floating or (*machine.addresses.get(public, ()), *arriving))) or ("",)
        self._interfaces = {**machine.interface_with, **{vip.address: vip.interface for vip in vips if vip.interface}}
        self._others = [address for address in machine.interface_with if address not in self._own]
        self._others += [vip.address for vip in vips if vip.address not in (*self._own, *self._others)]
        self._served = _Ports()
        self._named = _Ports()  # Some service binds these ports on a specific address.
        self._taken: set[tuple[str, BoundAddress]] = set()  # Each comes with its file.
        self._shared: set[tuple[str, BoundAddress]] = set()  # Services with server names have these.
        self._count = 0
        for service in services:
            for endpoint in _distinct(service.endpoints, self._own):
                if endpoint.address and endpoint.address in self._own:
                    self._named.add(endpoint.address, endpoint)

    def take(self, service: ForeignService, servers: Sequence[ForeignServer]) -> Iterator[BoundAddress]:
        """Reserve and yield those endpoints of a service that gale can serve and that are still free."""
        distinct = _distinct(service.endpoints, self._own)
        for endpoint in chain.from_iterable(map(self._narrowed, distinct)):
            text = f"{endpoint.address or '*'}:{endpoint.first_port}"
            try:
                if endpoint.address.startswith("127.") or endpoint.address in ("::1", "localhost"):
                    raise ValueError(f"gale does not listen on loopback: bind this machine's address, and {_RELAY}")
                endpoint = (
                    replace(endpoint, address=service_address(endpoint.address)) if endpoint.address else endpoint
                )
                if service.keys.mode == "l4":
                    self._require_server(endpoint, servers)
                self._occupy(endpoint, service)
            except ValueError as refusal:
                self._notes.add(service.file, endpoint.line, text, str(refusal))
                continue
            if difference := self._difference(endpoint):
                self._notes.add(service.file, endpoint.line, text, difference, Effect.DIFFERS)
            yield endpoint
        for endpoint in distinct:
            if not endpoint.address and not endpoint.interface and (loopback := self._machine.loopback):
                own = self._own[0] or "its public address"
                advice = (
                    f"programs on the load balancer itself must connect to {own} instead of {loopback}, or {_RELAY}"
                )
                self._notes.add(service.file, endpoint.line, f"*:{endpoint.first_port}", advice, Effect.DIFFERS)

    def _narrowed(self, endpoint: BoundAddress) -> list[BoundAddress]:
        """Limit a wildcard endpoint to the addresses that no other service binds explicitly, as sockets would."""
        left = [address for address in self._own if endpoint.address or not self._named.overlaps(address, endpoint)]
        if len(left) in (0, len(self._own)):
            return [endpoint]
        return [replace(endpoint, address=address) for address in left]

    def _require_server(self, endpoint: BoundAddress, servers: Sequence[ForeignServer]) -> None:
        """Raise ValueError unless a server has the endpoint's IP version, which mode l4 cannot change."""
        if ":" in endpoint.address:
            if not any(self._machine.serves_ipv6(server.host) for server in servers):
                raise ValueError("in mode l4, IPv6 clients need servers with IPv6: add those, and then the address")
        elif all(":" in server.host for server in servers):
            raise ValueError("in mode l4, IPv4 clients need servers with IPv4: add those, and then the address")

    def _occupy(self, endpoint: BoundAddress, service: ForeignService) -> None:
        """Reserve an endpoint. Raises ValueError with the reason if gale cannot serve it."""
        addresses = (endpoint.address,) if endpoint.address else self._own
        # Services with server names follow the others of their frontend, and share the endpoint with those.
        is_named = bool(service.keys.server_names)
        is_shared = is_named and (service.file, endpoint) in self._taken
        listeners = 2 if is_named and (service.file, endpoint) not in self._shared else 1
        count = self._count + listeners * len(addresses) * (endpoint.last_port - endpoint.first_port + 1)
        rivals = (self._served,) if endpoint.address else (self._served, self._named)
        if not is_shared and any(ports.overlaps(address, endpoint) for ports in rivals for address in addresses):
            raise ValueError("another line has this address and port")
        if count > LISTENERS_MAX:
            raise ValueError(f"gale serves {LISTENERS_MAX} addresses and ports at most")
        self._count = count
        self._taken.add((service.file, endpoint))
        if is_named:
            self._shared.add((service.file, endpoint))
        for address in addresses:
            self._served.add(address, endpoint)

    def _difference(self, endpoint: BoundAddress) -> str:
        """Return advice if some of the endpoint's clients would arrive where gale does not serve them."""
        interface = endpoint.interface or self._interfaces.get(endpoint.address)
        if interface and interface != self._public and endpoint.address not in self._own:
            return (
                f"gale serves it to clients that arrive on {self._public}: add {interface} to net_interface_public,"
                " and limit it with allow if it is not for everybody"
            )
        if not endpoint.address and not interface and self._others:
            return f"gale serves clients that arrive on {self._public}, and none at {', '.join(self._others[:5])}"
        return ""


def _distinct(endpoints: Sequence[BoundAddress], own: Sequence[str]) -> list[BoundAddress]:
    """Return the endpoints of a service, without duplicates and without those that its wildcard endpoint covers."""
    first: dict[tuple[str, int, int, str], BoundAddress] = {}
    for endpoint in endpoints:
        first.setdefault((endpoint.address, endpoint.first_port, endpoint.last_port, endpoint.interface), endpoint)
    return [
        endpoint
        for (address, *span), endpoint in first.items()
        if not (address and address in own and ("", *span) in first)
    ]
