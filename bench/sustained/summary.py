"""Turns stored runs into the rows of the documents' tables. It does no I/O."""

from collections.abc import Iterator, Sequence
from typing import Any

from bench.sustained.outcomes import STEADY, UNSENT_MAX, Run
from bench.sustained.workloads import LASTING_INTERVAL_S, WORKLOADS, Workload

COLUMNS = {"three": "gale, three", "pair": "gale, a pair", "nginx": "nginx", "nftables": "nftables"}

Rows = dict[str, dict[str, Any]]


def steady_rows(runs: Sequence[Run]) -> Rows:
    """Return the number or share of failed requests for each workload and product, with the length of the run."""
    rows: Rows = {
        workload.label: {"per second": workload.rate, **dict.fromkeys(COLUMNS.values(), "not measured")}
        for workload in WORKLOADS.values()
    }
    for label, run, row in _at_usual_rates(runs):
        rows[label][COLUMNS[run["product"]]] = _steady_cell(run, row)
    return rows


def event_rows(runs: Sequence[Run]) -> Rows:
    """Return the requests that each event cost: those in flight, and the others."""
    rows: Rows = {workload.label: {} for workload in WORKLOADS.values()}
    for label, run, row in _at_usual_rates(runs):
        for event in run["events_s"]:
            counts = row["phases"][event]
            rows[label][f"{run['product']}: {event}"] = f"{counts['in flight']:,} + {counts['failed']:,}"
    return rows


def rate_rows(runs: Sequence[Run]) -> Rows:
    """Return the results at higher rates than the usual ones."""
    return {
        _label_at(workload, row["rate"]): {"failed": _steady_cell(run, row)}
        for name, workload in WORKLOADS.items()
        for run in runs
        if (row := run["workloads"].get(name)) and row["rate"] > workload.rate
    }


def _steady_cell(run: Run, row: dict[str, Any]) -> str:
    counts = row["phases"][STEADY]
    failed = f"{100 * counts['failed'] / counts['sent']:.2g} %" if counts["failed"] > 99 else counts["failed"]
    cell = f"{failed} in {run['seconds']} s"
    if foreign := sum(row["foreign_by_s"].values()):
        cell += f", **{foreign:,} misdirected**"
    if counts["unsent"] >= UNSENT_MAX * counts["sent"]:
        cell += f", at {100 * counts['sent'] // (counts['sent'] + counts['unsent'])} % of the rate"
    return cell


def _at_usual_rates(runs: Sequence[Run]) -> Iterator[tuple[str, Run, dict[str, Any]]]:
    """Yield each workload's label, run and result. The longest runs come last, and so replace the others in a table."""
    for run in sorted(runs, key=lambda run: run["seconds"]):
        for name, row in run["workloads"].items():
            if row["rate"] == WORKLOADS[name].rate:
                yield WORKLOADS[name].label, run, row


def _label_at(workload: Workload, rate: int) -> str:
    if workload.kind == "lasting":
        return f"requests in {rate * LASTING_INTERVAL_S:,} lasting UDP flows"
    return f"{workload.label}, {rate:,} a second"
