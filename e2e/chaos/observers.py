"""Watches the network during a chaos run: who holds the addresses, and whose data arrives at each client and server."""

import asyncio
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from e2e.chaos.records import MOVED, OPEN, Address, Connection, Timeline
from e2e.chaos.streams import socket_in, tagged_number
from gale_lab import netns

POLL_S = 0.01
ETH_P_ALL = 0x0300  # This is in network byte order.
ETH_P_IP, ETH_P_IPV6 = 0x0800, 0x86DD
SO_RCVBUFFORCE = 33
SOL_PACKET, PACKET_IGNORE_OUTGOING = 263, 23
CAPTURED_BYTES = 256  # This covers the headers and at least one tag.
TCP, UDP = 6, 17
SYN = 0x02


class Packet(NamedTuple):
    """A Packet is a captured TCP or UDP packet. `number` is that of the connection whose data it has."""

    source: Address
    destination: Address
    is_syn: bool
    number: int | None


async def follow_holders(
    namespace: str, addresses: Sequence[str], machines: Mapping[str, str], holders: dict[str, str], timeline: Timeline
) -> None:
    """Keep `holders` equal to what a neighbour's ARP table says about the addresses, and note every change.

    `machines` has the name of the load balancer for each MAC address.
    """
    with netns.inside(namespace, Path("/proc/thread-self/net/arp").open) as table:
        while True:
            table.seek(0)
            for address, _, _, mac, *_ in map(str.split, table.read().splitlines()):
                if address in addresses and mac in machines and holders.get(address) != machines[mac]:
                    if address in holders:
                        timeline.note(MOVED, machines[mac], address, holders[address])
                    holders[address] = machines[mac]
            await asyncio.sleep(POLL_S)


async def find_foreign_packets(namespace: str, connections: Mapping[int, Connection]) -> None:
    """Record every packet that brings a connection's data to another client.

    The sockets cannot show this, because TCP silently discards a segment whose sequence number does not fit.
    """
    await _capture(namespace, partial(_check_at_client, connections))


async def find_intruding_packets(namespace: str, connections: Mapping[int, Connection]) -> None:
    """Record every packet that brings a client's data into another client's open connection at this node."""
    await _capture(namespace, partial(_check_at_server, connections, {}))


def _check_at_client(connections: Mapping[int, Connection], packet: Packet) -> None:
    if packet.number is None or not (connection := connections.get(packet.number)):
        return
    if packet.destination not in (connection.client.local, *connection.misdelivered_to):
        connection.misdelivered_to += (packet.destination,)


def _check_at_server(
    connections: Mapping[int, Connection], owners: dict[tuple[Address, Address], Connection], packet: Packet
) -> None:
    """`owners` has the connection whose data came first between two endpoints, since their latest SYN."""
    endpoints = packet.source, packet.destination
    if packet.is_syn:
        owners.pop(endpoints, None)
    if packet.number is None or not (connection := connections.get(packet.number)):
        return
    owner = owners.get(endpoints, connection)
    ends = owner.servers if owner.service.protocol == "tcp" else [owner.client]
    if owner.client.local == connection.client.local or all(end.outcome != OPEN for end in ends):
        owners[endpoints] = connection
    elif owner.number not in connection.intruded_into:
        connection.intruded_into += (owner.number,)


async def _capture(namespace: str, check: Callable[[Packet], None]) -> None:
    """Check the packets that arrive for a machine. Those that the switch floods on their way to another are skipped."""
    with socket_in(namespace, socket.AF_PACKET, socket.SOCK_DGRAM, ETH_P_ALL) as capture:
        capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        capture.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        while True:
            with suppress(BlockingIOError):
                while True:
                    data, (_, ethertype, recipient, *_) = capture.recvfrom(CAPTURED_BYTES)
                    if recipient != socket.PACKET_OTHERHOST and (packet := _parse(ethertype, data)):
                        check(packet)
            await asyncio.sleep(POLL_S)


def _parse(ethertype: int, data: bytes) -> Packet | None:
    if ethertype == ETH_P_IP:
        family, protocol, source, destination, segment = socket.AF_INET, data[9], data[12:16], data[16:20], data[20:]
    elif ethertype == ETH_P_IPV6:
        family, protocol, source, destination, segment = socket.AF_INET6, data[6], data[8:24], data[24:40], data[40:]
    else:
        return None
    if protocol not in (TCP, UDP):
        return None
    return Packet(
        (socket.inet_ntop(family, source), int.from_bytes(segment[:2])),
        (socket.inet_ntop(family, destination), int.from_bytes(segment[2:4])),
        protocol == TCP and bool(int.from_bytes(segment[13:14]) & SYN),
        tagged_number(segment),
    )
