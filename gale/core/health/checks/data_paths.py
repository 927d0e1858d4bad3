"""Finds nodes that pass their health checks although the packets of clients do not reach them.

Clients' packets may differ from the checks: they come from a floating source address, use IPv6, or are sent to the
service's own address. A firewall may treat them differently, so each such data path gets a TCP probe at the service's
port. The configured checks keep using the load balancer's own address, because replies to a floating source reach only
its holder, and because a health port may be open to no other address. source_checks.py repeats some of them.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from gale.core.config.check import Check
from gale.core.config.service import Service, ip_version
from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.tally import MACHINE, CheckTarget
from gale.core.health.electorate import holders_of
from gale.core.state.cluster_state import Floating, NodeInfo


class OwnSources(NamedTuple):
    """OwnSources are the addresses that a load balancer sends from."""

    address: str
    address6: str = ""
    held: Collection[str] = ()  # the names of the floating addresses that it holds


@cache
def tcp_check(port: int) -> Check:
    return Check(tcp=port)


def services_by_check(shared: SharedConfig, info: NodeInfo) -> Mapping[str, list[tuple[Service, int]]]:
    """Return the services that depend on MACHINE and on each member check of a node, with their ports on the node."""
    listed = shared.listed.get(info.id)
    services: dict[str, list[tuple[Service, int]]] = {MACHINE: []}
    for service, member in shared.members_on(info.id, info.address, info.services):
        check = service.check_of(member, listed.member_check if listed else None)
        for key in (MACHINE, check.key) if check else (MACHINE,):
            services.setdefault(key, []).append((service, member.port or service.target_port))
    return services


def nat_sources(shared: SharedConfig, service: Service, own: OwnSources) -> set[str]:
    """Return the source addresses that the nodes of an l4 service see on the flows of this load balancer."""
    sources = set[str]()
    for address in service.addresses or (own.address,):
        if floating_address := shared.floating_by_address.get(address):
            floating = [floating_address]
        else:
            floating = list(shared.floating) if address in shared.routed else []
        if floating:
            candidates = [source for entry in floating if entry.name in own.held for source in entry.source]
        else:
            candidates = [source for source in (own.address, own.address6) if source]
        sources.update(source for source in candidates if ip_version(source) == ip_version(address))
    return sources


def data_paths_to(
    info: NodeInfo, service: Service, port: int, sources: Iterable[str], own: OwnSources
) -> Iterator[CheckTarget | None]:
    """Yield a probe for each data path of a service to a node, or None for a path that counts as open.

    `sources` is the result of `nat_sources`.
    """
    if "tcp" not in service.protocols or not any(map(info.address_for, service.node_versions)):
        yield None
    elif service.mode == "l4":
        for source in sources:
            if address := info.address_for(ip_version(source)):
                is_checked = address == info.address and source in (own.address, own.address6)
                yield None if is_checked else CheckTarget(address, tcp_check(port), source)
    else:
        uses_ipv6 = service.mode == "l3" and service.tunnel == "ipv6" and own.address6 and info.address6
        address = info.address6 if uses_ipv6 else info.address  # bpf/dsr/dsr.c chooses in the same way.
        for service_address in service.addresses or ("",):
            source = own.address6 if ":" in service_address else own.address
            path = CheckTarget(address, tcp_check(port), source, service.mode, service_address, service=service.name)
            yield path if service_address and source not in ("", service_address) else None


def sole_forwarder(shared: SharedConfig, floating: Mapping[str, Floating], services: Iterable[Service]) -> str:
    """Return the load balancer that forwards all packets of these services, or an empty string if there are several."""
    holders = holders_of(shared, floating, services)
    return holders.pop() if len(holders) == 1 else ""
