"""Finds the services whose `allow` admits this load balancer, but perhaps not the containers and guests on it."""

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from gale.core.text.listing import join_some
from gale.dataplane.hairpin.local_networks import read_local_networks
from gale.dataplane.settings import DataplaneSettings

_REMEDY = "allow sees a guest's own address, and not this machine's: add the networks of those that need the service"


def unlisted_guests(settings: DataplaneSettings) -> Iterator[str]:
    """Yield a line for each such service at a floating address, which is where guests are masqueraded."""
    local = read_local_networks(settings)
    floating = {ip_address(ip) for address in settings.floating for ip in address.public}
    if floating and local.containers and not settings.listeners:
        yield f"this machine has guests, and its services are not in this file: {_REMEDY}"
    veths = [link.name for link in local.containers if link.kind != "bridge"]  # Their guests' addresses are unknown.
    for service, listeners in settings.by_service.items() if local.containers else ():
        access = listeners[0].access
        addresses = {ip_address(listener.address) for listener in listeners if listener.mode == "l4"}
        versions = {address.version for address in addresses & floating}
        allowed = [ip_network(network) for network in access.allow] if access and versions else []
        unlisted: list[str] = []
        for own in map(ip_address, filter(None, (settings.source_address, settings.source_address6))):
            if own.version in versions and min((net.prefixlen for net in allowed if own in net), default=0):
                guests = (network for network in local.networks if network.version == own.version)
                unlisted += [*(str(network) for network in guests if not any(map(network.overlaps, allowed))), *veths]
        if unlisted:
            yield f"service {service} may refuse the guests on {join_some(list(dict.fromkeys(unlisted)), 3)}: {_REMEDY}"
