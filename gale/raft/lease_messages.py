"""Encodes the datagrams with which floating addresses are leased (gale/core/floating/lease.py).

    MAC (16 bytes) | kind | term | the sender's time | the other side's last time | ...       big-endian
    request: ... | why the sender is ineligible, as text
    grant:   ... | how long ago a majority confirmed the leader | assignments, 8 bytes each

The MAC is computed as for heartbeats (heartbeat.py), which have another length. Versions without floating addresses
drop these datagrams.
"""

import struct
from hmac import compare_digest

from gale.core.floating.lease import LeaseGrant, LeaseRequest
from gale.raft.heartbeat import MAC_BYTES, compute_mac

REQUEST, GRANT = 16, 17
TEXT_MAX = 200
REQUEST_FORMAT = struct.Struct(">BQQQ")
GRANT_FORMAT = struct.Struct(">BQQQQ")
INDEX_BYTES = 8

LeaseMessage = LeaseRequest | LeaseGrant


def encode_datagram(key: bytes, message: LeaseMessage) -> bytes:
    """Return the authenticated datagram. `key` is the receiver's key followed by the sender's."""
    match message:
        case LeaseRequest(term, sent_ms, leader_ms, ineligible):
            content = REQUEST_FORMAT.pack(REQUEST, term, sent_ms, leader_ms) + ineligible.encode()[:TEXT_MAX]
        case LeaseGrant(term, sent_ms, request_ms, age_ms, assignments):
            content = GRANT_FORMAT.pack(GRANT, term, sent_ms, request_ms, age_ms)
            content += struct.pack(f">{len(assignments)}Q", *assignments)
    return compute_mac(key, content) + content


def decode_datagram(key: bytes, datagram: bytes) -> LeaseMessage | None:
    """Return the message, or None if the datagram is something else or was not made with this key."""
    mac, content = datagram[:MAC_BYTES], datagram[MAC_BYTES:]
    if not content or content[0] not in (REQUEST, GRANT) or not compare_digest(mac, compute_mac(key, content)):
        return None
    layout = REQUEST_FORMAT if content[0] == REQUEST else GRANT_FORMAT
    if len(content) < layout.size:
        return None
    _, *times = layout.unpack_from(content)
    rest = content[layout.size :]
    if content[0] == REQUEST:
        term, sent_ms, leader_ms = times
        return LeaseRequest(term, sent_ms, leader_ms, rest.decode(errors="replace"))
    if len(rest) % INDEX_BYTES:
        return None
    term, sent_ms, request_ms, age_ms = times
    return LeaseGrant(term, sent_ms, request_ms, age_ms, struct.unpack(f">{len(rest) // INDEX_BYTES}Q", rest))
