"""Summarises the demo's requests: each node's share, the kinds of failures, and the unexpected failures."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from gale_lab.clients.request_stats import Failure, Sample


@dataclass(frozen=True, slots=True)
class Window:
    """A Window is a period, in monotonic seconds, in which requests that start are allowed to fail."""

    start_s: float
    end_s: float

    def covers(self, failure: Failure) -> bool:
        return self.start_s <= failure.started_s <= self.end_s


def unexpected_failures(samples: Iterable[Sample], windows: Sequence[Window]) -> list[Failure]:
    """Return the failures that no window covers, sorted by the start of their requests."""
    failures = [failure for sample in samples for counts in sample.endpoints.values() for failure in counts.listed]
    unexpected = [failure for failure in failures if not any(window.covers(failure) for window in windows)]
    return sorted(unexpected, key=lambda failure: failure.started_s)


def shares(nodes: Mapping[str, int]) -> str:
    """Format each node's share of the responses, as in "node-0 34 %, node-1 66 %"."""
    total = sum(nodes.values()) or 1
    return ", ".join(f"{name} {100 * count / total:.0f} %" for name, count in sorted(nodes.items()))


def kinds(counted: Mapping[str, int]) -> str:
    """Format failure counts with the most frequent kind first, as in "36 refused, 2 reset". No failures give "none"."""
    return ", ".join(f"{count} {kind}" for kind, count in Counter(counted).most_common()) or "none"
