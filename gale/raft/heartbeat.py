"""UDP heartbeats between load balancers, beside their TCP connections.

Where packets are lost, TCP can stand still for longer than an election timeout. A lost datagram delays no other, so the
leader and its followers still hear each other. Heartbeats only prove that a load balancer is alive and whom it follows.

    code (16 bytes) | kind | term | stamp                        big-endian, 33 bytes
    kind: 1: question of a leader, 2: answer of a follower; + 4: the sender receives nothing through TCP

The code authenticates a heartbeat (BLAKE2). Its key consists of both sides' random keys, which they exchange in the TCP
handshake.
"""

import struct
from dataclasses import dataclass
from hashlib import blake2s
from hmac import compare_digest

KEY_BYTES = 16
MAC_BYTES = 16
FORMAT = struct.Struct(">BQQ")
SIZE = MAC_BYTES + FORMAT.size
REQUEST, REPLY, TCP_SILENT = 1, 2, 4


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A question of the leader, or a follower's answer."""

    is_request: bool
    term: int
    stamp_us: int  # the leader's time when it asked; an answer repeats it, so late answers and copies are recognised
    tcp_silent: bool = False  # the sender receives nothing through the TCP connection


def encode_datagram(key: bytes, heartbeat: Heartbeat) -> bytes:
    """`key`: the receiver's, then the sender's."""
    kind = (REQUEST if heartbeat.is_request else REPLY) | (TCP_SILENT if heartbeat.tcp_silent else 0)
    content = FORMAT.pack(kind, heartbeat.term, heartbeat.stamp_us)
    return compute_mac(key, content) + content


def decode_datagram(key: bytes, datagram: bytes) -> Heartbeat | None:
    """The heartbeat; None if it was not made with this key. It may be from before a restart, or forged."""
    mac, content = datagram[:MAC_BYTES], datagram[MAC_BYTES:]
    if len(datagram) != SIZE or not compare_digest(mac, compute_mac(key, content)):
        return None
    kind, term, stamp_us = FORMAT.unpack(content)
    is_request = kind & ~TCP_SILENT
    return (
        Heartbeat(is_request == REQUEST, term, stamp_us, bool(kind & TCP_SILENT))
        if is_request in (REQUEST, REPLY)
        else None
    )


def compute_mac(key: bytes, content: bytes) -> bytes:
    """Proves that the content comes from somebody who has the key."""
    return blake2s(content, digest_size=MAC_BYTES, key=key).digest()
