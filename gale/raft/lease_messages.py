"""The datagrams by which the leader lends floating addresses (gale/core/floating/lease.py).

    code (16 bytes) | kind | term | the sender's time | the other's last time | ...       big-endian
    request: ... | why it is not fit, as text          grant: ... | age of the majority | assignments, 8 bytes each

The code is that of heartbeats (heartbeat.py), which have another length. Versions without floating addresses drop these
datagrams.
"""

import struct
from hmac import compare_digest

from gale.core.floating.lease import LeaseGrant, LeaseRequest
from gale.raft.heartbeat import CODE_BYTES, code

REQUEST, GRANT = 16, 17
TEXT_MAX = 200
REQUEST_FORM = struct.Struct(">BQQQ")
GRANT_FORM = struct.Struct(">BQQQQ")
INDEX_BYTES = 8

LeaseMessage = LeaseRequest | LeaseGrant


def sealed(key: bytes, message: LeaseMessage) -> bytes:
    """`key`: the receiver's, then the sender's."""
    match message:
        case LeaseRequest(term, sent_ms, leader_ms, unfit):
            content = REQUEST_FORM.pack(REQUEST, term, sent_ms, leader_ms) + unfit.encode()[:TEXT_MAX]
        case LeaseGrant(term, sent_ms, request_ms, age_ms, assignments):
            content = GRANT_FORM.pack(GRANT, term, sent_ms, request_ms, age_ms)
            content += struct.pack(f">{len(assignments)}Q", *assignments)
    return code(key, content) + content


def opened(key: bytes, datagram: bytes) -> LeaseMessage | None:
    """The message; None if it is something else, or was not made with this key."""
    mark, content = datagram[:CODE_BYTES], datagram[CODE_BYTES:]
    if not content or content[0] not in (REQUEST, GRANT) or not compare_digest(mark, code(key, content)):
        return None
    form = REQUEST_FORM if content[0] == REQUEST else GRANT_FORM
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
