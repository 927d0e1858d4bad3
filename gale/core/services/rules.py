"""The rules between services and floating addresses. Files, the API and the log share them."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product

from gale.core.services.keys import InvalidKeyError, require, within
from gale.core.services.ports import ranges
from gale.core.services.service import FloatingAddress, Service, ip_version
from gale.core.shared import SharedConfig
from gale.core.steps import Steps

LISTENERS_MAX = 32_767
ROUTED_LISTENERS_MAX = 255  # a flow then names its listener in one byte
FLOATING_MAX = 64  # leases of all of them fit into one datagram
OWN = "own"

Place = tuple[str, int, str]
"""Address ("own": each load balancer's own), port, protocol."""


@dataclass(frozen=True, slots=True)
class Reserved:
    """What the load balancers use themselves. Only files know it."""

    places: frozenset[Place] = frozenset()  # for nodes, operators and each other
    load_balancers: tuple[str, ...] | None = None  # their private addresses; None: unknown


def validating(shared: SharedConfig, reserved: Reserved, table_of: Callable[[str, int], str]) -> Steps[None]:
    """Raises InvalidKeyError. `table_of(kind, position)`: what a refusal calls an entry."""
    floating = shared.floating
    most = f"there are {len(floating)}: {FLOATING_MAX} are the most"
    require(len(floating) <= FLOATING_MAX, "floating_address", len(floating), most)
    uses = Counter(address for each in floating for address in (*each.public, *each.source))
    translated = {address: each.name for each in shared.services if each.mode == "l4" for address in each.addresses}
    routed = shared.routed
    for position, each in enumerate(floating):
        with within(table_of("floating_address", position)):
            _require_unused(each, uses, reserved.load_balancers)
            # With routes each source serves every public address, and there must be one.
            served = each.public if not each.routed else routed if each.source or not position else ()
            _require_sources(each, {address: translated[address] for address in served if address in translated})
    names, taken = set[str](), dict[Place, str]()
    for position, service in enumerate(shared.services):
        with within(table_of("service", position)):
            require(service.name not in names, "name", service.name, "is the name of another service")
            names.add(service.name)
            taken.update(dict.fromkeys(_free_places(service, taken, reserved, bool(routed)), service.name))
        yield


def _require_unused(floating: FloatingAddress, uses: Counter[str], load_balancers: tuple[str, ...] | None) -> None:
    require(floating.floats, "public", [], 'name the address that clients use, e.g. "203.0.113.10"')
    for key, addresses in (("public", floating.public), ("source", floating.source)):
        for address in addresses:
            require(uses[address] == 1, key, address, "is used twice: each floating address has its own")
            own = "is a load balancer's own address: take one that no machine has"
            require(address not in (load_balancers or ()), key, address, own)
    if load_balancers is not None:
        known = f"must be one of load_balancer_quorum.addresses: {', '.join(load_balancers)}"
        require(floating.prefer in ("", *load_balancers), "prefer", floating.prefer, known)


def _require_sources(floating: FloatingAddress, translated: dict[str, str]) -> None:
    """Nodes of l4 answer to the source address, so there must be one of the clients' IP version."""
    for address, service in translated.items():
        rule = (
            f"service {service} is l4 and served at {address}: add an unused IPv{ip_version(address)} address of the"
            " private network, to which nodes answer"
        )
        require(ip_version(address) in map(ip_version, floating.source), "source", floating.source, rule)


def _free_places(service: Service, taken: dict[Place, str], reserved: Reserved, routed: bool) -> list[Place]:
    addresses, ports = service.addresses or (OWN,), [port for port, _ in service.all_ports()]
    count = len(taken) + len(addresses) * len(service.protocols) * len(ports)
    most, when = (ROUTED_LISTENERS_MAX, ' with announce = "route"') if routed else (LISTENERS_MAX, "")
    rule = f"with it there are {count} addresses, ports and protocols: {most} are the most{when}"
    require(count <= most, "ports" if service.ports else "name", ranges(ports) if service.ports else service.name, rule)
    places = list(product(addresses, ports, service.protocols))
    for place in places:
        if place in taken or place in reserved.places:
            told = " ".join(map(str, place))
            rule = f"load balancers themselves listen there ({told}): take another"
            if place in taken:
                rule = f"another service has this port and address ({told}): {taken[place]}"
            key = "port" if place[1] == service.port else "ports"
            raise InvalidKeyError(key, service.port if key == "port" else ranges(ports), rule)
    for address, _, _ in sorted(reserved.places) if service.mode != "l4" else ():
        rule = f"{address} is a load balancer's private address, and in {service.mode} nodes take it too"
        require(address not in addresses, "addresses", service.addresses, rule)
    return places
