"""Computes the cluster's traffic for the status page, from the counters that each load balancer reports."""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from gale.core.status.traffic import STEP_MS, TOTAL, Counts, History, cluster_charts, cluster_rates, is_notable_drop
from gale.core.steps import Steps
from gale.linux.bpf.headers import Action, Verdict
from gale.rpc.v1 import api_pb2 as pb

COMPARED_MAX_MS = 10_000  # An older reading would not give the current rate.
RATES = ("in_bytes", "out_bytes", "flows")


class ClusterTraffic:
    """ClusterTraffic compares two rounds of GetCounters. `missing` has the machines that have not answered the last."""

    def __init__(self, now: Sequence[pb.Counters] = (), before: "ClusterTraffic | None" = None) -> None:
        self.missing = [part.address for part in now if part.error]
        self._now = {part.address: part for part in now if not part.error}
        self._before = before._now if before else {}

    def _rates(self, read: Callable[[pb.Counters], Counts | None], width: int, only: str = "") -> list[float] | None:
        readings = []
        for address, now in self._now.items():
            before = self._before.get(address, now)
            elapsed_ms = now.time_ms - before.time_ms
            if only in ("", address):
                readings.append((read(before) if elapsed_ms <= COMPARED_MAX_MS else None, read(now), elapsed_ms))
        return cluster_rates(readings, width) if readings else None

    def _figures(self, read: Callable[[pb.Counters], Iterable[pb.Traffic]], only: str = "") -> dict[str, Any]:
        def counts(part: pb.Counters) -> Counts | None:
            rows = [(row.in_bytes, row.out_bytes, row.flows) for row in read(part)]
            return list(map(sum, zip(*rows, strict=True))) or None

        rates = self._rates(counts, len(RATES), only)
        return dict(zip(RATES, rates, strict=True)) if rates else dict.fromkeys(RATES)

    def _open(self, read: Callable[[pb.Counters], int | None]) -> int | None:
        """Add up open connections, unless a machine has not counted them."""
        counts = [read(part) for part in self._now.values()]
        return None if not counts or None in counts else sum(filter(None, counts))

    def service(self, name: str) -> dict[str, Any]:
        rates = self._figures(lambda part: [part.services[name]] if name in part.services else ())
        return {**rates, "open": self._open(lambda part: part.open_by_service.get(name))}

    def node(self, name: str) -> dict[str, Any]:
        rates = self._figures(lambda part: [part.nodes[name]] if name in part.nodes else ())
        opened = self._open(lambda part: part.open_by_node.get(name, 0) if part.open_by_service else None)
        return {**rates, "open": opened}

    def member_open(self, service: str, member: str) -> int | None:
        def read(part: pb.Counters) -> int | None:
            opened = part.open_by_service.get(service)
            if not opened:
                return opened
            return part.open_by_member.get(f"{service} {member}", 0) if part.open_by_member else None  # before 0.8

        return self._open(read)

    def member_totals(self, service: str, member: str) -> dict[str, int]:
        """Add up what the machines have counted for a member since each of them started."""
        key = f"{service} {member}"
        rows = [part.member_totals[key] for part in self._now.values() if key in part.member_totals]
        return {
            **{name: sum(getattr(row.traffic, name) for row in rows) for name in RATES},
            "retries": sum(row.retries for row in rows),
            "errors": sum(row.errors for row in rows),
        }

    def load_balancer(self, address: str) -> dict[str, Any]:
        """Return one machine's share. Its sums are comparable only if both readings list the same services."""
        now, before = self._now.get(address), self._before.get(address)
        is_comparable = now and before and set(now.services) == set(before.services)
        rates = self._figures(lambda part: part.services.values(), address) if is_comparable else dict.fromkeys(RATES)
        return {**rates, "open": sum(now.open_by_service.values()) if now and now.open_by_service else None}

    def verdict(self, kind: Verdict) -> dict[str, Any]:
        rates = self._rates(lambda part: [part.verdicts.get(kind.name, 0)], 1)
        per_s = rates[0] if rates else None
        return {
            "name": kind.name,
            "action": kind.action.value,
            "meaning": kind.meaning,
            "packets": sum(part.verdicts.get(kind.name, 0) for part in self._now.values()),
            "per_s": per_s,
            "notable": kind.action is Action.DROP and is_notable_drop(kind.name, per_s or 0),
        }


def charts_data(parts: Sequence[pb.Counters], names: Sequence[str]) -> Steps[dict[str, Any]]:
    """Return the JSON of the charts. A machine that has not answered, or is older than 0.8, has no points."""
    histories = {
        part.address: History(list(part.history_ages_ms), {name: list(one.rates) for name, one in part.history.items()})
        for part in parts
    }
    charts = yield from cluster_charts(histories, (TOTAL, *names), round(1_000 * time.time()))
    return {"step_ms": STEP_MS, **charts._asdict()}
