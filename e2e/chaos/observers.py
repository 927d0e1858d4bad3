"""Watches the network during a chaos run: who holds the addresses, and whose data arrives at each client."""

import asyncio
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from e2e.chaos.records import MOVED, Address, Connection, Timeline
from e2e.chaos.streams import socket_in, tagged_number
from gale_lab import netns

POLL_S = 0.01
ETH_P_ALL = 0x0300  # This is in network byte order.
SO_RCVBUFFORCE = 33
SOL_PACKET, PACKET_IGNORE_OUTGOING = 263, 23
CAPTURED_BYTES = 256  # This covers the headers and at least one tag.
TCP, UDP = 6, 17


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
    with socket_in(namespace, socket.AF_PACKET, socket.SOCK_DGRAM, ETH_P_ALL) as capture:
        capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        capture.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        while True:
            with suppress(BlockingIOError):
                while True:
                    _check_packet(capture.recv(CAPTURED_BYTES), connections)
            await asyncio.sleep(POLL_S)


def _check_packet(packet: bytes, connections: Mapping[int, Connection]) -> None:
    number = tagged_number(packet)
    if number is None or number not in connections:
        return
    connection = connections[number]
    source, destination = _endpoints(packet)
    # The switch may flood a packet that is on its way to a node, but that one does not come from the service.
    if source == connection.client.remote[0] and destination not in (
        connection.client.local,
        *connection.misdelivered_to,
    ):
        connection.misdelivered_to += (destination,)


def _endpoints(packet: bytes) -> tuple[str, Address]:
    """Return the source address of a TCP or UDP packet, and its destination. The source of any other is empty."""
    if packet[0] >> 4 == 4:
        family, protocol, source, destination, header = socket.AF_INET, packet[9], packet[12:16], packet[16:20], 20
    else:
        family, protocol, source, destination, header = socket.AF_INET6, packet[6], packet[8:24], packet[24:40], 40
    port = int.from_bytes(packet[header + 2 : header + 4])
    sender = socket.inet_ntop(family, source) if protocol in (TCP, UDP) else ""
    return sender, (socket.inet_ntop(family, destination), port)
