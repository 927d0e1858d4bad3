"""The datagrams by which the leader lends floating addresses (gale/core/floating/lease.py).

    code (16 bytes) | kind | term | the sender's time | the other's last time | ...       big-endian
    request: ... | why it is not fit, as text          grant: ... | age of the majority | assignments, 8 bytes each

The code is that of heartbeats (heartbeat.py), which have another length. Versions without floating addresses drop these
datagrams.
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
    """`key`: the receiver's, then the sender's."""
    match message:
        case LeaseRequest(term, sent_ms, leader_ms, unfit):
            content = REQUEST_FORMAT.pack(REQUEST, term, sent_ms, leader_ms) + unfit.encode()[:TEXT_MAX]
        case LeaseGrant(term, sent_ms, request_ms, age_ms, assignments):
            content = GRANT_FORMAT.pack(GRANT, term, sent_ms, request_ms, age_ms)
            content += struct.pack(f">{len(assignments)}Q", *assignments)
    return compute_mac(key, content) + content


def decode_datagram(key: bytes, datagram: bytes) -> LeaseMessage | None:
    """The message; None if it is something else, or was not made with this key."""
    mac, content = datagram[:MAC_BYTES], datagram[MAC_BYTES:]
    if not content or content[0] not in (REQUEST, GRANT) or not compare_digest(mac, compute_mac(key, content)):
        return None
    form = REQUEST_FORMAT if content[0] == REQUEST else GRANT_FORMAT
    if len(content) < form.size:
        return None
    (_, *times), rest = form.unpack_from(content), content[form.size :]
    if content[0] == REQUEST:
        term, sent_ms, leader_ms = times
        return LeaseRequest(term, sent_ms, leader_ms, rest.decode(errors="replace"))
    if len(rest) % INDEX_BYTES:
        return None
    term, sent_ms, request_ms, age_ms = times
    return LeaseGrant(term, sent_ms, request_ms, age_ms, struct.unpack(f">{len(rest) // INDEX_BYTES}Q", rest))
