"""Finds the servers that run on a load balancer's own machine, which packets reach through bpf/entry/hairpin.c."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_address

from gale.core.config.service import ip_version
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.listed_nodes import info_of
from gale.dataplane.hairpin.hairpin import Endpoint
from gale.dataplane.settings import DataplaneSettings
from gale.linux.ports import listening

Networks = Sequence[IPv4Network | IPv6Network]


def is_within(address: str, networks: Networks) -> bool:
    return bool(networks) and any(ip_address(address) in network for network in networks)


class ContainerAddresses:
    """ContainerAddresses finds the nodes that are containers of this machine, and remembers the last result."""

    def __init__(self) -> None:
        self._inputs: tuple[object, ...] = ()
        self._result = frozenset[str]()

    def of(self, state: ClusterState, shared: SharedConfig, networks: Networks) -> frozenset[str]:
        """Return the addresses of the listed and registered nodes that lie in these networks."""
        inputs = state.addresses, shared.listed, networks
        if not networks:
            return frozenset()
        if inputs != self._inputs:
            addresses = {*state.addresses, *(node.address for node in shared.listed.values())}
            self._result = frozenset(address for address in addresses if address and is_within(address, networks))
        self._inputs = inputs
        return self._result


def nodes_at(addresses: Collection[str], state: ClusterState, shared: SharedConfig) -> list[NodeInfo]:
    """Return the nodes at these addresses, including listed nodes that have not passed a check yet."""
    listed = (node for node in shared.listed.values() if node.address in addresses)
    known = (state.nodes[name].info for address in sorted(addresses) for name in state.addresses.get(address, ()))
    return [
        *(replace(info_of(node, 0), services=()) for node in listed),
        *(info for info in known if not info.agentless or state.nodes[info.id].phase.forwards),
    ]


def servers_of(nodes: Iterable[NodeInfo], shared: SharedConfig, settings: DataplaneSettings) -> set[Endpoint]:
    """Return the address, port and protocol of each endpoint at which flows of mode l4 arrive at these nodes."""
    servers = set[Endpoint]()
    for node in nodes:
        for service, member in shared.members_on(node.id, node.address, node.services):
            for listener in settings.by_service.get(service.name, ()):
                address = node.address_for(ip_version(listener.address))
                if listener.mode == "l4" and address:
                    servers.add((address, member.port or listener.target_port, listener.protocol))
    return servers


def loopback_only_warnings(servers: Collection[Endpoint]) -> Iterator[str]:
    """Yield a line for each server that listens only on a loopback address, where gale's packets do not arrive."""
    sockets = listening() if servers else set()
    hidden = {(port, protocol): ip for ip, port, protocol in sockets if ip == "::1" or ip.startswith("127.")}
    for address, port, protocol in sorted(server for server in servers if server[1:] in hidden):
        if not sockets & {(ip, port, protocol) for ip in (address, "::", "::" if ":" in address else "0.0.0.0")}:
            yield (
                f"node {address}: its server listens on {hidden[port, protocol]} port {port}/{protocol} only, where no"
                f" packet of gale's arrives: let it listen on {address}"
            )
