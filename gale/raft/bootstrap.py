"""May load balancers without a log begin one? Not while one runs that has a log and will fill them.

Of three new ones two are a majority and begin without the third, which may be down. But where one load balancer becomes
three, that third one has the log. Until it is restarted with the new list it turns the two away, and they would begin a
second cluster. So whoever has no log looks whether the peers that it is not in contact with listen: one that does, and
turns it away, has another list. It is waited for from then on, also while it restarts.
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
"""For a peer that has a log, or is silent: by then it leads, or it cannot."""
REJECTION_ERRORS = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, asyncio.IncompleteReadError)


class Bootstrap:
    """`is_connected`: whether a connection to this peer stands."""

    def __init__(self, streams: Streams, is_connected: Callable[[str], bool], now_s: Callable[[], float]) -> None:
        self._streams = streams
        self._is_connected = is_connected
        self._now_s = now_s
        self._started_s: float | None = None
        self._not_listening: set[str] = set()
        self._rejected_once: set[str] = set()  # once: it may just be stopping
        self._with_other_list: set[str] = set()

    async def watch_peer(self, address: str, has_no_log: Callable[[], bool]) -> None:
        """Until there is a log."""
        while has_no_log():
            if not self._is_connected(address):
                self._record(address, await self._is_rejected_by(address))
            await asyncio.sleep(POLL_S)

    def allows(self, peers: Collection[str], fresh: Collection[str]) -> bool:
        """Whether to begin with the `fresh` ones, which are a majority of the peers and this one."""
        if self._started_s is None:
            self._started_s = self._now_s()
        self._with_other_list -= set(fresh)
        if self._with_other_list:
            return False
        return set(peers) <= {*fresh, *self._not_listening} or self._now_s() - self._started_s > PEER_WAIT_S

    def _record(self, address: str, rejected: bool | None) -> None:
        again = rejected and address in self._rejected_once
        for some, belongs in ((self._not_listening, rejected is None), (self._rejected_once, rejected)):
            (some.add if belongs else some.discard)(address)
        if again and address not in self._with_other_list:
            self._with_other_list.add(address)
            log.info("a load balancer runs with a list without this one: its log is waited for", load_balancer=address)

    async def _is_rejected_by(self, address: str) -> bool | None:
        """None: nobody listens there."""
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
