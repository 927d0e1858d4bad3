"""Writes lb.toml."""

import re
from collections.abc import Iterable
from typing import Any

from gale.config.services import IN_PUBLIC
from gale.config.writing import to_toml
from gale.core.services.service import Service
from gale.core.shared_config import table_of
from gale.importers.plan import ImportPlan

GALE_PORTS = {"node_port": 7070, "api_port": 5555, "load_balancer_port": 9090}
"""Where gale-lb listens itself. With one interface, services may have these ports too."""


def lb_toml(plan: ImportPlan) -> str:
    first, *others = (_in_seconds(table_of(service)) for service in plan.services)
    origin = plan.origins[first.pop("name")]
    private = {"net_interface_private": plan.private_interface, **_other_ports(plan.services)}
    public = {
        "net_interface_public": plan.public_interface,
        **{name: first.pop(key, None) for key, name in IN_PUBLIC.items()},
    }
    rest: dict[str, Any] = {
        "node": [{"name": name, "address": address} for name, address in plan.nodes.items() if name != address],
        "floating_address": list(map(table_of, plan.floating)),
    }
    if plan.private_address:
        rest["load_balancer_quorum"] = {"addresses": [{"ip": plan.private_address}]}
    blocks = [
        to_toml({"private_interface": private}),
        to_toml({"public_interface": public, "forwarding": first}, origin),
        *(to_toml({"service": [each]}, plan.origins[each["name"]]) for each in others),
        to_toml(rest),
    ]
    return "\n".join(filter(None, blocks))


def _in_seconds(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _in_seconds(each, name) for name, each in value.items()}
    if isinstance(value, list):
        return list(map(_in_seconds, value))
    return re.sub("000ms$", "s", value) if key in ("timeout", "interval", "slow_start") else value


def _other_ports(services: Iterable[Service]) -> dict[str, int]:
    """Other ports for gale-lb where services need its own."""
    taken = {port for service in services for port, _ in service.all_ports()}
    free = (port for port in range(17_070, 65_536) if port not in taken)
    return {key: next(free) for key, port in GALE_PORTS.items() if port in taken}
