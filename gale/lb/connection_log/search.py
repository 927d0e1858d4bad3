"""Searches the connection log of this load balancer, from its newest records to its oldest ones."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from gale.core.flows.connection_log import (
    OPEN,
    Batch,
    Connection,
    Query,
    SearchResult,
    Summary,
    decoded_batch,
    stored_batches,
)
from gale.core.steps import Steps
from gale.lb.connection_log.segments import segment_paths
from gale.runtime.runner import PAUSE_S, on_disk, run_steps


@dataclass(frozen=True, slots=True)
class SegmentIndex:
    """A SegmentIndex is what an earlier search has learned about a whole segment, so that later ones can skip it."""

    span: Summary  # This has the earliest start and the latest end of all batches.
    drops: tuple[Summary, ...]  # These batches report dropped records.


Indexes = dict[tuple[int, int, int], SegmentIndex]
"""The key of an index is the segment's number, size and time of modification."""


class Search:
    """A Search collects the connections for one query. `result` is complete as far as the search has come."""

    def __init__(self, query: Query, limit: int) -> None:
        self._query = query
        self._limit = limit
        self._open: dict[tuple[object, ...], Connection] = {}
        self._ended: dict[tuple[object, ...], Connection] = {}
        self._result = SearchResult()

    def result(self) -> SearchResult:
        """Return the matching connections, with the latest start first."""
        connections = sorted((self._open | self._ended).values(), reverse=True)
        self._result.connections = connections[: self._limit]
        self._result.more = len(connections) > self._limit
        return self._result

    def add_batches(self, batches: Iterable[Batch]) -> Steps[None]:
        """Search batches. A connection that was seen open and has ended since is listed once."""
        now_ms = time.time_ns() // 1_000_000
        for batch in batches:
            for key, connection in batch.matching(self._query, now_ms):
                connections = self._open if connection.ended_by == OPEN else self._ended
                if len(connections) <= self._limit:
                    connections[key] = connection
                yield
            yield

    def add_drops(self, dropped: int, previous_ms: int, noticed_ms: int) -> None:
        """Count records that were lost between two times, unless all their connections began after the query's end."""
        if dropped and previous_ms <= self._query.until_ms:
            self._result.dropped += dropped
            self._result.dropped_ms = max(self._result.dropped_ms, noticed_ms)

    async def add_segments(self, directory: Path, indexes: Indexes) -> None:
        """Search the files until the limit is exceeded. Raises OSError if they cannot be listed."""
        paths = await on_disk(segment_paths, directory)
        oldest = min(paths, default=1)
        for key in [key for key in indexes if key[0] < oldest]:
            del indexes[key]
        began_ms = 0
        for number, path in reversed(paths.items()):
            if len(self._ended) > self._limit:
                return
            try:
                index = await self._add_segment(number, path, indexes)
            except FileNotFoundError:
                self._result.problems.append("the oldest records were deleted during the search")
                return
            except (OSError, ValueError) as error:
                self._result.problems.append(f"{path}: {getattr(error, 'strerror', error)}")
                continue
            if index:
                began_ms = index.span.written_ms
        if oldest > 1 and began_ms > self._query.since_ms:  # Only a search that has reached the end knows this time.
            self._result.deleted_before_ms = began_ms

    async def _add_segment(self, number: int, path: Path, indexes: Indexes) -> SegmentIndex | None:
        """Search one segment, and return its index. A segment without batches has none."""
        status = await on_disk(path.stat)
        key = number, status.st_size, status.st_mtime_ns
        index = indexes.get(key)
        if index and not index.span.overlaps(self._query):
            for summary in index.drops:
                self.add_drops(summary.dropped, summary.previous_ms, summary.written_ms)
            return index
        index = await run_steps(self._scan(await on_disk(path.read_bytes)), PAUSE_S)
        for outdated in [other for other in indexes if other[0] == number]:
            del indexes[outdated]
        if index:
            indexes[key] = index
        return index

    def _scan(self, segment: bytes) -> Steps[SegmentIndex | None]:
        """Search the batches of a segment. If it is damaged, this raises ValueError after the intact ones."""
        batches: list[tuple[Summary, memoryview]] = []
        damage = None
        try:
            for batch in stored_batches(segment):
                batches.append(batch)
                yield
        except ValueError as error:
            damage = error
        for summary, stored in reversed(batches):
            self.add_drops(summary.dropped, summary.previous_ms, summary.written_ms)
            if summary.overlaps(self._query) and len(self._ended) <= self._limit:
                yield from self.add_batches([decoded_batch(stored)])
        if damage:
            raise damage
        if not batches:
            return None
        summaries = [summary for summary, _ in batches]
        span = summaries[0]._replace(
            first_ms=min(summary.first_ms for summary in summaries),
            last_ms=max(summary.last_ms for summary in summaries),
        )
        return SegmentIndex(span, tuple(summary for summary in summaries if summary.dropped))
