"""The ways of clients' packets to a node, where they differ from that of its checks.

They come from a floating source, over IPv6, or for the service's own address. A firewall may treat them differently, so
each way gets a TCP check at the service's port. The configured checks stay at the load balancer's own address: answers
to a floating source reach only its holder, and a health port may be open to nobody else.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from gale.core.checks.tally import MACHINE, CheckTarget
from gale.core.services.check import Check
from gale.core.services.service import Service, ip_version
from gale.core.shared_config import SharedConfig
from gale.core.state import Floating, NodeInfo


class OwnSources(NamedTuple):
    """What a load balancer sends from."""

    address: str
    address6: str = ""
    held: Collection[str] = ()  # names of floating addresses


@cache
def tcp_check(port: int) -> Check:
    return Check(tcp=port)


def services_by_check(shared: SharedConfig, info: NodeInfo) -> Mapping[str, list[tuple[Service, int]]]:
    """MACHINE, and the key of each member's check -> the services that depend on it, with their ports on the node."""
    listed = shared.listed.get(info.id)
    found: dict[str, list[tuple[Service, int]]] = {MACHINE: []}
    for service, member in shared.members_on(info.id, info.address, info.services):
        check = service.check_of(member, listed.member_check if listed else None)
        for key in (MACHINE, check.key) if check else (MACHINE,):
            found.setdefault(key, []).append((service, member.port or service.target_port))
    return found


def nat_sources(shared: SharedConfig, service: Service, own: OwnSources) -> set[str]:
    """What nodes of an l4 service see as the client, for flows of this load balancer."""
    found = set[str]()
    for address in service.addresses or (own.address,):
        one = shared.floating_by_address.get(address)
        floating = (one,) if one else shared.floating if address in shared.routed else ()
        sources = [source for each in floating if each.name in own.held for source in each.source]
        candidates = sources if floating else filter(None, (own.address, own.address6))
        found.update(source for source in candidates if ip_version(source) == ip_version(address))
    return found


def data_paths_to(
    info: NodeInfo, service: Service, port: int, sources: Iterable[str], own: OwnSources
) -> Iterator[CheckTarget | None]:
    """`sources`: nat_sources. None stands for a way that counts as open."""
    if "tcp" not in service.protocols or (service.needs_address6 and not info.address6):
        yield None
    elif service.mode == "l4":
        for source in sources:
            address = info.address6 if ":" in source else info.address
            yield None if source == own.address else CheckTarget(address, tcp_check(port), source)
    else:
        yield None  # an answer from the service's address may reach clients, and not this machine
        address = info.address6 if service.tunnel == "ipv6" else info.address
        for asked in service.addresses if info.agentless and address else ():  # gale-node knows its own preparation
            if (source := own.address6 if ":" in asked else own.address) not in ("", asked):
                yield CheckTarget(address, tcp_check(port), source, service.mode, asked)


def sole_forwarder(shared: SharedConfig, floating: Mapping[str, Floating], services: Iterable[Service]) -> str:
    """The load balancer that forwards all packets of these services; empty if there are several."""
    used = {shared.floating_by_address.get(address) for service in services for address in service.addresses or ("",)}
    found = {floating.get(each.name, Floating()).holder if each else "" for each in used}
    return found.pop() if len(found) == 1 else ""


def describe_blocked_path(way: CheckTarget, reason: str) -> str:
    asked, remedy = f"{way.address} port {way.check.tcp} from {way.source}", "let the node's firewall allow that source"
    if way.service_address:
        asked, remedy = f"{way.service_address} port {way.check.tcp}", f"prepare the node for {way.mode}"
    elif ":" in way.address:
        remedy += ", and its server listen on IPv6"
    return f"{asked}, as clients' packets go: {reason}: {remedy}"
