"""Writes lb.toml."""

import json
import string
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import quote

from gale.core.services.ports import span
from gale.importers.model import Check, Effect, Note
from gale.importers.nodes import PlannedNode
from gale.importers.plan import ImportPlan, PlannedService


@dataclass(frozen=True, slots=True)
class Machine:
    """The load balancer that the file is for."""

    public_interface: str
    private_interface: str
    private_address: str


def without_counterpart(plan: ImportPlan) -> Iterator[Note]:
    """What lb.toml has no key for."""
    for service in plan.services:
        if service.slow_start_s and not HAS_SLOW_START:
            advice = "gale gives a new node its whole share at once"
            yield Note(service.file, (service.line,), service.origin, advice, Effect.DIFFERS)


HAS_SLOW_START = True
"""Whether services have this key."""
PING = ("/usr/bin/ping", "-c", "1", "-W", "1", "{address}")
"""Checks nodes that serve UDP alone."""
GALE_PORTS = {"node_port": 7070, "api_port": 5555, "load_balancer_port": 9090}
"""Where gale-lb listens itself. With one interface, services may have these ports too."""


def lb_toml(plan: ImportPlan, machine: Machine) -> str:
    first, *others = plan.services
    blocks = [
        _table(
            "private_interface", {"net_interface_private": machine.private_interface, **_other_ports(plan.services)}
        ),
        f"# {_origin(first)}\n" + _table("public_interface", _public(first, machine)),
        *([_table("forwarding", _service_keys(first))] if _service_keys(first) else []),
        *(f"# {_origin(each)}\n" + _table("[service]", _further(each)) for each in others),
        *(_table("[node]", _node(each, len(plan.services))) for each in plan.nodes),
        *(_table("[floating_address]", _floating(*each)) for each in plan.floating),
        _table("load_balancer_quorum", {"addresses": [{"ip": machine.private_address}]}),
    ]
    return "\n".join(blocks)


def _public(service: PlannedService, machine: Machine) -> dict[str, object]:
    keys: dict[str, object] = {"net_interface_public": machine.public_interface, "clients_port": service.port}
    return {**keys, **({"virtual_addresses": service.addresses} if service.addresses else {})}


def _further(service: PlannedService) -> dict[str, object]:
    keys: dict[str, object] = {"name": service.name, "port": service.port}
    return {**keys, **({"addresses": service.addresses} if service.addresses else {}), **_service_keys(service)}


def _service_keys(service: PlannedService) -> dict[str, object]:
    """What [forwarding] and [[service]] share, without defaults."""
    keys: dict[str, object] = {"mode": service.mode} if service.mode != "l4" else {}
    if service.protocol != "tcp":
        keys["protocols"] = [service.protocol]
    if service.target_port != service.port:
        keys["target_port"] = service.target_port
    if service.ports:
        keys["ports"] = [int(ports) if ports.isdecimal() else ports for ports in service.ports]
    if service.affinity:
        keys["affinity"] = "client"
    if service.slow_start_s and HAS_SLOW_START:
        keys["slow_start"] = f"{min(service.slow_start_s, 3_600)}s"
    return keys


def _node(node: PlannedNode, services: int) -> dict[str, object]:
    """`services`: how many there are. A node that serves all names none."""
    keys: dict[str, object] = {"name": node.name} if node.name != node.address else {}
    keys["address"] = node.address
    if len(node.services) < services:
        keys["services"] = node.services
    if node.weight != 1:
        keys["weight"] = node.weight
    if node.backup:
        keys["backup"] = True
    if node.check:
        keys["check"] = _check(node.check, node.address)
    elif node.needs_check:
        keys["check"] = {"command": PING}
    return keys


def _check(check: Check, address: str) -> dict[str, object]:
    status = {"status": check.status} if check.status else {}
    path = "/" + quote(check.path, safe=string.punctuation).removeprefix("/")
    match check.kind:
        case "http":
            return {"http": path, "port": check.port, **status}
        case "https":
            return {"http": f"https://{address}:{check.port}{path}", **status}
        case "command":
            return {"command": check.command}
    return {check.kind: check.port}


def _floating(public: str, source: str) -> dict[str, object]:
    return {"public": [public], **({"source": [source]} if source else {})}


def _other_ports(services: Iterable[PlannedService]) -> dict[str, object]:
    """Other ports for gale-lb where services need its own."""
    taken = {port for service in services for text in (str(service.port), *service.ports) for port in span(text)}
    free = (port for port in range(17_070, 65_536) if port not in taken)
    return {key: next(free) for key, port in GALE_PORTS.items() if port in taken}


def _table(name: str, keys: Mapping[str, object]) -> str:
    return "".join([f"[{name}]\n", *(f"{key} = {_value(value)}\n" for key, value in keys.items())])


def _value(value: object) -> str:
    match value:
        case Mapping():
            return "{ " + ", ".join(f"{key} = {_value(each)}" for key, each in value.items()) + " }"
        case str():
            return json.dumps(value).replace("\x7f", "\\u007f")
        case bool():
            return str(value).lower()
        case Sequence():
            return "[" + ", ".join(map(_value, value)) + "]"
    return str(value)


def _origin(service: PlannedService) -> str:
    """For a comment, which takes no control characters."""
    text = f"{service.file}:{service.line}: {service.origin}"
    return "".join(each if each.isprintable() else " " for each in text)
