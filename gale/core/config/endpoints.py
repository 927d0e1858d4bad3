"""Decides which services may use an address, a port and a protocol, which together are called an endpoint.

An endpoint normally belongs to one service. Services with `server_names` can share one with each other, and with one
service without names, which gets the connections that no name matches.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import product

from gale.core.config.keys import InvalidKeyError, require
from gale.core.config.ports import ranges
from gale.core.config.server_names import NAME_ENTRIES_MAX, covering_wildcards, name_batches
from gale.core.config.service import OWN, Service
from gale.core.steps import Steps

LISTENERS_MAX = 32_767
ROUTED_LISTENERS_MAX = 255  # With routes, an l4 flow identifies its listener in one byte.

Endpoint = tuple[str, int, str]
"""An Endpoint is an address, a port and a protocol. The address "own" stands for each load balancer's own."""


def endpoints_of(service: Service) -> Iterator[Endpoint]:
    return product(service.addresses or (OWN,), (port for port, _ in service.all_ports()), service.protocols)


@dataclass(slots=True)
class _OwnedNames:
    """_OwnedNames holds the server names at one port. Each value maps an owner to one of its names and services."""

    listed: dict[str, dict[str, tuple[str, Service]]] = field(default_factory=dict)  # by the name itself
    covered: dict[str, dict[str, tuple[str, Service]]] = field(default_factory=dict)  # by a wildcard that covers it

    def add(self, name: str, service: Service, owner: str) -> tuple[str, Service] | None:
        """Add a name, and return a name of another owner that overlaps it, with its service, if there is one."""
        wildcards = list(covering_wildcards(name))
        self.listed.setdefault(name, {}).setdefault(owner, (name, service))
        for wildcard in wildcards:
            self.covered.setdefault(wildcard, {}).setdefault(owner, (name, service))
        for by_owner in (*map(self.listed.get, (name, *wildcards)), self.covered.get(name)):
            for other, overlapping in by_owner.items() if by_owner else ():
                if other != owner:
                    return overlapping
        return None


class EndpointClaims:
    """EndpointClaims gives services their endpoints and server names one after the other, and refuses conflicts.

    `reserved` has the endpoints at which load balancers listen themselves. `owners` maps the name of each service that
    is not the caller's to its owner. With `counts_dsr`, l2 and l3 count towards ROUTED_LISTENERS_MAX too, as they did
    before ROUTED_DSR_SINCE.
    """

    def __init__(self, reserved: Set[Endpoint], routed: bool, owners: Mapping[str, str], counts_dsr: bool) -> None:
        self._counts_dsr = counts_dsr
        self._reserved = reserved
        self._routed = routed
        self._owners = owners
        self._nameless: dict[Endpoint, Service] = {}
        self._named: dict[Endpoint, dict[str, Service]] = {}  # The inner keys are server names.
        self._by_port: dict[int, _OwnedNames] = {}
        self._listeners = self._routed_listeners = 0
        self._name_entries = 0

    def claim(self, service: Service) -> Steps[None]:
        """Give a service its endpoints. Raises InvalidKeyError if one is taken, or if a limit is exceeded."""
        ports = [port for port, _ in service.all_ports()]
        count = len(service.addresses or (OWN,)) * len(service.protocols) * len(ports)
        self._add_listeners(service, count, ports)
        self._name_entries += count * len(service.server_names)
        rule = (
            f"with it there are {self._name_entries} combinations of name, address and port, and the limit is"
            f" {NAME_ENTRIES_MAX}: use wildcards, or fewer addresses and ports"
        )
        require(self._name_entries <= NAME_ENTRIES_MAX, "server_names", None, rule)
        shared_before = len(self._named)
        for endpoint in endpoints_of(service):
            if rule := self._why_taken(service, endpoint):
                is_main = endpoint[1] == service.port
                raise InvalidKeyError("port" if is_main else "ports", service.port if is_main else ranges(ports), rule)
            if service.server_names:
                yield from self._claim_names(service, endpoint)
            else:
                self._nameless[endpoint] = service
        for port in ports if service.server_names and self._owners else ():
            yield from self._require_no_foreign_names(service, port)
        # The kernel needs one more listener for each shared endpoint, where it reads the name.
        self._add_listeners(service, len(self._named) - shared_before, ports)

    def _add_listeners(self, service: Service, count: int, ports: Sequence[int]) -> None:
        self._listeners += count
        if self._routed and (service.mode == "l4" or self._counts_dsr):
            self._routed_listeners += count
        total, maximum, when = self._listeners, LISTENERS_MAX, ""
        if self._routed_listeners > ROUTED_LISTENERS_MAX:
            total, maximum, when = self._routed_listeners, ROUTED_LISTENERS_MAX, ' with announce = "route"'
            when += "" if self._counts_dsr else " in mode l4: use l2 or l3"
        if total > maximum:
            rule = f"with it there are {total} addresses, ports and protocols, and the limit is {maximum}{when}"
            if self._named:
                rule += "; one with server names counts once for each of its services, and once more"
            key, value = ("ports", ranges(ports)) if service.ports else ("name", service.name)
            raise InvalidKeyError(key, value, rule)

    def _why_taken(self, service: Service, endpoint: Endpoint) -> str:
        """Return why a service cannot have an endpoint whatever its server names are, or an empty string."""
        other = self._nameless.get(endpoint)
        if other and not service.server_names:
            return f"another service has this port and address ({_text(endpoint)}): {self._describe(other)}"
        if other and other.mode != "l4":
            return (
                f"another service has this port and address ({_text(endpoint)}): {self._describe(other)}; it is in mode"
                f" {other.mode}, and only services in mode l4 can share them by server_names"
            )
        if service.mode != "l4" and endpoint in self._named:
            named = next(iter(self._named[endpoint].values()))
            return (
                f"a service with server_names has this port and address ({_text(endpoint)}): {self._describe(named)};"
                " use mode l4 to share them"
            )
        if endpoint in self._reserved:
            return f"load balancers themselves listen there ({_text(endpoint)}): choose another"
        return ""

    def _claim_names(self, service: Service, endpoint: Endpoint) -> Steps[None]:
        """Give a service its names at one endpoint."""
        taken = self._named.setdefault(endpoint, {})
        for batch in name_batches(service.server_names):
            for name in batch:
                if other := taken.get(name):
                    rule = f"another service has this name at this port and address ({_text(endpoint)})"
                    rule = "is there twice" if other is service else f"{rule}: {self._describe(other)}"
                    raise InvalidKeyError("server_names", name, rule)
                taken[name] = service
            yield

    def _require_no_foreign_names(self, service: Service, port: int) -> Steps[None]:
        """Refuse a name that overlaps another owner's, because one of the two would take clients from the other.

        This holds whatever the addresses are, since only each load balancer knows which addresses are its own.
        """
        names, owner = self._by_port.setdefault(port, _OwnedNames()), self._owners.get(service.name, "")
        for batch in name_batches(service.server_names):
            for name in batch:
                if overlapping := names.add(name, service, owner):
                    rule = (
                        f"overlaps {overlapping[0]} of service {self._describe(overlapping[1])}, and names of different"
                        " owners at one port may not: choose another name, or let one owner have both services"
                    )
                    raise InvalidKeyError("server_names", name, rule)
            yield

    def _describe(self, service: Service) -> str:
        owner = self._owners.get(service.name)
        return f"{service.name}, which belongs to {owner}" if owner else service.name


def _text(endpoint: Endpoint) -> str:
    return " ".join(map(str, endpoint))
