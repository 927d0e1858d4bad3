"""Connects two sets of programs, so that the messages of one kernel can be captured and given to the other."""

import socket
from collections.abc import Iterator
from dataclasses import dataclass

from scapy.packet import Packet

from gale.dataplane.flows.guests import Guests
from gale.dataplane.flows.mirror import KernelMirror
from gale.dataplane.next_hops.resolver import Resolver
from tests.packet.floating import FLOATING, TCP4, SyncingBalancer, source_of
from tests.packet.network import namespace, namespaces, run, wait_for_carrier
from tests.packet.packets import SPORT, FrameBuilder

HOLDER, STANDBY, THIRD = MEMBERS = "10.9.0.1:9090", "10.9.0.2:9090", "10.9.0.3:9090"
PEER_MAC = "02:00:00:00:09:02"


@dataclass
class Rig:
    """A Rig has a holder and a standby. The holder's messages really leave an interface, and are captured there."""

    holder: SyncingBalancer
    standby: SyncingBalancer
    sending: KernelMirror
    receiving: KernelMirror
    wire: socket.socket

    def messages(self) -> list[bytes]:
        """Return the frames that have been sent since the last call."""
        frames = []
        try:
            while True:
                frames.append(self.wire.recv(2_000))
        except BlockingIOError:
            return [frame for frame in frames if frame[:6].hex(":") == PEER_MAC]

    def accept(
        self, builder: FrameBuilder = TCP4, port: int = SPORT, isn: int = 9, header_size: int = 0
    ) -> list[bytes]:
        """Let a node accept a connection at the holder, and return the messages that this causes."""
        self.holder.public(builder.from_client("S", sport=port, seq=99))
        reply = synack(builder, port, isn, header_size)
        self.holder.private(reply).must_be("returned", builder.to_client("SA", dport=port, seq=isn, ack=100))
        return self.messages()

    def deliver(self, frame: bytes) -> str:
        return self.standby.private(bytes(6) + frame[6:]).verdict


def synack(builder: FrameBuilder, port: int = SPORT, isn: int = 9, header_size: int = 0) -> Packet:
    return builder.from_node("SA", to=source_of(builder), dport=port, seq=isn, ack=100 - header_size)


def connected(holder: SyncingBalancer, standby: SyncingBalancer) -> Iterator[tuple[Rig, str]]:
    """Yield a rig, and the name of the namespace in which its messages are sent."""
    with namespaces("mirror") as (name,):
        for command in (
            "link add out type veth peer name far",
            "address add 10.9.0.1/24 dev out",
            "link set out up",
            "link set far up",
            *(f"neighbour add 10.9.0.{host} lladdr {PEER_MAC} dev out" for host in (2, 3)),
        ):
            run("ip", "-n", name, *command.split())
        wait_for_carrier(name, "out")
        with namespace(name):
            wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(3))
            wire.bind(("out", 0))
            mirrors = [
                KernelMirror(balancer.program.maps, Resolver(), Guests(balancer.program.maps, FLOATING))
                for balancer in (holder, standby)
            ]
        with wire:
            yield Rig(holder, standby, *mirrors, wire), name
        for mirror in mirrors:
            mirror.close()
