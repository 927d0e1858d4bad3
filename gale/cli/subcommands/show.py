"""gale-ctl service list, service show and node show."""

from collections.abc import Iterable, Mapping
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, complete_service, error_lines, node_argument, query
from gale.cli.lazy import LazyCommand, LazyGroup
from gale.cli.output import CommandResult
from gale.cli.tables import in_colour
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

Plain = Mapping[str, Any]
ALL = 100  # percent
CHANGES = {
    "set": LazyCommand("gale.cli.subcommands.config_changes:service_set", "Add a service, or replace it whole."),
    "change": LazyCommand(
        "gale.cli.subcommands.member:service_change", "Change some keys of a service, and keep the others."
    ),
    "remove": LazyCommand("gale.cli.subcommands.config_changes:service_remove", "Remove a service."),
}


@click.group(cls=LazyGroup, lazy=CHANGES)
def service() -> None:
    """Show, set, change and remove services."""


@service.command("list")
@query()
async def service_list(session: Session) -> CommandResult:
    """List services: their addresses, and how many nodes get their flows.

    The exit code 1 means that a service has no node."""
    answer = await session.ask("GetServices", pb.GetServicesRequest())
    services = [to_dict(each) for each in answer.services]
    for each in services:
        del each["shares"]  # only `service show` fills it
    return CommandResult(
        services, lambda: [service_table(services)], failed=any(not each["routing"] for each in services)
    )


@service.command("show")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@query()
async def service_show(session: Session, name: str) -> CommandResult:
    """Show where each load balancer serves a service, and each node's share of it.

    The exit code 1 means that no node gets its flows, or that there is no such service."""
    answer = await session.ask("GetServices", pb.GetServicesRequest(name=name))
    service = to_dict(answer.services[0])
    parts = parts_to_dicts(await session.ask("GetConfiguration", pb.GetConfigurationRequest()))
    service["load_balancers"] = [
        {
            "address": part["address"],
            "error": part["error"],
            "places": part["serves"].get(name, {"places": []})["places"],
        }
        for part in parts
    ]

    def shown() -> Iterable[RenderableType]:
        yield service_table([service])
        yield endpoint_table(service["load_balancers"])
        yield share_table("node", service["shares"], {name: service["slots"]})

    return CommandResult(service, shown, failed=not service["routing"])


@click.command("show")
@node_argument
@query()
async def node_show(session: Session, name: str) -> CommandResult:
    """Show a node's details.

    These are its phase, its share of each service, its next hop at each load balancer, and its traffic. The exit code 1
    means that there is no such node."""
    answer = await session.ask("GetNode", pb.GetNodeRequest(name=name))
    slots = {each.name: each.slots for each in (await session.ask("GetServices", pb.GetServicesRequest())).services}
    details = to_dict(answer)

    def shown() -> Iterable[RenderableType]:
        yield facts_table(details["node"])
        yield share_table("service", details["shares"], slots)
        yield next_hop_table(details["load_balancers"])
        yield from error_lines(details["load_balancers"])

    return CommandResult(details, shown)


def service_table(services: Iterable[Plain]) -> Table:
    table = Table("service", "mode", "clients connect to", "nodes", "target port", "owner", box=None)
    for each in services:
        places = [f"[{address}]" if ":" in address else address for address in each["addresses"]] or ["own addresses"]
        protocols, ports = "+".join(each["protocols"]), ", ".join([str(each["port"]), *each["ports"]])
        style = "bold red" if not each["routing"] else "yellow" if each["failed"] else "green"
        failed = f", {each['failed']} failed" if each["failed"] else ""
        table.add_row(
            escape(each["name"]),
            each["mode"]
            + (f" in {each['tunnel']}" if each["tunnel"] else "")
            + ", proxy_protocol" * each["proxy_protocol"]
            + ", least_connections" * (each["balance"] == "least_connections"),
            escape(f"{', '.join(places)} port {ports}/{protocols}{_lists(each)}"),
            f"[{style}]{each['routing']} of {each['nodes']} route{failed}[/]",
            str(each["target_port"]),
            escape(each["owner"]),
        )
    return table


def _lists(service: Plain) -> str:
    lists = {key: service[key] for key in ("allow", "deny") if service[key]}
    return "".join(
        f"\n{key} {', '.join(each) if len(each) <= 3 else f'{len(each)} networks'}" for key, each in lists.items()
    )


def endpoint_table(parts: Iterable[Plain]) -> Table:
    table = Table("load balancer", "serves it at", box=None)
    for part in parts:
        table.add_row(part["address"], escape(part["error"] or ", ".join(part["places"]) or "not at all"))
    return table


def share_table(of: str, shares: Iterable[Plain], slots: Mapping[str, int]) -> Table:
    """`of` is "node" or "service", the subject of each row. `slots` has the size of each service's slot table."""
    right = [Column(name, justify="right") for name in ("weight", "slots", "share")]
    shares = list(shares)
    explains = any(share["reason"] for share in shares)
    table = Table(of, "phase", *right, "check", *[Column("reason", overflow="fold")] * explains, box=None)
    for share in shares:
        size = slots.get(share["service"])
        part = f"{100 * share['slots'] / size:.2f} %" if size else ""
        phase = in_colour(share["phase"])
        slowly = f" ({share['counts']} % so far)" if share["counts"] < ALL else ""
        name = share[of] + (f":{share['port']}" if ":" in share["member"] else "")
        weight = f"{share['weight']}{', backup' * share['backup']}{slowly}"
        texts = map(escape, (share["check"], *[share["reason"]] * explains))
        table.add_row(escape(name), phase, weight, str(share["slots"]), part, *texts)
    return table


def facts_table(node: Plain) -> Table:
    table = Table(Column(escape(node["id"]), no_wrap=True), in_colour(node["phase"]), box=None)
    facts = {
        "since": node["since"],
        "addresses": ", ".join(filter(None, (node["address"], node["address6"]))),
        "services": ", ".join(node["services"]) or "all",
        "weight": f"{node['weight']}{', backup' * node['backup']}",
        "checked by": node["checked_by"],
        "checks": " ".join(f"{lb}={count}" for lb, count in node["checks"].items()),
        "fails": str(node["fails"]),
        "banned until": node["banned_until"],
        "drained": "by command" if node["drained"] else "",
        "reason": node["reason"],
    }
    for name, value in facts.items():
        if value:
            table.add_row(f"  {name}", escape(value))
    return table


def next_hop_table(parts: Iterable[Plain]) -> Table:
    columns = {"in_packets": "packets in", "in_bytes": "bytes in", "out_packets": "out", "out_bytes": "bytes out"}
    columns["flows"] = "new flows"
    right = (Column(name, justify="right") for name in columns.values())
    table = Table("load balancer", "reaches it", *right, box=None)
    for part in parts:
        if part["error"]:
            continue
        ways = [f"{way['address']} {describe_next_hop(way)}" for way in part["reached"]] or ["not in its maps"]
        ways += [f"new connections avoid {why}" for why in part["refusing"]]
        if part["taken_away"]:
            ways.append("removed here while there is no quorum")
        counts = part["traffic"] or dict.fromkeys(columns, 0)
        table.add_row(part["address"], escape("\n".join(ways)), *(str(counts[key]) for key in columns))
    return table


def describe_next_hop(way: Plain) -> str:
    if not way["interface"]:
        return f"not: {way['trouble']}"
    through = f"through {way['router']}" if way["router"] else "directly"
    vlan = f", VLAN {way['vlan']}" if way["vlan"] else ""
    at = f" at {way['mac'] or way['trouble']}" if way["mac"] or way["trouble"] else ""
    handover = f", through TC: {way['handover']}" if way.get("handover") else ""
    remedy = "lower the MTU, unless a firewall drops just large pings"
    small = f"; but only small packets arrive: {remedy}" if way.get("small_only") else ""
    return f"{through}{at}, out of {way['interface']}{vlan}, MTU {way['mtu']}{handover}{small}"
