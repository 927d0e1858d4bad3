"""Provide two load balancers, a client and a node on two switches, for tests of floating addresses.

  client 198.51.100.7 ── outside ── public │ first, second │ private ── inside ── 10.0.0.11 node

The address 198.51.100.50 floats together with the SNAT address 10.0.0.50, and so do their IPv6 counterparts.
"""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import DataplaneSettings, Listener
from tests.packet.balancer import wipe
from tests.packet.live import DNS, DNS_ON_NODES, SETTINGS, WEB, WEB_ON_NODES, started
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    NODE6,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    Ends,
    Network,
    eventually,
    namespace,
    namespaces,
)

FLOATING, FLOATING6 = "198.51.100.50", "2001:db8:1::50"
SOURCE, SOURCE6 = "10.0.0.50", "fd00::50"
SECOND_PUBLIC, SECOND_PRIVATE, SECOND_PRIVATE6 = "198.51.100.2", "10.0.0.2", "fd00::2"
FOR_EVER_MS = 1 << 40

FIRST = replace(
    SETTINGS,
    listeners=(
        *(Listener("web", address, WEB, "tcp", WEB_ON_NODES) for address in (FLOATING, FLOATING6)),
        *(Listener("dns", address, DNS, "udp", DNS_ON_NODES) for address in (FLOATING, FLOATING6)),
    ),
    flows=1 << 14,  # Each SNAT port then has an entry of its own.
    floating=(FloatingAddress((FLOATING, FLOATING6), (SOURCE, SOURCE6)),),
    arp_per_second=1_000,  # Tests move the address many times a second.
    secret=b"of both",
)
SECOND = replace(FIRST, source_address=SECOND_PRIVATE, source_address6=SECOND_PRIVATE6)


@dataclass(frozen=True)
class Pair:
    """A Pair has one Network for each load balancer. Both have the same client and node."""

    first: Network
    second: Network
    switch: str = ""


Cluster = tuple[Pair, BpfDataplane, BpfDataplane]


@contextmanager
def switched() -> Iterator[Pair]:
    with namespaces("client", "first", "second", "node", "switch") as (client, first, second, node, switch):
        pair = Pair(Network(client, first, node), Network(client, second, node), switch)
        net = pair.first
        with namespace(switch):  # br_netfilter would remove padding, which no switch does.
            for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
                setting.write_text("0")
        for bridge in ("outside", "inside"):
            net.ip(switch, "link", "add", bridge, "type", "bridge")
            net.address(switch, bridge, ())
        ends = (
            ("outside", client, "eth0", (CLIENT, CLIENT6)),
            ("inside", node, "eth0", (NODE, NODE6)),
            ("outside", first, "public", (PUBLIC, PUBLIC6)),
            ("inside", first, "private", (PRIVATE, PRIVATE6)),
            ("outside", second, "public", (SECOND_PUBLIC, "2001:db8:1::2")),
            ("inside", second, "private", (SECOND_PRIVATE, SECOND_PRIVATE6)),
        )
        for number, (bridge, host, interface, addresses) in enumerate(ends):
            net.plug(switch, bridge, f"port{number}", host, interface, addresses)
        net.offload(client, "tx", "off")
        yield pair


@contextmanager
def running_pair(settings: DataplaneSettings = FIRST) -> Iterator[Cluster]:
    """Start and attach both load balancers in a network of their own. Neither holds the address yet."""
    others = replace(settings, source_address=SECOND_PRIVATE, source_address6=SECOND_PRIVATE6)
    with (
        switched() as pair,
        closing(started(pair.first, settings)) as first,
        closing(started(pair.second, others)) as second,
    ):
        yield pair, first, second


def mirror_between(first: BpfDataplane, second: BpfDataplane, is_on: bool = True) -> None:
    """Let each load balancer's kernel send its new flows to the other one, or stop that."""
    ends = {f"{PRIVATE}:9090": first.sharing.mirror, f"{SECOND_PRIVATE}:9090": second.sharing.mirror}
    for me, peer in permutations(ends):
        if not is_on:
            ends[me].update(me, {}, ())
            continue

        def is_ready(me: str = me, peer: str = peer) -> bool:
            ends[me].update(me, {peer: ends[peer].invite(me)}, ends)
            return any(entry.ifindex for entry in ends[me]._state.peers)

        eventually(is_ready)


def in_ms(milliseconds: int) -> int:
    """Return the time that lies this far ahead, on the clock of `Clock.monotonic_ms`."""
    return time.monotonic_ns() // 1_000_000 + milliseconds


def mac_of(net: Network, interface: str = "public") -> str:
    return net.mac(net.balancer, interface)


def resolve_mac(net: Network, of: str, address: str, within_s: float = 0.7) -> str:
    """Return the MAC address to which a host's kernel resolves an address, or "" if it gets no reply."""
    net.ip(of, "neigh", "flush", "dev", "eth0")
    with namespace(of), socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as out:
        out.sendto(b"", (address, 9))
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        words = net.ip(of, "neigh", "show", address, "dev", "eth0").split()
        if "lladdr" in words:
            return words[words.index("lladdr") + 1]
        time.sleep(0.01)
    return ""


def settled(pair: Pair, holder: Network) -> None:
    """Wait until the client and the node resolve the floating addresses to the holder."""
    for host, address, interface in ((pair.first.client, FLOATING, "public"), (pair.first.node, SOURCE, "private")):
        eventually(lambda: resolve_mac(holder, host, address) == mac_of(holder, interface))  # noqa: B023


def give_to_first(pair: Pair, first: BpfDataplane, second: BpfDataplane) -> None:
    """Give the address to the first load balancer, empty the flow tables, and stop the mirroring."""
    for dataplane in (first, second):
        wipe(dataplane._program.maps, "flows", "returns")
    mirror_between(first, second, is_on=False)
    second.serve_address(0, 0)
    first.serve_address(0, FOR_EVER_MS)
    settled(pair, pair.first)


def moves(pair: Pair, first: BpfDataplane, second: BpfDataplane) -> None:
    """Move the address from the first load balancer to the second, and let that one announce it a few times."""

    async def move() -> None:
        first.serve_address(0, 0)
        second.serve_address(0, FOR_EVER_MS)
        await asyncio.sleep(0.15)

    with namespace(pair.second.balancer):  # It opens sockets to probe its flows.
        asyncio.run(move())


def assert_alive(client: socket.socket, node: socket.socket, word: bytes = b"hello") -> None:
    for sender, receiver in ((client, node), (node, client)):
        sender.sendall(word)
        assert receiver.recv(100) == word


def connections(pair: Pair, stack: ExitStack, many: int, address: str = FLOATING) -> list[Ends]:
    pairs = [stack.enter_context(pair.first.connection(address)) for _ in range(many)]
    assert {node.getpeername()[0] for _, node in pairs} == {SOURCE6 if ":" in address else SOURCE}
    return pairs
