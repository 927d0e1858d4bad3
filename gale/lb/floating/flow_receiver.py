"""Receives the flows of one other load balancer, and inserts them into the local flow table."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from dataclasses import replace

from gale.conditions import ConditionTracker
from gale.contracts import Clock, FlowSource
from gale.core.backoff import backoff_s
from gale.core.conditions import Condition, Severity
from gale.core.floating.flow_sharing import SILENT_MS, SyncProgress
from gale.errors import DataplaneError, RemoteError, UnknownCallError
from gale.runner import in_slices
from gale.types import SHARED_PINNED_SIZE, SharedFlows

Assignments = frozenset[tuple[str, int]]
"""Assignments are floating addresses, each with the index of the log entry that gave it to its holder."""
RECEIVE_TIMEOUT_S = (
    3.0  # A connection is closed after this long without a message. A healthy peer sends four per second.
)
QUIET_TRIES = 4  # Failures are logged only after this many attempts, because a peer may simply be restarting.
PINNED_PER_PART = 128  # Inserting this many pinned connections takes a few milliseconds.
NOT_RECEIVING = Condition(
    "not receiving flows",
    severity=Severity.NOTICE,
    event="flows cannot be received from a load balancer",
    cleared_event="flows are received from a load balancer again",
)


def split_batch(flows: SharedFlows) -> Iterator[SharedFlows]:
    """Split a batch into parts that take only a few milliseconds each to insert."""
    yield replace(flows, strays=b"")
    size = PINNED_PER_PART * SHARED_PINNED_SIZE
    for start in range(0, len(flows.strays), size):
        yield SharedFlows({}, b"", strays=flows.strays[start : start + size])


class FlowReceiver:
    """A FlowReceiver keeps one connection to the API of another load balancer, at the address `api`.

    It passes the flows to `adopt`, which may raise DataplaneError. `held` returns the assignments that the peer has
    now. After each full synchronisation, `on_complete` is called with the assignments that the peer has had throughout,
    and with the seconds that it took.
    """

    def __init__(
        self,
        address: str,
        api: str,
        source: FlowSource,
        adopt: Callable[[SharedFlows], None],
        held: Callable[[], Assignments],
        on_complete: Callable[[Assignments, float], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self.api = api
        self._address = address
        self._source = source
        self._adopt = adopt
        self._held = held
        self._on_complete = on_complete
        self._clock = clock
        # This is the time of the last message or of the start. It is None after a failure.
        self._last_message_ms: int | None = clock.monotonic_ms()
        self._complete = False
        self._conditions = ConditionTracker()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        self._task.cancel()

    def progress(self) -> SyncProgress:
        """Return whether all of the peer's flows have arrived, are still arriving, or the peer is silent."""
        if self._complete:
            return SyncProgress.COMPLETE
        silent = self._last_message_ms is None or self._clock.monotonic_ms() - self._last_message_ms > SILENT_MS
        return SyncProgress.SILENT if silent else SyncProgress.IN_PROGRESS

    async def _run(self) -> None:
        """Receive flows until cancelled, and reconnect with an exponential back-off."""
        attempt = 0
        while True:
            begin_ms = self._clock.monotonic_ms()
            reason = await self._receive()
            lasted = self._last_message_ms is not None and self._last_message_ms - begin_ms > SILENT_MS
            self._last_message_ms = None
            attempt = 0 if lasted else attempt + 1
            if attempt >= QUIET_TRIES:
                self._conditions.report(NOT_RECEIVING.because(reason, address=self._address))
            await asyncio.sleep(backoff_s(attempt, random.random()))

    async def _receive(self) -> str:
        """Receive flows over one connection, and return why it has ended."""
        begin_ms = self._clock.monotonic_ms()
        held = self._held()
        complete = False
        try:
            async with aclosing(self._source(self.api)) as messages:
                while True:
                    async with asyncio.timeout(RECEIVE_TIMEOUT_S):
                        message = await anext(messages)
                    async for flows in in_slices(split_batch(message.flows)):
                        self._adopt(flows)
                    self._last_message_ms = self._clock.monotonic_ms()
                    if message.complete and not complete:
                        await self._on_complete(held & self._held(), (self._last_message_ms - begin_ms) / 1_000)
                    elif complete and not message.complete:
                        begin_ms, held = self._last_message_ms, self._held()
                    complete = message.complete
                    self._complete |= complete
                    self._conditions.clear(NOT_RECEIVING)
        except UnknownCallError:
            self._complete = True  # There is nothing to wait for.
            return "it runs an older version, which does not send flows"
        except TimeoutError:
            return f"it was silent for {RECEIVE_TIMEOUT_S:g} s"
        except StopAsyncIteration:
            return "it has ended the call"
        except (RemoteError, DataplaneError) as error:
            return str(error)
