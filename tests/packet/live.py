"""Start a data plane in a network of namespaces, and send traffic through it with real sockets."""

import re
import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from gale.core.forwarding.plan import ClearNode, SetNode, SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import DataplaneSettings, Listener
from tests.packet.network import NODE, NODE6, PRIVATE, PRIVATE6, PUBLIC, PUBLIC6, Network, eventually, namespace, run
from tests.support.timeouts import WAIT_S

WEB, WEB_ON_NODES, DNS, DNS_ON_NODES, SLOTS = 80, 8080, 53, 5353, 64
SERVICES = ("web", "dns")
SETTINGS = DataplaneSettings(
    public_interface="public",
    private_interface="private",
    source_address=PRIVATE,
    source_address6=PRIVATE6,
    listeners=(
        *(Listener("web", address, WEB, "tcp", WEB_ON_NODES) for address in (PUBLIC, PUBLIC6)),
        *(Listener("dns", address, DNS, "udp", DNS_ON_NODES) for address in (PUBLIC, PUBLIC6)),
    ),
    slots=SLOTS,
    flows=1 << 12,
)
SETTINGS4 = replace(
    SETTINGS, listeners=tuple(listener for listener in SETTINGS.listeners if ":" not in listener.address)
)
"""These settings have only the IPv4 listeners, and compile in half the time."""

SIDES = {PUBLIC: (NODE, PRIVATE), PUBLIC6: (NODE6, PRIVATE6)}
"""This maps a service's address to the node's address and the SNAT address of the same IP version."""


def loaded(net: Network, settings: DataplaneSettings = SETTINGS) -> BpfDataplane:
    """Load a data plane without attaching it. One reachable node owns every slot."""
    with namespace(net.balancer):
        dataplane = BpfDataplane(settings)
        add_node(dataplane)
        eventually(lambda: reachable(dataplane))
    return dataplane


def started(net: Network, settings: DataplaneSettings = SETTINGS) -> BpfDataplane:
    """Load a data plane as `loaded` does, and attach it."""
    dataplane = loaded(net, settings)
    with namespace(net.balancer):
        dataplane.attach()
        assert reachable(dataplane)
    return dataplane


def add_node(dataplane: BpfDataplane) -> None:
    """Add node 1, and give it every slot."""
    dataplane.perform(SetNode(1, NODE, NODE6))
    for service in SERVICES:
        dataplane.perform(SetSlots(service, b"\1\0" * SLOTS))


def remove_node(dataplane: BpfDataplane) -> None:
    """Remove node 1, and leave every slot without an owner."""
    for service in SERVICES:
        dataplane.perform(SetSlots(service, bytes(2 * SLOTS)))
    dataplane.perform(ClearNode(1))


def verdicts_since(dataplane: BpfDataplane, before: Mapping[str, int]) -> dict[str, int]:
    """Return how many packets have got each verdict since the counters were `before`."""
    now = dataplane.verdicts()
    return {name: count - before[name] for name, count in now.items() if count > before[name]}


def reachable(dataplane: BpfDataplane) -> bool:
    """Update the next hops, and return whether all nodes can be reached."""
    dataplane.refresh_neighbours()
    return not dataplane.nodes.unreachable


def exchange(net: Network, data: bytes, service: str = PUBLIC) -> tuple[bytes, bytes, str]:
    """Send data in both directions over a new connection.

    Return what the node received, what the client received, and the address that the node saw as its peer.
    """
    with net.connection(service) as (client, node):
        return (*send_both_directions(client, node, data), node.getpeername()[0])


def send_both_directions(client: socket.socket, node: socket.socket, data: bytes) -> tuple[bytes, bytes]:
    """Send data in both directions at once, and return what the node and the client received."""
    with ThreadPoolExecutor() as threads:
        node.settimeout(WAIT_S)
        client.settimeout(WAIT_S)
        sending = [threads.submit(end.sendall, data) for end in (client, node)]
        got = [threads.submit(receive, end, len(data)) for end in (node, client)]
        for future in sending:
            future.result()
        return got[0].result(), got[1].result()


def receive(end: socket.socket, size: int) -> bytes:
    received = bytearray()
    while len(received) < size and (chunk := end.recv(1 << 16)):
        received += chunk
    return bytes(received)


def datagrams(net: Network, service: str, count: int, size: int, at_once: int = 16) -> int:
    """Send datagrams that the node echoes, and return how many came back in the order in which they were sent."""
    node_address, seen = SIDES[service]
    back = 0
    with (
        net.datagrams(net.node, node_address, DNS_ON_NODES) as node,
        net.datagrams(net.client, "::" if ":" in service else "0.0.0.0") as client,
    ):
        client.connect((service, DNS))
        for begin in range(0, count, at_once):
            sent = [number.to_bytes(4) * (size // 4) for number in range(begin, min(begin + at_once, count))]
            for data in sent:
                client.send(data)
            for data in sent:
                got, peer = node.recvfrom(1 << 16)
                assert (got, peer[0]) == (data, seen)
                node.sendto(got, peer)
            back += sum(client.recv(1 << 16) == data for data in sent)
    return back


def assert_forwards(net: Network, data: bytes, count: int = 100, size: int = 1024) -> None:
    """Check that a connection carries this data, and that `count` datagrams return, over both IP versions."""
    for service, (_, source) in SIDES.items():
        assert exchange(net, data, service) == (data, data, source)
        assert datagrams(net, service, count, size) == count


def with_private_card(net: Network) -> Network:
    """Make the private veth behave like a card, on which frames arrive with complete checksums."""
    net.offload(net.node, "tx", "off")
    net.offload(net.balancer, "gro", "on", interface="private")
    return net


def sent_by_xdp(net: Network, interface: str = "private") -> int:
    """Return how many of the frames that have arrived on a veth were sent on by XDP."""
    statistics = run("ip", "netns", "exec", net.balancer, "ethtool", "-S", interface)
    return sum(map(int, re.findall(r"rx_queue_\d+_xdp_(?:redirect|tx): (\d+)", statistics)))


def replies_use_xdp(net: Network) -> bool:
    """Exchange datagrams, which must all return, and tell whether XDP has forwarded the replies."""
    before = sent_by_xdp(net)
    assert datagrams(net, PUBLIC, 32, 100) == 32
    return sent_by_xdp(net) > before
