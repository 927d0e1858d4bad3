"""Validates the services of lb.toml: [forwarding] is the service "default", and each [[service]] is another."""

from collections.abc import Callable, Iterable
from itertools import product
from pathlib import Path

from gale.config.reading import Duration, Name, Port, PortRange, ServiceAddress, Table, refuse_unless
from gale.core.services.ports import ranges, span
from gale.core.shared import Service
from gale.errors import ConfigError

DEFAULT_SERVICE = "default"
MODES = ("l2", "l3", "l4")
PROTOCOLS = ("tcp", "udp")
TUNNELS = ("ipv4", "ipv6")
AFFINITIES = ("none", "client")
SLOW_START_LEAST_MS, SLOW_START_MOST_MS = 1_000, 3_600_000
LISTENERS_MAX = 32_767
ELSEWHERE = {
    ("forwarding", "port"): "public_interface.clients_port",
    ("forwarding", "addresses"): "public_interface.virtual_addresses",
}
OWN = "own"

Place = tuple[str, int, str]
"""Address ("own": each load balancer's own), port, protocol."""


class ServiceEntry(Table, frozen=True):
    name: Name
    port: Port | None = None
    addresses: tuple[ServiceAddress, ...] = ()
    protocols: tuple[str, ...] = ("tcp",)
    mode: str = "l4"
    target_port: Port | None = None
    tunnel: str | None = None
    affinity: str = "none"
    ports: tuple[PortRange, ...] = ()
    slow_start: Duration = Duration(0)


Require = Callable[[bool, str, str], None]
"""What must hold of an entry, the key that is wrong when it does not, and the rule."""


def services(path: Path, entries: Iterable[tuple[str, ServiceEntry]], taken: Iterable[Place]) -> tuple[Service, ...]:
    """The entries, each with the name of its table. `taken`: where load balancers listen for nodes, operators and each
    other."""
    reserved, served, found = set(taken), dict[Place, str](), dict[str, Service]()
    private = {address for address, _, _ in reserved}
    for table, entry in entries:
        require = _requiring(path, table, entry)
        require(entry.name not in found, "name", "is the name of another service")
        if entry.port is None and not entry.ports:
            raise ConfigError(f"{path}: {table}.port: missing")
        service = found[entry.name] = _service(entry, require)
        ports = [port for port, _ in service.all_ports()]
        count = len(served) + len(service.addresses or (OWN,)) * len(service.protocols) * len(ports)
        most = f"with it there are {count} addresses, ports and protocols: {LISTENERS_MAX} are the most"
        require(count <= LISTENERS_MAX, "ports" if entry.ports else "name", most)
        for place in product(service.addresses or (OWN,), ports, service.protocols):
            key = "port" if place[1] == entry.port else "ports"
            told = " ".join(map(str, place))
            known = f"another service has this port and address ({told}): {served.get(place)}"
            require(place not in served, key, known)
            require(place not in reserved, key, f"load balancers themselves listen there ({told}): take another")
            served[place] = entry.name
            private_too = f"{place[0]} is a load balancer's private address, and in {service.mode} nodes take it too"
            require(service.mode == "l4" or place[0] not in private, "addresses", private_too)
    return tuple(found.values())


def _service(entry: ServiceEntry, require: Require) -> Service:
    mode, protocols, tunnel = entry.mode, entry.protocols, entry.tunnel
    require(mode in MODES, "mode", 'must be "l2", "l3" or "l4"')
    known = bool(protocols) and set(protocols) <= set(PROTOCOLS)
    require(known, "protocols", 'must be ["tcp"], ["udp"] or both')
    require(len(set(protocols)) == len(protocols), "protocols", "lists one twice")
    require(len(set(entry.addresses)) == len(entry.addresses), "addresses", "lists one twice")
    kept = f"{mode} leaves ports as they are: nodes listen on the same ones, or take mode l4"
    require(entry.target_port is None or mode == "l4", "target_port", kept)
    require(tunnel is None or mode == "l3", "tunnel", f"{mode} has no tunnel: leave it out, or take mode l3")
    require(tunnel in (None, *TUNNELS), "tunnel", 'must be "ipv4" or "ipv6"')
    require(entry.affinity in AFFINITIES, "affinity", 'must be "none" or "client"')
    in_bounds = not entry.slow_start or SLOW_START_LEAST_MS <= entry.slow_start <= SLOW_START_MOST_MS
    require(in_bounds, "slow_start", 'write "1s" to "1h", or "0s": nodes get their whole share at once')
    port, ports = _ports(entry, require)
    return Service(
        entry.name,
        port,
        entry.target_port or port,
        tuple(sorted(entry.addresses)),
        tuple(sorted(protocols)),
        mode,
        tunnel or "ipv4",
        entry.affinity,
        entry.slow_start,
        ports,
    )


def _ports(entry: ServiceEntry, require: Require) -> tuple[int, tuple[str, ...]]:
    """The port that may have a target port, and the others. Without `port` it is the lowest one."""
    listed = [port for text in entry.ports for port in span(text)]
    require(len(set(listed)) == len(listed), "ports", "lists a port twice")
    if entry.port is None:
        require(
            entry.target_port is None, "target_port", "is that of `port`, and there is none; nodes serve on `ports`"
        )
    port = entry.port or min(listed)
    twice = f"lists {port} too, which nodes serve on {entry.target_port}: leave it out here"
    require(port not in listed or entry.target_port in (None, port), "ports", twice)
    return port, ranges(other for other in listed if other != port)


def _requiring(path: Path, table: str, entry: ServiceEntry) -> Require:
    """Refusals name the key as an operator writes it."""

    def require(holds: bool, name: str, rule: str) -> None:
        value = getattr(entry, name)
        value = f"{int(value)}ms" if isinstance(value, Duration) else value
        refuse_unless(holds, path, ELSEWHERE.get((table, name), f"{table}.{name}"), value, rule)

    return require
