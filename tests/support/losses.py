"""Drops packets between a lab's machines, with one nftables rule for each direction on the lab's switch."""

from collections.abc import Mapping
from itertools import product

from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import Instance, Topology

TABLE = "gale_lab"


def set_losses(topology: Topology, losses: Mapping[tuple[str, str], int]) -> None:
    """Drop a percentage of the frames for each (source, target) in `losses`. All other frames pass."""
    rules = ruleset({(topology.instance(a), topology.instance(b)): percent for (a, b), percent in losses.items()})
    run_command(namespace_command(topology.switch_namespace, ["nft", "-f", "-"]), rules)


def ruleset(losses: Mapping[tuple[Instance, Instance], int]) -> str:
    """Return the input for nft. It replaces the whole table, including all previous rules."""
    rules = [
        f"add rule bridge {TABLE} way ip saddr {one.address()} ip daddr {other.address()}"
        f" numgen random mod 100 <= {percent - 1} drop"
        for (source, target), percent in losses.items()
        for one, other in product(source.links, target.links)
        if one.segment is other.segment and percent
    ]
    table = [
        f"add table bridge {TABLE}",
        f"delete table bridge {TABLE}",
        f"add table bridge {TABLE}",
        f"add chain bridge {TABLE} way {{ type filter hook forward priority 0; }}",
    ]
    return "\n".join([*table, *rules, ""])
