"""Sends ICMP and ICMPv6 echo requests, which requires CAP_NET_RAW."""

import asyncio
import os
import socket
import struct

IP_HEADER = 20  # bytes
HEADER = struct.Struct("!BBHHH")  # type, code, checksum, identifier, sequence number
REQUEST, REPLY = 8, 0
REQUEST6, REPLY6 = 128, 129
SMALL = 64


def echo_request(identifier: int, sequence: int, size: int = SMALL) -> bytes:
    """Build an ICMP echo request. `size` is the size of the whole IPv4 packet that will carry it."""
    total = (REQUEST << 8) + identifier + sequence
    total = (total & 0xFFFF) + (total >> 16)
    return HEADER.pack(REQUEST, 0, ~total & 0xFFFF, identifier, sequence) + bytes(size - IP_HEADER - HEADER.size)


async def ping(address: str, source: str = "") -> None:
    """Send one echo request, and wait for its reply without a timeout. Raises OSError."""
    request = echo_request(int.from_bytes(os.urandom(2)), 1)
    family, protocol, reply_type = socket.AF_INET, socket.IPPROTO_ICMP, REPLY
    if is_ipv6 := ":" in address:
        family, protocol, reply_type = socket.AF_INET6, socket.IPPROTO_ICMPV6, REPLY6
        request = bytes([REQUEST6]) + request[1:]  # The kernel computes the checksum, and strips the reply's IP header.
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as raw:
        raw.bind((source, 0))
        raw.connect((address, 0))
        raw.send(request)
        while True:
            packet = await asyncio.get_running_loop().sock_recv(raw, 2 * SMALL)
            reply = packet if is_ipv6 else packet[4 * (packet[0] & 15) :]
            if reply[4:8] == request[4:8] and reply[0] == reply_type:
                return
