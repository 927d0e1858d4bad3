"""Turns the traffic counters of each load balancer into the rates and the charts of the whole cluster.

Counters are only compared with earlier ones of the same machine, and only the resulting rates are added up. A restart,
a failover or a machine's return therefore causes no spike. What cannot be known is None, and never zero.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from gale.core.steps import Steps

STEP_MS, POINTS = 30_000, 120
"""A chart has this many points. Each is an average that ends at a multiple of STEP_MS on the wall clock."""
TOTAL = ""  # This name stands for the sum of all services.
_RING = POINTS + 1  # The extra place is the one that is being written.

Counts = Sequence[int]
Point = tuple[int, int]  # bytes per second, in and out


def cluster_rates(readings: Iterable[tuple[Counts | None, Counts | None, int]], width: int) -> list[float] | None:
    """Add up the rates of `width` counters, from each machine's earlier and later values and the ms between them.

    Values are None where a machine has not listed them. If they appear, vanish or decrease, there is no rate.
    """
    rates = [0.0] * width
    for before, now, elapsed_ms in readings:
        if before is None and now is None:
            continue
        if (
            before is None
            or now is None
            or elapsed_ms <= 0
            or any(new < old for old, new in zip(before, now, strict=True))
        ):
            return None
        rates = [rate + 1_000 * (new - old) / elapsed_ms for rate, old, new in zip(rates, before, now, strict=True)]
    return rates


def is_notable_drop(verdict: str, per_s: float) -> bool:
    """Return whether drops deserve attention. A healthy cluster drops a few of its own announcements and probes."""
    return per_s > (10 if verdict in ("address_claimed", "not_held") else 0)


class History(NamedTuple):
    """A History has one load balancer's points, the oldest first. A service that it does not list had no traffic."""

    ages_ms: Sequence[int]
    rates: Mapping[str, Sequence[int]]  # For each point, a service has its inbound and then its outbound rate.


class TrafficRecord:
    """A TrafficRecord keeps one load balancer's last hour, in a kilobyte for each service that has had traffic."""

    def __init__(self) -> None:
        self._counts: Mapping[str, Counts] = {}
        self.counted_ms: int | None = None
        self._points = deque[tuple[int, int]](maxlen=POINTS)  # the time of each point, and its place in the rings
        self._rings: dict[str, array[float]] = {}

    def add(self, counts: Mapping[str, Counts], now_ms: int) -> Steps[None]:
        """Take the bytes in and out of every service. An irregular interval or a reset of counters leaves a gap."""
        before, elapsed_ms = self._counts, 0 if self.counted_ms is None else now_ms - self.counted_ms
        self._counts, self.counted_ms = counts, now_ms
        self._rings = {name: ring for name, ring in self._rings.items() if name in counts or name == TOTAL}
        if abs(elapsed_ms - STEP_MS) > STEP_MS / 5:
            return
        place = (self._points[-1][1] + 1) % _RING if self._points else 0
        total = [0.0, 0.0]
        for name, now in counts.items():
            if name in self._rings or now != before.get(name, now):
                rates = cluster_rates([(before[name], now, elapsed_ms)], 2)
                if rates is None:
                    return
                self._write(name, place, rates)
                total = [total[0] + rates[0], total[1] + rates[1]]
            yield
        self._write(TOTAL, place, total)
        self._points.append((now_ms, place))

    def _write(self, name: str, place: int, rates: Sequence[float]) -> None:
        if name not in self._rings:
            self._rings[name] = array("f", bytes(8 * _RING))
        self._rings[name][2 * place], self._rings[name][2 * place + 1] = rates

    def history(self, names: Iterable[str], now_ms: int) -> History:
        indexes = [2 * place + side for _, place in self._points for side in (0, 1)]
        rates = {name: [round(ring[i]) for i in indexes] for name in names if (ring := self._rings.get(name))}
        return History([now_ms - time_ms for time_ms, _ in self._points], rates)


class Charts(NamedTuple):
    """Charts have the cluster's points, the oldest first. A point that lacks a machine is None instead of zero."""

    age_ms: int  # of the last point
    points: Mapping[str, Sequence[Point | None]]
    lacking: Mapping[str, int]  # For each machine with gaps, this is the age of the last point that lacks it.


def cluster_charts(histories: Mapping[str, History], names: Iterable[str], wall_ms: int) -> Steps[Charts]:
    """Add up the histories of all machines. They are aligned by their ages, so the machines' clocks may differ."""
    age_ms = wall_ms % STEP_MS
    indexes = {machine: _by_step(history.ages_ms, age_ms) for machine, history in histories.items()}
    newest = int(any(1 in steps and 0 not in steps for steps in indexes.values()))  # One is about to add its point.
    oldest = min(POINTS - 1, max((step for steps in indexes.values() for step in steps), default=-1))
    shown = range(oldest, newest - 1, -1)

    def point(name: str, step: int) -> Point | None:
        present = [(histories[lb].rates.get(name), steps[step]) for lb, steps in indexes.items() if step in steps]
        inbound, outbound = (sum(rates[2 * index + side] for rates, index in present if rates) for side in (0, 1))
        return (inbound, outbound) if inbound or outbound or len(present) == len(histories) else None

    points = {}
    for name in names:
        points[name] = [point(name, step) for step in shown]
        yield
    lacking = {lb: age_ms + step * STEP_MS for lb, steps in indexes.items() for step in shown if step not in steps}
    return Charts(age_ms + newest * STEP_MS, points, lacking)


def _by_step(ages_ms: Sequence[int], step_age_ms: int) -> dict[int, int]:
    """Return the index of each point, by the number of steps between it and the step of this age."""
    last = round((ages_ms[-1] - step_age_ms) / STEP_MS) if ages_ms else 0
    return {last + round((age_ms - ages_ms[-1]) / STEP_MS): index for index, age_ms in enumerate(ages_ms)}
