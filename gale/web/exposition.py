"""Renders metrics in Prometheus' text format, in small steps so that the event loop stays responsive."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from gale.core.steps import Steps
from gale.runtime.runner import run_steps

STEP = 250  # This many rows are rendered in one step.
HEAD_LINES = 2  # Each family begins with a HELP line and a TYPE line.
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_process = ProcessCollector(registry=None)


@dataclass(frozen=True, slots=True)
class Family:
    """A Family declares one metric. It is a counter if its name ends in "_total", and otherwise a gauge."""

    name: str
    help: str
    labels: tuple[str, ...] = ()

    @property
    def kind(self) -> Literal["counter", "gauge"]:
        return "counter" if self.name.endswith("_total") else "gauge"


Row = tuple[tuple[str, ...], float]
FamilyRows = tuple[Family, Iterable[Row]]


def one(value: float, *labels: str) -> list[Row]:
    """Return the rows of a metric that has a single value."""
    return [(labels, value)]


async def exposition(measured: Iterable[FamilyRows]) -> list[bytes]:
    """Render these families, followed by the standard metrics of this process."""
    return await run_steps(_render(measured))


def _render(measured: Iterable[FamilyRows]) -> Steps[list[bytes]]:
    pieces = []
    for family, rows in measured:
        for part_number, part in enumerate(_parts(rows)):
            # Only the first part of a long family keeps its HELP and TYPE lines.
            text = generate_latest(_FixedCollector([_metric(family, part)]))
            pieces.append(text.split(b"\n", HEAD_LINES)[HEAD_LINES] if part_number else text)
            yield
    pieces.append(generate_latest(_process))
    return pieces


def _parts(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Split the rows into parts. There is always a first part, so that a family without rows is still declared."""
    source = iter(rows)
    yield list(islice(source, STEP))
    while part := list(islice(source, STEP)):
        yield part


def _metric(family: Family, rows: Iterable[Row]) -> Metric:
    kind = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
    metric = kind(family.name, family.help, labels=family.labels)
    for labels, value in rows:
        metric.add_metric(labels, value)
    return metric


class _FixedCollector(Collector):
    """This collector passes a fixed list of metrics to generate_latest, which expects a registry."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics
