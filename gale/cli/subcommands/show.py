"""Implements `gale-ctl service list`, `service show` and `node show`."""

from collections.abc import Iterable, Mapping
from typing import Any

import click
from rich.console import RenderableType
from rich.markup import escape
from rich.table import Column, Table

from gale.cli.command import Session, complete_service, error_lines, node_argument, query
from gale.cli.lazy import LazyCommand, LazyGroup
from gale.cli.output import CommandResult
from gale.cli.overview import service_row
from gale.cli.tables import in_colour, members_cell, state_of, weight_text
from gale.cli.wording import Wording
from gale.core.config.keys import duration_text
from gale.core.config.limits import LIMIT_KEYS, REPORT
from gale.core.config.service import KEEP, split_port
from gale.core.text.host_port import with_port
from gale.core.text.listing import counted, join_some
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

Plain = Mapping[str, Any]
ALL = 100  # This is the percentage of its weight that a member has after its slow start.
NAMES_LISTED = CLIENTS_LISTED = 3
CHANGES = {
    "set": LazyCommand("config_changes:service_set", "Add a service, or replace its whole definition."),
    "change": LazyCommand("member:service_change", "Change some keys of a service, and keep the others."),
    "remove": LazyCommand("config_changes:service_remove", "Remove a service."),
}


@click.group(cls=LazyGroup, lazy=CHANGES)
def service() -> None:
    """Show, add, change and remove services."""


@service.command("list")
@query()
async def service_list(session: Session) -> CommandResult:
    """List the services, with their addresses and healthy nodes.

    The healthy members are those that receive new flows.

    Exit code 1 means that a service has no node that receives new flows.
    """
    answer = await session.ask("GetServices", pb.GetServicesRequest(ask_others=True))
    services = [to_dict(status) for status in answer.services]
    for status in services:
        del status["shares"]  # only `service show` fills it
    return CommandResult(
        services, lambda: [service_table(services)], failed=any(not status["routing"] for status in services)
    )


@service.command("show")
@click.argument("name", metavar="SERVICE", shell_complete=complete_service)
@query()
async def service_show(session: Session, name: str) -> CommandResult:
    """Show a service in detail.

    This adds to `service list` the addresses at which each load balancer serves it, and each member's health and share
    of the traffic. A limit's refusals count from the start of each load balancer.

    Exit code 1 means that no node receives the service's new flows, or that there is no such service.
    """
    answer = await session.ask("GetServices", pb.GetServicesRequest(name=name, ask_others=True))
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
    named = await session.named(service["load_balancers"])

    def shown() -> Iterable[RenderableType]:
        yield service_table([service])
        yield endpoint_table(named)
        if len(service["server_names"]) > NAMES_LISTED:
            yield escape(f" server names: {', '.join(service['server_names'])}")
        if service["check_summary"]:
            yield escape(f" check: {service['check_summary']}")
        yield share_table("node", service["shares"], {name: service["slots"]})
        yield from limit_lines(service)

    return CommandResult(service, shown, failed=not service["routing"])


@click.command("show")
@node_argument
@query()
async def node_show(session: Session, name: str) -> CommandResult:
    """Show a node in detail.

    The output has the node's state, its share of each service, the next hop that each load balancer uses to reach it,
    and its traffic.

    Exit code 1 means that there is no such node.
    """
    answer = await session.ask("GetNode", pb.GetNodeRequest(name=name))
    slots = {
        status.name: status.slots for status in (await session.ask("GetServices", pb.GetServicesRequest())).services
    }
    details = to_dict(answer)
    wording = await session.wording()
    named = wording.parts(details["load_balancers"])

    def shown() -> Iterable[RenderableType]:
        yield facts_table(details["node"], wording)
        yield share_table("service", details["shares"], slots)
        yield next_hop_table(named)
        yield from error_lines(named)

    return CommandResult(details, shown)


def service_table(services: Iterable[Plain]) -> Table:
    """Lay out services, one in each row."""
    table = Table("service", "mode", "clients connect to", "members", "target port", "owner", box=None)
    for status in services:
        table.add_row(
            escape(status["name"]),
            _mode(status),
            escape(_endpoints(status) + _server_names(status) + _access_lists(status)),
            members_cell(service_row(status).states, status["at_limit"]),
            str(status["target_port"]),
            escape(status["owner"]),
        )
    return table


def _mode(service: Plain) -> str:
    text: str = service["mode"]
    if service["tunnel"]:
        text += f" in {service['tunnel']}"
    if service["proxy_protocol"]:
        text += ", proxy_protocol v1" if service["proxy_version"] == 1 else ", proxy_protocol"
    if service["balance"] not in ("", "hash"):
        text += f", {service['balance']}"
    if service["idle_timeout_ms"]:
        text += f", idle_timeout {duration_text(service['idle_timeout_ms'])}"
    if service["on_recovery"] not in ("", KEEP):
        text += f", on_recovery {service['on_recovery']}"
    if service["syn_cookies"] not in ("", "off"):
        text += f", syn_cookies {service['syn_cookies']}"
    if service["log"]:
        text += ", log"
    if service["bypass"]:
        text += ", bypass"
    return text


def _endpoints(service: Plain) -> str:
    addresses = [f"[{address}]" if ":" in address else address for address in service["addresses"]]
    ports = ", ".join([str(service["port"]), *service["ports"]])
    return f"{', '.join(addresses) or 'own addresses'} port {ports}/{'+'.join(service['protocols'])}"


def _server_names(service: Plain) -> str:
    """Name the first few server names on a line of their own, and count the others."""
    names = service["server_names"]
    return f"\nserver names {join_some(names, NAMES_LISTED)}" if names else ""


def _access_lists(service: Plain) -> str:
    """Describe `allow` and `deny` on a line each. A long list is only counted."""
    text = ""
    for key in ("allow", "deny"):
        if networks := service[key]:
            shown = ", ".join(networks) if len(networks) <= 3 else f"{len(networks)} networks"
            text += f"\n{key} {shown}"
    return text


def limit_lines(service: Plain) -> Iterable[RenderableType]:
    """Lay out a service's limits with what they have done. Nothing is shown for a service without limits."""
    values = {key: service[key] for key in LIMIT_KEYS}
    if any(share["max_connections"] not in (0, service["max_connections"]) for share in service["shares"]):
        values["max_connections"] = "by member"
    only_reports = service["on_limit"] == REPORT
    count, heading = ("reported", "would have refused") if only_reports else ("refused", "refused")
    clients = Column("recent clients", overflow="fold")
    table = Table(Column("limit", no_wrap=True), "value", Column(heading, justify="right"), clients, box=None)
    for key in filter(values.get, values):
        done = service["refusals"].get(key, {count: 0, "clients": []})
        named = join_some(done["clients"], CLIENTS_LISTED) if done["clients"] else "none"
        table.add_row(key, str(values[key]), counted(done[count], "attempt"), named)
    if table.row_count:
        yield table
        if service["exempt_clients"]:
            yield f" exempt_clients: {join_some(service['exempt_clients'], CLIENTS_LISTED)}"
        if only_reports:
            yield f' on_limit is "{REPORT}": these clients would have been refused, but are served.'


def endpoint_table(parts: Iterable[Plain]) -> Table:
    table = Table("load balancer", "serves it at", box=None)
    for part in parts:
        table.add_row(part["address"], escape(part["error"] or ", ".join(part["places"]) or "not at all"))
    return table


def share_table(subject: str, shares: Iterable[Plain], slots: Mapping[str, int]) -> Table:
    """Lay out members with their shares of the slots.

    `subject` is the first column, "node" or "service". `slots` has the size of each service's slot table.
    """
    right = [Column(name, justify="right") for name in ("weight", "slots", "share")]
    shares = list(shares)
    has_reasons = any(share["reason"] for share in shares)
    has_maxima = any(share["max_connections"] for share in shares)
    right += [Column("open/max", justify="right", no_wrap=True)] * has_maxima
    table = Table(subject, "state", *right, "check", box=None)
    if has_reasons:
        table.add_column("reason", overflow="fold")
    for share in shares:
        name = with_port(share[subject], share["port"] if split_port(share["member"])[1] else 0)
        weight = weight_text(share)
        if share["counts"] < ALL:  # The member is in its slow start.
            weight += f" ({share['counts']} % so far)"
        size = slots.get(share["service"])
        percent = f"{100 * share['slots'] / size:.2f} %" if size else ""
        opened = "-" if share["open_connections"] is None else share["open_connections"]
        cells = [
            escape(name),
            in_colour(share["state"] or share["phase"]) + ", [yellow]at its limit[/]" * share["at_limit"],
            weight,
            str(share["slots"]),
            percent,
            *[f"{opened}/{share['max_connections']}" if share["max_connections"] else ""] * has_maxima,
            escape(share["check"]),
        ]
        if has_reasons:
            cells.append(escape(share["reason"]))
        table.add_row(*cells)
    return table


def facts_table(node: Plain, wording: Wording) -> Table:
    """Lay out a node's properties, leaving out those that are empty."""
    table = Table(Column(escape(node["id"]), no_wrap=True), in_colour(state_of(node)), box=None)
    facts = {
        "since": node["since"],
        "addresses": ", ".join(filter(None, dict.fromkeys((node["address"], node["address6"])))),
        "services": ", ".join(node["services"]) or "all",
        "weight": weight_text(node),
        "checked by": node["checked_by"],
        "checks": " ".join(f"{wording(lb)}={count}" for lb, count in node["checks"].items()),
        "fails": str(node["fails"]),
        "banned until": node["banned_until"],
        "reason": node["reason"],
    }
    for name, value in facts.items():
        if value:
            table.add_row(f"  {name}", escape(value))
    return table


def next_hop_table(parts: Iterable[Plain]) -> Table:
    """Lay out how each load balancer reaches a node, and how much traffic it has sent there."""
    columns = {"in_packets": "packets in", "in_bytes": "bytes in", "out_packets": "out", "out_bytes": "bytes out"}
    columns["flows"] = "new flows"
    right = (Column(name, justify="right") for name in columns.values())
    table = Table("load balancer", "reaches it", *right, box=None)
    for part in parts:
        if part["error"]:
            continue
        lines = [f"{hop['address']} {describe_next_hop(hop)}" for hop in part["reached"]] or ["not in its maps"]
        lines += [f"new connections avoid {why}" for why in part["refusing"]]
        if part["taken_away"]:
            lines.append("removed here while there is no quorum")
        counts = part["traffic"] or dict.fromkeys(columns, 0)
        table.add_row(part["address"], escape("\n".join(lines)), *(str(counts[key]) for key in columns))
    return table


def describe_next_hop(hop: Plain) -> str:
    """Describe a next hop, as the value of the column "reaches it"."""
    if not hop["interface"]:
        return f"not: {hop['trouble']}"
    through = f"through {hop['router']}" if hop["router"] else "directly"
    vlan = f", VLAN {hop['vlan']}" if hop["vlan"] else ""
    at = f" at {hop['mac'] or hop['trouble']}" if hop["mac"] or hop["trouble"] else ""
    handover = f", through TC: {hop['handover']}" if hop.get("handover") else ""
    remedy = "lower the MTU, unless a firewall drops only large pings"
    small = f"; but only small packets arrive: {remedy}" if hop.get("small_only") else ""
    return f"{through}{at}, out of {hop['interface']}{vlan}, MTU {hop['mtu']}{handover}{small}"
