"""The rules between the [[node]] tables of lb.toml and its services."""

from collections.abc import Sequence
from pathlib import Path

from gale.config.services import refusing
from gale.core.listed_nodes import checks_of
from gale.core.services.keys import require, within
from gale.core.services.listed_node import ListedNode, read_nodes
from gale.core.shared import Service
from gale.core.state import MAX_NODES


def listed_nodes(path: Path, tables: object, usual: object, services: Sequence[Service]) -> tuple[ListedNode, ...]:
    """`usual`: the check of nodes that name none."""
    known = {service.name: service for service in services}
    seen: dict[str, int] = {}  # a name or an address -> the table that has it
    with refusing(path):
        nodes = read_nodes(tables, usual)
        require(len(nodes) <= MAX_NODES, "node", len(nodes), f"{MAX_NODES} are the most")
        for number, node in enumerate(nodes):
            with within(f"node[{number}]"):
                for key, value in (("name", node.name), ("address", node.address), ("address6", node.address6)):
                    twin = seen.setdefault(f"{key} {value}", number)
                    require(twin == number or not value, key, value, f"node[{twin}] has it too: list each node once")
                for service in set(node.services) - known.keys():
                    rule = f"no service is called {service}: there are {', '.join(known)}"
                    require(False, "services", node.services, rule)
                rule = "its services use UDP alone, which tells nothing: write e.g. { ping = true } or { tcp = 22 }"
                require(checks_of(node, [known[name] for name in node.services] or services), "check", None, rule)
    return nodes
