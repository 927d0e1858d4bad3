"""Moves the records of finished connections from the kernel to the disk, and reports those that are lost."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, TypeVar

from gale.config.lb import ConnectionLogKeys
from gale.core.conditions import Condition, Severity
from gale.core.flows.connection_log import Batch, Query, SearchResult
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.flows.records import KernelRecords
from gale.lb.connection_log.journal import LINES_MAX, WINDOW_S, JournalCopy
from gale.lb.connection_log.search import Indexes, Search
from gale.lb.connection_log.segments import SegmentWriter
from gale.lb.loop.feature import Feature
from gale.runtime.runner import PAUSE_S, WaitingSteps, run_steps
from gale.types import LocalStatus

DIRECTORY = "connections"
INTERVAL_MS = 1_000
QUEUED_MAX = 256
"""While this many batches wait for the disk, further records stay in the kernel."""
SEARCH_S = 20.0
SHOWN_S = 60.0
"""The status reports lost records for this long."""

UNREADABLE = Condition("connection_log", "the connection log cannot be read from the kernel")
UNWRITABLE = Condition("connection_log_disk")
DROPPING = Condition("connection_log_drops", severity=Severity.WARNING, log_changes=False)
JOURNAL_LIMITED = Condition("connection_log_journal", severity=Severity.WARNING)

T = TypeVar("T")


class _Outcome(NamedTuple):
    """An _Outcome says what has become of one batch in the log's thread."""

    records: int
    error: str  # If this is set, the records are lost.
    not_in_journal: int


class ConnectionLog(Feature):
    """This feature implements gale.contracts.ConnectionHistory.

    `kernel` returns the records of the programs that forward now, or None while no programs are ready for a sweep.
    `keys` returns the table [connection_log], which a reload may change.
    """

    name = "connection_log"

    def __init__(
        self, kernel: Callable[[], KernelRecords | None], state_directory: Path, keys: Callable[[], ConnectionLogKeys]
    ) -> None:
        super().__init__()
        self._kernel = kernel
        self._keys = keys
        self._directory = state_directory / DIRECTORY
        # The event loop continues a collection between the controller's steps, which would be too rare under load.
        self.add_job(self._collect, INTERVAL_MS, kind=UNREADABLE).start()
        self._thread = ThreadPoolExecutor(1, "connection-log")
        self._queued: deque[Future[_Outcome]] = deque()
        self._collected_ms = 0  # The drops that the first collection finds may be of any age.
        self._indexes: Indexes = {}
        self._searching = asyncio.Lock()
        self._lost_s = {"dropped": -SHOWN_S, "not_in_journal": -SHOWN_S}  # when each count last rose
        self.counts = Counter[str]()

        # Only the log's thread changes the rest.
        self._writer = SegmentWriter(self._directory)
        self._journal = JournalCopy()
        self._unrecorded = 0  # This many records were lost, and no stored batch says so yet.
        self._unrecorded_since_ms = 0

    def step(self, state: ClusterState) -> None:
        while self._queued and self._queued[0].done():
            outcome = self._queued.popleft().result()
            self._count("dropped" if outcome.error else "written", outcome.records)
            self._count("not_in_journal", outcome.not_in_journal)
            self._conditions.report(UNWRITABLE.because(outcome.error, "connections are forwarded, but not logged"))
        if self.counts:
            self._report_losses()

    def idle_ms(self, now_ms: int) -> float:
        """Allow no rest until a step has counted what was written."""
        return 0 if self._queued else super().idle_ms(now_ms)

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, connection_records=dict(self.counts))

    def close(self) -> None:
        """Write the queued batches. All other records stay in the kernel for the next gale-lb."""
        super().close()
        self._thread.shutdown()
        with suppress(OSError):
            self._writer.close()

    async def search(self, query: Query, limit: int) -> SearchResult:
        """Search in the order in which records travel, so that none is missed on its way. Raises DataplaneError."""
        search, problem = Search(query, limit), ""
        try:
            async with asyncio.timeout(SEARCH_S), self._searching:
                kernel = self._kernel()
                if kernel and kernel.in_use:  # A sweep brings the bytes of open connections up to date.
                    await run_steps(self._while_current(kernel, kernel.sweep()), PAUSE_S)
                if kernel and self._kernel() is kernel:
                    await run_steps(search.add_batches(self._while_current(kernel, kernel.peek())), PAUSE_S)
                if kernel is None or self._kernel() is not kernel:
                    problem = "open and recent connections are missing, because new programs are being loaded"
                if self._queued:
                    await asyncio.shield(asyncio.wrap_future(self._queued[-1]))
                search.add_drops(self._unrecorded, self._unrecorded_since_ms, self._collected_ms)
                await search.add_segments(self._directory, self._indexes)
        except TimeoutError:
            problem = f"older records are missing, because the search took more than {SEARCH_S:g} seconds"
        except OSError as error:
            problem = f"{self._directory}: {error.strerror}"
        result = search.result()
        result.problems += [problem] if problem else []
        return result

    def _count(self, outcome: str, records: int) -> None:
        if records:
            self.counts[outcome] += records
            self._lost_s[outcome] = time.monotonic()

    def _report_losses(self) -> None:
        recent = {outcome for outcome, time_s in self._lost_s.items() if time.monotonic() - time_s < SHOWN_S}
        dropped = f"the connection log has dropped {self.counts['dropped']} records since gale-lb started"
        limited = f"the journal lacks some connections, because it gets at most {LINES_MAX} in {WINDOW_S:g} seconds"
        self._conditions.report(DROPPING.because(dropped if "dropped" in recent else ""))
        self._conditions.report(JOURNAL_LIMITED.because(limited if "not_in_journal" in recent else ""))

    def _while_current(self, kernel: KernelRecords, parts: Iterator[T]) -> Generator[T, None, None]:
        """Stop reading the kernel once its programs are being replaced.

        They then no longer know which flows exist, and the descriptors of their maps are about to be closed and reused.
        """
        for part in parts:
            yield part
            if self._kernel() is not kernel:
                return

    def _collect(self) -> WaitingSteps[None]:
        """Finish the records of the flows that are over, and queue all finished ones for the disk."""
        kernel = self._kernel()
        if kernel is None or not kernel.in_use:
            return
        yield from self._while_current(kernel, kernel.sweep())
        if self._kernel() is not kernel:
            return
        previous_ms, self._collected_ms = self._collected_ms, time.time_ns() // 1_000_000
        dropped = kernel.take_dropped()
        self._count("dropped", dropped)
        for batch in self._while_current(kernel, kernel.take_finished()):
            if batch or dropped or self._unrecorded:
                self._queued.append(self._thread.submit(self._store, batch, dropped, previous_ms, self._keys()))
                dropped = 0
            yield None
            while len(self._queued) >= QUEUED_MAX:
                yield INTERVAL_MS / 10_000

    def _store(self, batch: Batch, dropped: int, previous_ms: int, keys: ConnectionLogKeys) -> _Outcome:
        """Write one batch to the disk, and to the journal if that is wanted. This runs in the log's thread."""
        if not self._unrecorded:
            self._unrecorded_since_ms = previous_ms
        self._unrecorded += dropped
        error = ""
        try:
            encoded = batch.encoded(self._unrecorded_since_ms, time.time_ns() // 1_000_000, self._unrecorded)
            self._writer.append(encoded, keys.max_size)
            self._unrecorded = 0
        except OSError as failure:
            error = f"{self._directory} cannot be written: {failure.strerror}"
            self._unrecorded += len(batch)
            if batch:
                self._unrecorded_since_ms = min(self._unrecorded_since_ms, batch.first_ms)
        try:
            not_in_journal = self._journal.write(batch) if keys.journal else 0
        except OSError:
            not_in_journal = len(batch)
        return _Outcome(len(batch), error, not_in_journal)
