"""Decides whether load balancers that have no log may start a new one.

Of three new load balancers, two are a majority and start without the third, which may be down. But when a single load
balancer grows to three, that third one already has a log. Until it is restarted with the new list, it rejects the other
two, and they would start a second cluster. A load balancer without a log therefore dials each peer that it is not
connected to. A peer that listens but rejects the connection must have another list. From then on it is waited for, even
while it restarts.
"""

import asyncio
import ssl
from collections.abc import Callable, Collection
from contextlib import suppress

import structlog

from gale.raft.connection import Streams

log = structlog.get_logger()

POLL_S = 0.2
REPLY_S = 1.0
PEER_WAIT_S = 3.0
"""A peer that has a log, or is silent, is waited for so long. By then it has become the leader, or it cannot."""
REJECTION_ERRORS = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, asyncio.IncompleteReadError)


class Bootstrap:
    """Bootstrap remembers how each peer has reacted. `is_connected` says whether a connection to a peer is open."""

    def __init__(self, streams: Streams, is_connected: Callable[[str], bool], now_s: Callable[[], float]) -> None:
        self._streams = streams
        self._is_connected = is_connected
        self._now_s = now_s
        self._started_s: float | None = None
        self._not_listening: set[str] = set()
        self._rejected_once: set[str] = set()  # One rejection proves nothing, because the peer may just be stopping.
        self._with_other_list: set[str] = set()

    async def watch_peer(self, address: str, has_no_log: Callable[[], bool]) -> None:
        """Keep dialling a peer that is not connected, until this replica has a log."""
        while has_no_log():
            if not self._is_connected(address):
                self._record(address, await self._is_rejected_by(address))
            await asyncio.sleep(POLL_S)

    def allows(self, peers: Collection[str], fresh: Collection[str]) -> bool:
        """Return whether to start a log now with the `fresh` peers, which form a majority with this replica."""
        if self._started_s is None:
            self._started_s = self._now_s()
        self._with_other_list -= set(fresh)
        if self._with_other_list:
            return False
        return set(peers) <= {*fresh, *self._not_listening} or self._now_s() - self._started_s > PEER_WAIT_S

    def _record(self, address: str, rejected: bool | None) -> None:
        rejected_again = rejected and address in self._rejected_once
        self._not_listening.discard(address)
        self._rejected_once.discard(address)
        if rejected is None:
            self._not_listening.add(address)
        elif rejected:
            self._rejected_once.add(address)
        if rejected_again and address not in self._with_other_list:
            self._with_other_list.add(address)
            log.info("a load balancer runs with a list without this one: its log is waited for", load_balancer=address)

    async def _is_rejected_by(self, address: str) -> bool | None:
        """Dial a peer and return whether it rejects the connection, or None if nothing listens there."""
        try:
            stream = await self._streams.dial(address)
        except REJECTION_ERRORS:
            return True
        except (OSError, TimeoutError):
            return None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(REPLY_S):
                    await stream.read(1)
            return False
        except REJECTION_ERRORS:
            return True
        except OSError:
            return None
        finally:
            stream.abort()
