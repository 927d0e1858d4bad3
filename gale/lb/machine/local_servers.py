"""Tells the packet path which members are on this machine (bpf/hairpin.c), and what is wrong with their servers."""

from collections.abc import Collection, Iterable, Iterator

from gale.core.shared_config import SharedConfig
from gale.core.state import ClusterState, NodeInfo
from gale.dataplane.hairpin.hairpin import Endpoint
from gale.dataplane.settings import DataplaneSettings
from gale.linux.ports import listening


def nodes_at(addresses: Collection[str], state: ClusterState, shared: SharedConfig) -> list[NodeInfo]:
    """Also listed nodes that have not passed a check yet."""
    listed = (each for each in shared.listed.values() if each.address in addresses)
    known = (state.nodes[name].info for address in sorted(addresses) for name in state.addresses.get(address, ()))
    return [
        *(NodeInfo(each.name, each.address, address6=each.address6, agentless=True) for each in listed),
        *(info for info in known if not info.agentless or state.nodes[info.id].phase.forwards),
    ]


def servers_of(nodes: Iterable[NodeInfo], shared: SharedConfig, settings: DataplaneSettings) -> set[Endpoint]:
    """Where flows of l4 arrive at these nodes."""
    return {
        (address, member.port or listener.target_port, listener.protocol)
        for node in nodes
        for service, member in shared.members_on(node.id, node.address, node.services)
        for listener in settings.by_service.get(service.name, ())
        if listener.mode == "l4" and (address := node.address6 if ":" in listener.address else node.address)
    }


def loopback_only_warnings(servers: Collection[Endpoint]) -> Iterator[str]:
    sockets = listening() if servers else set()
    hidden = {(port, protocol): ip for ip, port, protocol in sockets if ip == "::1" or ip.startswith("127.")}
    for address, port, protocol in sorted(each for each in servers if each[1:] in hidden):
        if not sockets & {(ip, port, protocol) for ip in (address, "::", "::" if ":" in address else "0.0.0.0")}:
            yield (
                f"node {address}: its server listens on {hidden[port, protocol]} port {port}/{protocol} only, where no"
                f" packet of gale's arrives: let it listen on {address}"
            )
