"""Counts the answers that reach another address or port than the one that asked.

A packet socket sees them even if the receiver has closed its own socket. Its filter runs in the kernel, so correct
answers cost almost nothing. A late answer to a port that its client has used again is not foreign.
"""

import ctypes
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

ETH_P_IP, SO_ATTACH_FILTER, SO_RCVBUFFORCE = 0x0800, 26, 33
LOAD_WORD, LOAD_HALF, LOAD_BYTE, COPY_TO_X, IF_EQUAL, IF_EQUAL_X, RETURN = 0x20, 0x28, 0x30, 0x07, 0x15, 0x1D, 0x06
# These are offsets in the IP packet. The last three belong to `struct message` in traffic.c.
PROTOCOL, SOURCE, DESTINATION, DESTINATION_PORT, MAGIC, CLIENT_ADDRESS, CLIENT_PORT = 9, 12, 16, 22, 41, 45, 49
IP_HEADER_BYTES = 20
FILTER = (  # The middle numbers say how many instructions to skip if a comparison is true, and if it is false.
    (LOAD_BYTE, 0, 0, PROTOCOL),
    (IF_EQUAL, 0, 11, socket.IPPROTO_UDP),
    (LOAD_WORD, 0, 0, MAGIC),
    (IF_EQUAL, 0, 9, int.from_bytes(b"LOAD")),
    (LOAD_WORD, 0, 0, CLIENT_ADDRESS),
    (COPY_TO_X, 0, 0, 0),
    (LOAD_WORD, 0, 0, DESTINATION),
    (IF_EQUAL_X, 0, 4, 0),
    (LOAD_HALF, 0, 0, CLIENT_PORT),
    (COPY_TO_X, 0, 0, 0),
    (LOAD_HALF, 0, 0, DESTINATION_PORT),
    (IF_EQUAL_X, 1, 0, 0),
    (RETURN, 0, 0, IP_HEADER_BYTES),
    (RETURN, 0, 0, 0),
)


def open_capture() -> socket.socket:
    """Return a socket that receives the foreign answers. Call this in the clients' namespace."""
    capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in FILTER))
    capture.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(FILTER), ctypes.addressof(code)))
    capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    capture.bind(("public", ETH_P_IP))
    return capture


def senders(capture: socket.socket) -> Iterator[str]:
    """Yield the service address of each foreign answer since the previous call."""
    with suppress(BlockingIOError):
        while True:
            yield socket.inet_ntoa(capture.recv(IP_HEADER_BYTES)[SOURCE:DESTINATION])
