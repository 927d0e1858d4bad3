"""Calculates rates from two readings of the load balancers' counters."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

Part = Mapping[str, Any]
"""A Part is one load balancer's reading, as `parts_to_dicts` returns it."""

PACKETS = "packets"
KINDS = ("verdicts", "services", "nodes")


def with_rates(before: Sequence[Part], now: Sequence[Part]) -> list[dict[str, Any]]:
    """Return the readings of `now`, with their rates added as `per_s`.

    A rate is None if there is no previous reading, or if the counters were reset in between.
    """
    previous = {part["address"]: _counts(part) for part in before if not part["error"]}
    times_ms = {part["address"]: part["time_ms"] for part in before}
    readings = []
    for part in now:
        address = part["address"]
        counts = _counts(part)
        old = previous.get(address, {})
        elapsed_s = (part["time_ms"] - times_ms[address]) / 1_000 if address in previous else 0.0
        # Counters that have decreased belong to a new process.
        reset = any(
            counts.get(row_id, {}).get(key, 0) < count for row_id, row in old.items() for key, count in row.items()
        )
        rows: dict[str, Any] = {kind: {} for kind in KINDS}
        for row_id, row in counts.items():
            kind, name = row_id
            rate = None if reset or elapsed_s <= 0 else _rate(old.get(row_id, {}), row, elapsed_s)
            rows[kind][name] = {**row, "per_s": rate}
        rows |= {kind: part.get(kind, {}) for kind in ("unknown_names", "lost_frames")}
        readings.append({"address": address, "error": part["error"], "seconds": elapsed_s or None, **rows})
    return readings


def _counts(part: Part) -> dict[tuple[str, str], Mapping[str, int]]:
    """Return all counters of a reading, keyed by (kind, name)."""
    verdicts = {name: {PACKETS: count} for name, count in part["verdicts"].items()}
    rows = {"verdicts": verdicts, "services": part["services"], "nodes": part["nodes"]}
    return {(kind, name): row for kind in KINDS for name, row in rows[kind].items()}


def _rate(before: Mapping[str, int], now: Mapping[str, int], elapsed_s: float) -> dict[str, float]:
    return {key: round((count - before.get(key, 0)) / elapsed_s, 1) for key, count in now.items()}


def summed(parts: Sequence[Part], kind: str) -> dict[str, dict[str, Any]]:
    """Sum the counters of one kind over all load balancers. `per_s` is None if any of them has no rate."""
    counts: dict[str, Counter[str]] = {}
    rates: dict[str, Counter[str] | None] = {}
    for part in parts:
        for name, counted in part[kind].items():
            per_s = counted["per_s"]
            counts.setdefault(name, Counter()).update({key: n for key, n in counted.items() if key != "per_s"})
            rates.setdefault(name, Counter())
            rate = rates[name]
            if rate is None or per_s is None:
                rates[name] = None
            else:
                rate.update(per_s)
    return {name: {**count, "per_s": rates[name]} for name, count in sorted(counts.items())}
