"""Writes the result of an import as the text of an lb.toml."""

from collections.abc import Iterable, Iterator
from typing import Any

from gale.config.reading import FILE_MAX_MIB
from gale.config.writing import to_toml
from gale.core.config.keys import duration_text
from gale.core.config.service import Service
from gale.core.config.shared_config import table_of
from gale.errors import ConfigError
from gale.importers.addresses import milliseconds
from gale.importers.plan import ImportPlan

GALE_PORTS = {"node_port": 7070, "api_port": 5555, "load_balancer_port": 9090}
"""gale-lb itself listens on these ports by default. With one interface, they can collide with a service's port."""


def lb_toml(plan: ImportPlan) -> str:
    """Return the text of the file. A comment names the origin of each service.

    Every [table] comes before the first [[table]]. docs/PAIR.md appends everything from there on to the file of
    `cluster init`, which has the single tables already.
    """
    private = {"net_interface_private": plan.private_interface, **_other_ports(plan.services)}
    names = [plan.public_interface, *plan.more_public] if plan.more_public else plan.public_interface
    public: dict[str, object] = {"net_interface_public": names, "clients_port": False}
    public["address_command"] = {**plan.address_command, "repeat": False} if plan.address_command else None
    rest: dict[str, Any] = {
        "node": [{"name": name, "address": address} for name, address in plan.nodes.items() if name != address],
        "floating_address": list(map(table_of, plan.floating)),
    }
    quorum = {"addresses": [{"ip": plan.private_address}]}
    blocks = [
        to_toml({"private_interface": private}) if plan.needs_private_tables else "",
        to_toml({"public_interface": public}),
        to_toml({"load_balancer_quorum": quorum}) if plan.private_address else "",
        to_toml({"local_check": plan.local_check}) if plan.local_check else "",
        *_service_tables(plan),
        to_toml(rest),
    ]
    return "\n".join(filter(None, blocks))


def _service_tables(plan: ImportPlan) -> Iterator[str]:
    """Yield the text of each service. Raises ConfigError as soon as gale-lb would refuse a file of that size."""
    size = 0
    for service in plan.services:
        text = to_toml({"service": [_in_large_units(table_of(service))]}, plan.origins[service.name])
        if (size := size + len(text)) > FILE_MAX_MIB << 20:
            raise ConfigError(f"the lb.toml would be larger than {FILE_MAX_MIB} MiB: import a part of the services")
        yield text


def _in_large_units(value: Any, key: str = "") -> Any:
    """Rewrite the durations in a table in their largest whole unit, such as "2000ms" to "2s"."""
    if isinstance(value, dict):
        return {name: _in_large_units(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_in_large_units, value))
    if key not in ("timeout", "interval", "slow_start", "idle_timeout"):
        return value
    return duration_text(milliseconds(value))


def _other_ports(services: Iterable[Service]) -> dict[str, int]:
    """Return a free port for each of gale-lb's own ports that a service needs."""
    taken = {port for service in services for port, _ in service.all_ports()}
    free = (port for port in range(17_070, 65_536) if port not in taken)
    return {key: next(free) for key, port in GALE_PORTS.items() if port in taken}
