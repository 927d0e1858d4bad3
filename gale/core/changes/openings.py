"""Decides whether a change would let clients in that the operator has not named.

gale forwards a packet before the machine's firewall sees it, and a service without `addresses` follows the floating
addresses. Only the proposer of a change applies these rules, because they depend on the machines. What is open already
stays open.
"""

from collections.abc import Container, Iterator, Sequence
from ipaddress import ip_address, ip_network

from gale.core.changes.file_edits import FileVersion
from gale.core.config.networks import EVERYBODY
from gale.core.config.service import OWN, Service, ip_version
from gale.core.config.shared_config import SharedConfig
from gale.core.machine.firewall import FilteredPorts, port_bits
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import join_some

NAME_CLIENTS = 'list the clients in allow, such as allow = ["10.0.0.0/8"], or write allow = "all"'
_PRIVATE = tuple(map(ip_network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))


def may_open(before: SharedConfig, after: SharedConfig, named: Container[str]) -> bool:
    """Return whether `why_not_opened` depends on the machines, so that they have to be asked."""
    return any(_opened(before, after)) or any(_moved(before, after, named))


def why_not_opened(before: SharedConfig, after: SharedConfig, named: Container[str], hosts: Sequence[Host]) -> str:
    """Return why a change is refused, or an empty string. `named` has the services whose addresses it states."""
    for host in hosts:
        if ports := past_firewall(before, after, host.filtered):
            firewall = f"the firewall of load balancer {host.address}"
            return f"{firewall} may keep clients from {ports}, but gale would serve them all: {NAME_CLIENTS}"
    own = [address for host in hosts for address in host.public]
    published = {
        new.name: address
        for old, new in _moved(before, after, named)
        for address in new.addresses or own
        if _is_elsewhere(address, old.addresses, hosts)
    }
    return _unnamed(list(published), f"at {min(published.values(), default='')}, which is in another network")


def past_firewall(before: SharedConfig, after: SharedConfig, filtered: FilteredPorts) -> str:
    """Name the services that newly admit everybody at a filtered port, each with one such port."""
    found = {
        name: f"port {ports.bit_length() - 1}/{kind[:3]} of service {name}"
        for name, kind, opened in (_opened(before, after) if filtered else ())
        if (ports := opened & filtered.get(kind, 0))
    }
    return join_some(list(found.values()), 3) if found else ""


def why_no_new_interface(known: Sequence[str], wanted: Sequence[str], state: ClusterState, file: FileVersion) -> str:
    """Return why a load balancer may not add a public interface to the `known` ones, or an empty string."""
    if not 0 < len(known) < len(wanted):
        return ""
    named = {service.name for service in file.shared.services if service.name in file.pinned and not service.addresses}
    named.update(
        service.name for owned in state.owners.values() for service in owned.services if OWN in service.addresses
    )
    served = state.in_force(file.shared).services
    names = [service.name for service in served if not service.addresses and service.name not in named]
    return _unnamed(names, f"on the new public interface {join_some([name for name in wanted if name not in known])}")


def _unnamed(services: Sequence[str], where: str) -> str:
    remedy = "set the addresses of each, to those that it has now or to all at which it should answer"
    return f"service {join_some(services)} has no addresses, and would answer {where}: {remedy}" if services else ""


def _opened(before: SharedConfig, after: SharedConfig) -> Iterator[tuple[str, str, int]]:
    """Yield a service's name, a key of FilteredPorts and the ports, wherever a service without `allow` is new."""
    for new in after.services:
        if not new.allow and (old := before.by_name.get(new.name)) is not new:
            known = _endpoints(old) if old and not old.allow else {}
            for (address, protocol), ports in _endpoints(new).items():
                if opened := ports & ~known.get((address, protocol), 0):
                    yield new.name, f"{protocol}{ip_version(address)}", opened


def _endpoints(service: Service) -> dict[tuple[str, str], int]:
    ports = port_bits((str(service.port), *service.ports))
    return {(address, protocol): ports for address in service.addresses or (OWN,) for protocol in service.protocols}


def _moved(before: SharedConfig, after: SharedConfig, named: Container[str]) -> Iterator[tuple[Service, Service]]:
    """Yield both versions of each service that inherits other addresses. The first floating address takes any."""
    for new in after.services:
        old = before.by_name.get(new.name, new)
        if old.addresses and old.addresses != new.addresses and new.name not in named:
            yield old, new


def _is_elsewhere(address: str, present: Sequence[str], hosts: Sequence[Host]) -> bool:
    """Return whether an address is in another network than all present addresses of a service.

    Outside the load balancers' subnets, and between IP versions, only private and public addresses can be told apart.
    """

    def is_private(text: str) -> bool:
        return any(ip_address(text) in network for network in _PRIVATE)

    def network_of(text: str) -> object:
        parsed = ip_address(text)
        return next((subnet for host in hosts for subnet in host.subnets if parsed in subnet), is_private(text))

    if alike := [other for other in present if ip_version(other) == ip_version(address)]:
        return address not in alike and network_of(address) not in map(network_of, alike)
    return not is_private(address) and all(map(is_private, present))


def dropped_lists(before: SharedConfig, after: SharedConfig) -> list[str]:
    """Return a line for each service that stays, and loses an access list that keeps clients out."""
    return [
        f"service {old.name} loses its {key}, and admits the clients that it kept out"
        for old in before.services
        for key in ("allow", "deny")
        if getattr(old, key) and not getattr(after.by_name.get(old.name, old), key)
        if key == "deny" or old.allow != EVERYBODY
    ]
