"""Counts requests: responses by node, failures by kind, and latencies. These are pure values without I/O."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

BUCKETS_PER_DOUBLING = 16  # Each latency bucket is 4.4 % wider than the previous one, so few buckets are needed.
FAILURES_LISTED_MAX = 50


@dataclass(frozen=True, slots=True)
class Failure:
    """A Failure is one failed request. `started_s` is its start on the monotonic clock, which all processes share."""

    started_s: float
    kind: str


@dataclass(slots=True)
class RequestCounts:
    """RequestCounts holds the results of some requests.

    `nodes` counts responses by the node that sent them, `failures` counts failed requests by kind, and `buckets` is a
    histogram of latencies. `listed` keeps the first FAILURES_LISTED_MAX failures individually.
    """

    nodes: Counter[str] = field(default_factory=Counter)
    failures: Counter[str] = field(default_factory=Counter)
    listed: list[Failure] = field(default_factory=list)
    buckets: Counter[int] = field(default_factory=Counter)

    @property
    def ok(self) -> int:
        return self.nodes.total()

    @property
    def failed(self) -> int:
        return self.failures.total()

    def answered(self, node: str, latency_s: float) -> None:
        self.nodes[node] += 1
        self.buckets[bucket(latency_s)] += 1

    def fail(self, failure: Failure) -> None:
        self.failures[failure.kind] += 1
        if len(self.listed) < FAILURES_LISTED_MAX:
            self.listed.append(failure)

    def add(self, other: "RequestCounts") -> None:
        self.nodes += other.nodes
        self.failures += other.failures
        self.buckets += other.buckets
        self.listed += other.listed[: FAILURES_LISTED_MAX - len(self.listed)]

    def percentile_ms(self, percent: float) -> float | None:
        """Return the latency that `percent` of the answered requests did not exceed, or None if none was answered."""
        rank = math.ceil(self.buckets.total() * percent / 100)
        seen = 0
        for index in sorted(self.buckets):
            seen += self.buckets[index]
            if seen >= rank:
                return round(1000 * upper_bound_s(index), 3)
        return None

    def to_json(self) -> dict[str, Any]:
        return {
            "ok": self.ok,
            "nodes": dict(sorted(self.nodes.items())),
            "failures": dict(sorted(self.failures.items())),
            "p50_ms": self.percentile_ms(50),
            "p99_ms": self.percentile_ms(99),
            "listed": [[round(failure.started_s, 4), failure.kind] for failure in self.listed],
            "buckets": {str(index): count for index, count in sorted(self.buckets.items())},
        }

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> "RequestCounts":
        return cls(
            nodes=Counter(record["nodes"]),
            failures=Counter(record["failures"]),
            listed=[Failure(*pair) for pair in record["listed"]],
            buckets=Counter({int(index): count for index, count in record["buckets"].items()}),
        )


@dataclass(frozen=True, slots=True)
class Sample:
    """A Sample holds each endpoint's results for the `interval_s` seconds before the monotonic time `at_s`.

    A sample with `final` set covers the whole run.
    """

    at_s: float
    interval_s: float
    endpoints: Mapping[str, RequestCounts]
    final: bool = False

    @property
    def total(self) -> RequestCounts:
        return sum_of(self.endpoints.values())

    def to_json(self) -> dict[str, Any]:
        return {
            "at_s": round(self.at_s, 4),
            "interval_s": round(self.interval_s, 4),
            "final": self.final,
            "endpoints": {endpoint: counts.to_json() for endpoint, counts in self.endpoints.items()},
        }

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> "Sample":
        endpoints = {endpoint: RequestCounts.from_json(counts) for endpoint, counts in record["endpoints"].items()}
        return cls(record["at_s"], record["interval_s"], endpoints, record["final"])


def sum_of(parts: Iterable[RequestCounts]) -> RequestCounts:
    total = RequestCounts()
    for counts in parts:
        total.add(counts)
    return total


def bucket(latency_s: float) -> int:
    """Return the index of the histogram bucket for a latency. Latencies below a microsecond share the first one."""
    return math.ceil(BUCKETS_PER_DOUBLING * math.log2(max(latency_s * 1e6, 1)))


def upper_bound_s(index: int) -> float:
    """Return the longest latency that falls into a bucket."""
    return float(2 ** (index / BUCKETS_PER_DOUBLING)) / 1e6
