"""Encodes the datagrams with which floating addresses are leased (gale/core/floating/lease.py).

    MAC (16 bytes) | kind | term | the sender's time | the other side's last time | ...       big-endian
    request: ... | why the sender is ineligible, as text
    lagging: ... | how far the sender's copies of flows lag behind | why it is ineligible
    grant:   ... | how long ago a majority confirmed the leader | assignments, 8 bytes each

The reports of link_check.py and, since 0.9.0, of swap_turns.py travel like that too, between all load balancers:

    MAC (16 bytes) | kind | the sender's time | whether it has contact | its Reach (since 0.7.0)
    MAC (16 bytes) | kind | the sender's time | its stage | the last entry that it has applied

The MAC is computed as for heartbeats (heartbeat.py), which have another length. Versions without floating addresses
drop these datagrams, and versions before 0.6.0 drop link reports and the request of a sender that lags.
"""

import struct
from hmac import compare_digest

from gale.core.floating.lease import LeaseGrant, LeaseRequest
from gale.core.floating.link_check import LinkReport
from gale.core.floating.swap_turns import SwapReport
from gale.raft.heartbeat import MAC_BYTES, compute_mac

REQUEST, GRANT, LAGGING, LINK_REPORT, SWAP_REPORT = 16, 17, 18, 19, 20
TEXT_MAX = 200
REQUEST_FORMAT = struct.Struct(">BQQQ")
GRANT_FORMAT = LAGGING_FORMAT = struct.Struct(">BQQQQ")
LINK_REPORT_FORMAT = struct.Struct(">BQ?")
SWAP_REPORT_FORMAT = struct.Struct(">BQBQ")
_FORMATS = {
    REQUEST: REQUEST_FORMAT,
    GRANT: GRANT_FORMAT,
    LAGGING: LAGGING_FORMAT,
    LINK_REPORT: LINK_REPORT_FORMAT,
    SWAP_REPORT: SWAP_REPORT_FORMAT,
}
INDEX_BYTES = 8

LeaseMessage = LeaseRequest | LeaseGrant | LinkReport | SwapReport


def encode_datagram(key: bytes, message: LeaseMessage) -> bytes:
    """Return the authenticated datagram. `key` is the receiver's key followed by the sender's."""
    if isinstance(message, LeaseRequest):
        content = REQUEST_FORMAT.pack(REQUEST, message.term, message.sent_ms, message.leader_ms)
        if lag_ms := message.flows_lag_ms:
            content = LAGGING_FORMAT.pack(LAGGING, message.term, message.sent_ms, message.leader_ms, lag_ms)
        content += message.ineligible.encode()[:TEXT_MAX]
    elif isinstance(message, LeaseGrant):
        content = GRANT_FORMAT.pack(GRANT, message.term, message.sent_ms, message.request_ms, message.age_ms)
        for index in message.assignments:
            content += index.to_bytes(INDEX_BYTES)
    elif isinstance(message, SwapReport):
        content = SWAP_REPORT_FORMAT.pack(SWAP_REPORT, *message)
    else:
        content = LINK_REPORT_FORMAT.pack(LINK_REPORT, message.sent_ms, message.has_contact) + message.reach
    return compute_mac(key, content) + content


def decode_datagram(key: bytes, datagram: bytes) -> LeaseMessage | None:
    """Return the message, or None if the datagram is something else or was not made with this key."""
    mac, content = datagram[:MAC_BYTES], datagram[MAC_BYTES:]
    if not content or content[0] not in _FORMATS or not compare_digest(mac, compute_mac(key, content)):
        return None
    layout = _FORMATS[content[0]]
    if len(content) < layout.size:
        return None
    values, rest = layout.unpack_from(content), content[layout.size :]
    if content[0] == SWAP_REPORT:
        return SwapReport(*values[1:])
    if content[0] == LINK_REPORT:
        return LinkReport(values[1], values[2], rest)
    if content[0] != GRANT:
        return LeaseRequest(values[1], values[2], values[3], rest.decode(errors="replace") if rest else "", *values[4:])
    if len(rest) % INDEX_BYTES:
        return None
    _, term, sent_ms, request_ms, age_ms = values
    assignments = struct.unpack(f">{len(rest) // INDEX_BYTES}Q", rest) if rest else ()
    return LeaseGrant(term, sent_ms, request_ms, age_ms, assignments)
