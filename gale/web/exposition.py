"""Metrics in Prometheus' text format, written by its own library in small steps between the loop's other work."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from gale.core.steps import Steps
from gale.runner import run_steps

STEP = 250
HEAD_LINES = 2
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_process = ProcessCollector(registry=None)


@dataclass(frozen=True, slots=True)
class Family:
    name: str
    help: str
    labels: tuple[str, ...] = ()

    @property
    def kind(self) -> Literal["counter", "gauge"]:
        return "counter" if self.name.endswith("_total") else "gauge"


Row = tuple[tuple[str, ...], float]
FamilyRows = tuple[Family, Iterable[Row]]


def one(value: float, *labels: str) -> list[Row]:
    return [(labels, value)]


async def exposition(measured: Iterable[FamilyRows]) -> list[bytes]:
    """The families, and those of this process."""
    return await run_steps(_render(measured))


def _render(measured: Iterable[FamilyRows]) -> Steps[list[bytes]]:
    pieces = []
    for family, rows in measured:
        for place, part in enumerate(_parts(rows)):
            # Only the first part of a long family keeps its head.
            text = generate_latest(_Given([_metric(family, part)]))
            pieces.append(text.split(b"\n", HEAD_LINES)[HEAD_LINES] if place else text)
            yield
    pieces.append(generate_latest(_process))
    return pieces


def _parts(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """At least one, so that a family without rows is named all the same."""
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


class _Given(Collector):
    """What generate_latest asks a registry for."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics
