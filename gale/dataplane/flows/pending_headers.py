"""Retransmits lost PROXY headers, which would otherwise stall protocols in which the server speaks first, such as SMTP.

The header travels in the client's last ACK of the handshake. A server whose accept queue is full drops that segment.
If it has answered with a SYN cookie, it does not ask again, and a client never repeats a bare ACK. The packet path
cannot send on a timer, so it leaves each such segment in the map `pending_headers` until the server acknowledges it.
This module sends the ones that are overdue, as HAProxy's kernel would retransmit them.
"""

import random
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any

from gale.dataplane.encoding.address import unpacked
from gale.dataplane.flows.entry_state import flags, flags_of
from gale.dataplane.flows.segment_socket import SegmentSocket, Server
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

OVERDUE_S = 0.5
GIVE_UP_S = 180.0  # A cookie expires after two minutes. The server then answers with a reset, which ends the flow.
AT_ONCE = 256  # Each call handles at most this many, so that the event loop is not held up.


class PendingHeaders:
    """PendingHeaders retransmits the segments that are waiting in one set of maps."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._pending, self._returns = maps["pending_headers"], maps["returns"]

    def repeat(self) -> int:
        """Send overdue headers again, and return how many. The data plane calls this once a second."""
        if not (entries := self._pending.items()):
            return 0
        now, sent = jiffies.now(), 0
        for key, value in random.sample(entries, min(AT_ONCE, len(entries))):
            pending = self._pending.Leaf.from_buffer_copy(value)
            path = self._waiting_path(key, pending.place)
            age_s = (now - pending.since) % (1 << 32) / jiffies.per_second()
            if path is None or age_s > GIVE_UP_S:
                self._pending.delete(key)
            elif age_s >= OVERDUE_S:
                with suppress(OSError):  # There is no route to the server at the moment. The next round tries again.
                    _send(pending, path)
                    sent += 1
        return sent

    def _waiting_path(self, key: bytes, index: int) -> Any:
        """Return the flow's return path, or None unless it still waits for the header of this handshake."""
        if index >= self._returns.max_entries:
            return None
        path, handshake = self._returns[index], self._pending.Key.from_buffer_copy(key)
        state = flags_of(path.word) & (flags()["used"] | flags()["established"] | flags()["ended"])
        is_same = all(getattr(path, name) == getattr(handshake, name) for name in ("isn", "client_port", "source_port"))
        return path if is_same and state == flags()["used"] else None


def _send(pending: Any, path: Any) -> None:
    """Send the stored segment with its PROXY header to the node, with the flow's translated ports."""
    source, node = unpacked(bytes(pending.source)), unpacked(bytes(pending.node))
    tcp, header = bytearray(pending.tcp), bytes(pending.header)
    struct.pack_into("=HH", tcp, 0, path.source_port, path.node_port)
    tcp[16:18] = bytes(2)  # the checksum
    segment = bytes(tcp[: 4 * (tcp[12] >> 4)]) + header[: pending.size]
    with closing(SegmentSocket(Server(node, source))) as sender:
        sender.send(segment)
