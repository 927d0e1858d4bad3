"""Encodes the UDP heartbeats that load balancers exchange beside their TCP connections.

Where packets are lost, TCP can stall for longer than an election timeout. A lost datagram delays no other one, so the
leader and its followers stay in contact. A heartbeat proves only that a load balancer is alive, and whom it follows.

    MAC (16 bytes) | kind | term | timestamp                     big-endian, 33 bytes
    kind: 1 for a leader's request, 2 for a follower's reply; plus 4 if the sender receives nothing over TCP;
          plus 8 times the Stall. Versions before 0.8.0 drop a heartbeat with a stall, as if its sender were blocked.

The message authentication code (MAC) is a keyed BLAKE2 hash. Its key consists of both sides' random keys, which they
exchange in the handshake of their TCP connection.
"""

import struct
from dataclasses import dataclass
from hashlib import blake2s
from hmac import compare_digest

from gale.types import Stall

KEY_BYTES = 16
MAC_BYTES = 16
FORMAT = struct.Struct(">BQQ")
SIZE = MAC_BYTES + FORMAT.size
REQUEST, REPLY, TCP_SILENT, STALL = 1, 2, 4, 8


@dataclass(slots=True)  # A frozen class would take several times as long to create.
class Heartbeat:
    """A Heartbeat is a request of the leader, or a follower's reply to one."""

    is_request: bool
    term: int
    stamp_us: int  # The leader's time of the request. A reply echoes it, which exposes late replies and duplicates.
    tcp_silent: bool = False  # The sender receives nothing over the TCP connection.
    stall: int = Stall.NONE  # A leader speaks for the cluster, and a follower for its own disk.


def encode_datagram(key: bytes, heartbeat: Heartbeat) -> bytes:
    """Return the authenticated datagram. `key` is the receiver's key followed by the sender's."""
    kind = (REQUEST if heartbeat.is_request else REPLY) | (TCP_SILENT if heartbeat.tcp_silent else 0)
    content = FORMAT.pack(kind + STALL * heartbeat.stall, heartbeat.term, heartbeat.stamp_us)
    return compute_mac(key, content) + content


def decode_datagram(key: bytes, datagram: bytes) -> Heartbeat | None:
    """Return the heartbeat, or None if it was made with another key. It may be forged, or predate a restart."""
    mac, content = datagram[:MAC_BYTES], datagram[MAC_BYTES:]
    if len(datagram) != SIZE or not compare_digest(mac, compute_mac(key, content)):
        return None
    kind, term, stamp_us = FORMAT.unpack(content)
    stall, direction = divmod(kind & ~TCP_SILENT, STALL)
    if direction not in (REQUEST, REPLY) or stall > Stall.ADDRESSES:
        return None
    return Heartbeat(direction == REQUEST, term, stamp_us, bool(kind & TCP_SILENT), stall)


def compute_mac(key: bytes, content: bytes) -> bytes:
    """Return the code that proves that the sender of this content has the key."""
    return blake2s(content, digest_size=MAC_BYTES, key=key).digest()
