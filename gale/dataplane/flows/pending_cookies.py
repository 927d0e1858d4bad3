"""Prompts the clients that have got a SYN cookie from any load balancer, but whose connection no node has accepted.

Their ACK may have been lost, for example with the former holder (bpf/failover/cookie_mirror.c). A client answers a
keepalive with the same ACK, which opens its connection here, or is reset if the cookie has expired.
"""

from collections import Counter
from contextlib import suppress
from functools import cache
from typing import Any

from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.client_resets import ClientResets, Destination, stale_acks
from gale.dataplane.flows.entry_state import handshake_ack
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.stalled_connects import AT_ONCE
from gale.dataplane.flows.table import idle_seconds
from gale.linux.bpf import jiffies

PROMPT_AT_S = (0.5, 2.0, 4.0, 8.0, 16.0)
"""A client is prompted when its cookie has these ages. A server repeats its SYN/ACK just as often."""
KEPT_S = 60.0


class PendingCookies:
    """PendingCookies works through the map `pending_cookies`, which only programs with floating addresses have."""

    def __init__(self, tables: FlowTables) -> None:
        self._tables = tables
        self._prompts: Counter[bytes] = Counter()
        self._clients = ClientResets(lambda: tables.settings.public_interface)

    def close(self) -> None:
        self._clients.close()

    def prompt(self) -> None:
        """Send the keepalives that are due, to the youngest first, and forget old cookies. Call this once a second."""
        table = self._tables.program.maps.get("pending_cookies")
        if table is None:
            return
        entries, is_own, due = table.items(), cache(self._tables.is_own), []
        now = jiffies.now() if entries else 0
        self._prompts = Counter({key: self._prompts[key] for key, _ in entries})
        for key, value in entries:
            cookie = table.Leaf.from_buffer_copy(value)
            age_s, prompts = idle_seconds(cookie.path.word, now), self._prompts[key]
            if age_s >= KEPT_S or prompts == len(PROMPT_AT_S):
                table.delete(key)
            elif age_s >= PROMPT_AT_S[prompts] and is_own(cookie.path.listener, 0):
                due.append((prompts, age_s, key, cookie))
        for *_, key, cookie in sorted(due)[:AT_ONCE]:
            with suppress(OSError):  # The interface is busy or down. The next round tries again.
                self._send_keepalive(cookie)
                self._prompts[key] += 1

    def _send_keepalive(self, cookie: Any) -> None:
        listener = self._tables.maps.directory.entries[cookie.path.listener]
        numbers = handshake_ack(cookie.path) - 1, cookie.first
        for frame in stale_acks(cookie.path, Destination(packed(listener.address), listener.port), numbers):
            self._clients.send(frame)
