"""Echo requests of ICMP and ICMPv6. They need CAP_NET_RAW."""

import asyncio
import os
import socket
import struct

IP_HEADER, HEADER = 20, struct.Struct("!BBHHH")  # type, code, checksum, identifier, sequence number
REQUEST, REPLY, REQUEST6, REPLY6 = 8, 0, 128, 129
SMALL = 64


def echo_request(identifier: int, sequence: int, size: int = SMALL, kind: int = REQUEST) -> bytes:
    """`size`: of the IPv4 packet. For IPv6 the kernel replaces the checksum."""
    total = (kind << 8) + identifier + sequence
    total = (total & 0xFFFF) + (total >> 16)
    return HEADER.pack(kind, 0, ~total & 0xFFFF, identifier, sequence) + bytes(size - IP_HEADER - HEADER.size)


async def ping(address: str, source: str = "") -> None:
    """Returns when the address has answered. Raises OSError."""
    six = ":" in address
    family, protocol = (socket.AF_INET6, socket.IPPROTO_ICMPV6) if six else (socket.AF_INET, socket.IPPROTO_ICMP)
    request = echo_request(int.from_bytes(os.urandom(2)), 1, kind=REQUEST6 if six else REQUEST)
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as raw:
        raw.bind((source, 0))
        raw.connect((address, 0))
        raw.send(request)
        while True:
            packet = await asyncio.get_running_loop().sock_recv(raw, 2 * SMALL)
            answer = packet if six else packet[4 * (packet[0] & 15) :]
            if answer[4:8] == request[4:8] and answer[0] == (REPLY6 if six else REPLY):
                return
