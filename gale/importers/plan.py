"""Says what an imported configuration is in gale's terms: services that use one port on all nodes."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from typing import NamedTuple

from gale.config.services import DEFAULT_SERVICE
from gale.core.names import is_name
from gale.core.services.ports import ranges
from gale.core.services.rules import FLOATING_MAX, LISTENERS_MAX
from gale.importers.addresses import is_ip
from gale.importers.model import BoundAddress, Effect, ForeignServer, ForeignService, Imported, MovingAddress, Note
from gale.importers.nodes import Nodes, PlannedNode

Resolve = Callable[[str], str | None]
"""The IPv4 address of a name; None when it has none here."""


@dataclass(frozen=True, slots=True)
class PlannedService:
    file: str
    line: int
    name: str
    origin: str
    """What the file calls it."""
    addresses: tuple[str, ...]
    """None: the load balancer's own."""
    port: int
    ports: tuple[str, ...]
    """Further ports and ranges."""
    protocol: str
    mode: str
    target_port: int
    affinity: bool
    slow_start_s: int


@dataclass(frozen=True, slots=True)
class ImportPlan:
    services: tuple[PlannedService, ...]
    nodes: tuple[PlannedNode, ...]
    floating: tuple[tuple[str, str], ...]
    """Public address and source address. The second is empty where no service needs it."""
    notes: tuple[Note, ...]


def plan(files: Iterable[Imported], resolve: Resolve, sources: Sequence[str] = ()) -> ImportPlan:
    """`sources`: unused private addresses, which floating addresses of l4 need."""
    files = tuple(files)
    planner = _Planner(resolve)
    for service in (service for file in files for service in file.services):
        planner.add(service)
    floating = tuple(planner.floating([each for file in files for each in file.moving], sources))
    notes = (*(note for file in files for note in file.notes), *planner.notes, *planner.nodes.notes)
    return ImportPlan(tuple(planner.services), tuple(planner.nodes.planned()), floating, tuple(dict.fromkeys(notes)))


class _Planner:
    def __init__(self, resolve: Resolve) -> None:
        self._resolve = resolve
        self._served: dict[tuple[str, int, str], str] = {}
        self.services: list[PlannedService] = []
        self.nodes = Nodes()
        self.notes: list[Note] = []

    def add(self, service: ForeignService) -> None:
        places = tuple(self._servable(service))
        servers = tuple(self._reachable(service)) if places else ()
        refusal = self.nodes.refusal(servers)
        if refusal or not servers:
            for key in (key for place in places for key in place.keys):
                del self._served[key]
            refusal = refusal or ("no server of it can be a node" if places else "gale can serve it at no address")
            self._note(service.file, service.line, service.name, refusal, Effect.LOST)
            return
        usual = None if service.mode != "l4" else Counter(server.port for server in servers).most_common(1)[0][0]
        for listener in _listeners(places, usual):
            if usual and len(listener.ports) > 1:
                advice = (
                    f"gale uses the same ports on nodes, and the servers have {usual}: write a service for each port"
                )
                self._note(
                    service.file, listener.line, f"ports {', '.join(ranges(listener.ports))}", advice, Effect.LOST
                )
                continue
            port = listener.ports[0]
            name = self._name(service.name, port) if self.services else DEFAULT_SERVICE
            target = usual or port
            serving = []
            for server in servers:
                if service.mode != "l4" or server.port == usual or (server.port or port) == target:
                    serving.append(server)
                    continue
                advice = f"gale uses one port on all nodes of a service, here {target}: let the server listen there too"
                self._note(server.file, server.line, f"{server.host}:{server.port or port}", advice, Effect.LOST)
            planned = PlannedService(
                service.file,
                service.line,
                name,
                service.name,
                listener.addresses,
                port,
                ranges(listener.ports[1:]),
                listener.protocol,
                service.mode,
                target,
                service.affinity,
                service.slow_start_s,
            )
            if self.nodes.add(name, target, listener.protocol, serving):
                self.services.append(planned)
            else:
                self._note(service.file, service.line, service.name, "no node is left for it", Effect.LOST)

    def floating(self, moving: Sequence[MovingAddress], sources: Sequence[str]) -> Iterator[tuple[str, str]]:
        """The addresses that gale can move. In l4 each needs an unused private address of its own."""
        left = list(sources)
        moved: set[str] = set()
        translated = {address for each in self.services if each.mode == "l4" for address in each.addresses or ("",)}
        for each in moving:
            needs = each.address in translated or "" in translated
            if refusal := _unreachable(each.address):
                advice = refusal
            elif each.address in moved:
                advice = "it is there twice"
            elif len(moved) == FLOATING_MAX:
                advice = f"gale moves {FLOATING_MAX} addresses at most"
            elif ":" in each.address and needs:
                advice = "keep keepalived for it, or write [[floating_address]] with an IPv6 source"
            elif needs and not left:
                advice = (
                    "keep keepalived for it, or import with --source and an unused private address: gale moves it then"
                )
            else:
                moved.add(each.address)
                yield each.address, left.pop(0) if needs else ""
                continue
            self._note(each.file, each.line, each.address, advice, Effect.DIFFERS)

    def _note(self, file: str, line: int, text: str, advice: str, effect: Effect) -> None:
        self.notes.append(Note(file, (line,), text, advice, effect))

    def _reachable(self, service: ForeignService) -> Iterator[ForeignServer]:
        """The servers that can be nodes, each with its address."""
        for server in service.servers:
            known = is_ip(server.host)
            host = server.host if known else self._resolve(server.host)
            if host is None:
                refusal = "this machine knows no IPv4 address for the name: write the address into the file"
            elif ip_address(host).version == 6:
                refusal = "a node needs an IPv4 address; address6 can be beside it"
            elif ip_address(host).is_loopback or ip_address(host).is_unspecified:
                refusal = "gale sends packets to other machines, and this server is on the load balancer itself"
            elif ip_address(host).is_multicast or host == "255.255.255.255":
                refusal = "it is the address of several machines"
            elif server.weight == 0:
                refusal = "its weight is 0: write a [[node]] for it when it serves"
            else:
                if not known:
                    advice = "gale keeps the address that the name has today"
                    self._note(server.file, server.line, f"{server.host} is {host}", advice, Effect.DIFFERS)
                yield replace(server, host=host)
                continue
            self._note(server.file, server.line, server.host or server.name, refusal, Effect.LOST)

    def _servable(self, service: ForeignService) -> Iterator[BoundAddress]:
        """The places that gale can serve, and has not served yet."""
        for place in service.places:
            refusal = self._refusal(place)
            if refusal:
                text = f"{place.address or '*'}:{place.first_port}"
                self._note(service.file, place.line, text, refusal, Effect.LOST)
            else:
                self._served.update(dict.fromkeys(place.keys, service.name))
                yield place

    def _refusal(self, place: BoundAddress) -> str:
        twin = next((self._served[key] for key in place.keys if key in self._served), None)
        if twin:
            return f"{twin} has this address and port"
        if len(self._served) + len(place.keys) > LISTENERS_MAX:
            return f"gale serves {LISTENERS_MAX} addresses and ports at most"
        return _unreachable(place.address) if place.address else ""

    def _name(self, wanted: str, port: int) -> str:
        taken = {service.name for service in self.services}
        base = re.sub(r"[^A-Za-z0-9._-]+", "-", wanted).lstrip("._-")[:52] or "service"
        candidates = (base, f"{base}-{port}", *(f"{base}-{port}-{number}" for number in range(2, LISTENERS_MAX + 2)))
        return next(name for name in candidates if name not in taken and is_name(name))


class _Listener(NamedTuple):
    line: int
    addresses: tuple[str, ...]
    protocol: str
    ports: tuple[int, ...]


def _listeners(places: Iterable[BoundAddress], target_port: int | None) -> Iterator[_Listener]:
    """What one service of gale can have: ports at the same addresses, if nodes use them too. `target_port`: where all
    servers listen; None: where clients connect to."""
    by_ports: dict[tuple[int, int, str], list[BoundAddress]] = {}
    for place in places:
        by_ports.setdefault((place.first_port, place.last_port, place.protocol), []).append(place)
    merged: dict[object, _Listener] = {}
    for (first, last, protocol), same in by_ports.items():
        addresses = tuple(dict.fromkeys(place.address for place in same))
        addresses = () if "" in addresses else addresses
        key = (addresses, protocol, first if target_port else None)
        known = merged.get(key, _Listener(same[0].line, addresses, protocol, ()))
        merged[key] = known._replace(ports=(*known.ports, *range(first, last + 1)))
    yield from merged.values()


def _unreachable(text: str) -> str:
    """Why clients cannot connect to an address through a load balancer; empty when they can."""
    if not is_ip(text):
        return "write the IP address that clients connect to"
    address = ip_address(text)
    if address.is_loopback:
        return "only processes on this machine connect there: let them connect to a node"
    if address.is_link_local or address.is_multicast or address.is_unspecified:
        return "clients cannot connect to such an address through a load balancer"
    return ""
