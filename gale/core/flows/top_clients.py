"""Estimates the traffic of each client from sampled packets, and ranks the clients of all load balancers."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from gale.core.config.limits import client_network
from gale.core.steps import Steps

MEASURES = {"bytes": ("in_bytes", "out_bytes"), "packets": ("in_packets", "out_packets"), "connections": ("flows",)}
"""Clients can be ranked by each of these measures, which is the sum of these traffic counters."""
COUNTERS = tuple(counter for counters in MEASURES.values() for counter in counters)

Counts = Mapping[str, int]


class Sample(Protocol):
    """A Sample is a packet that stands for `weight` packets. gale.types.PacketSample describes its fields."""

    @property
    def client(self) -> str: ...
    @property
    def length(self) -> int: ...
    @property
    def is_reply(self) -> bool: ...
    @property
    def opens(self) -> bool: ...
    @property
    def weight(self) -> int: ...


def estimate(samples: Iterable[Sample], limit: int) -> Steps[tuple[dict[str, Counts], Counts]]:
    """Return the counters of the clients that are among the first `limit` by any measure, and those of all together."""
    clients = defaultdict[str, Counter[str]](Counter)
    total = Counter[str]()
    for sample in samples:
        direction = "out" if sample.is_reply else "in"
        for counts in (clients[sample.client], total):
            counts[f"{direction}_packets"] += sample.weight
            counts[f"{direction}_bytes"] += sample.weight * sample.length
            counts["flows"] += sample.weight * sample.opens
        yield
    leading: dict[str, Counts] = {}
    for by in MEASURES:
        amounts = {}
        for client, counts in clients.items():
            amounts[client] = _amount(counts, by)
            yield
        leading |= {client: clients[client] for client in _largest(amounts, limit)}
    return leading, total


def ranking(parts: Sequence[Mapping[str, Any]], by: str, limit: int) -> list[dict[str, Any]]:
    """Add up the estimates of the load balancers, and return the first clients with their rates and their shares.

    Each part is a message TopClients as a dictionary.
    """
    rates = defaultdict[str, dict[str, float]](lambda: dict.fromkeys(COUNTERS, 0.0))
    total = 0.0
    for part in (part for part in parts if not part["error"]):
        seconds = part["duration_ms"] / 1_000
        total += _amount(part["total"], by) / seconds
        for client, counts in part["clients"].items():
            for counter in COUNTERS:
                rates[client][counter] += counts[counter] / seconds
    amounts = {client: _amount(per_s, by) for client, per_s in rates.items()}
    limited = limits_by_client(parts)
    return [
        {
            "address": client,
            "share": round(amounts[client] / total, 4),
            "per_s": {counter: round(rate, 1) for counter, rate in rates[client].items()},
            "limited_by": limited.get(client_network(client), []),
        }
        for client in _largest(amounts, limit)
    ]


def limits_by_client(parts: Sequence[Mapping[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Return the limits that have recently refused or reported each client, at any load balancer.

    The clients that have exceeded a limit of their own come before those that only found all members full.
    """
    found = {
        (row["limit"], row["client"], row["service"]): row["enforced"] for part in parts for row in part["limited"]
    }
    limits: dict[str, list[dict[str, Any]]] = {}
    for (limit, client, service), enforced in sorted(found.items()):
        limits.setdefault(client, []).append({"service": service, "limit": limit, "enforced": enforced})
    return limits


def _amount(counts: Mapping[str, float], by: str) -> float:
    return sum(counts[counter] for counter in MEASURES[by])


def _largest(amounts: Mapping[str, float], limit: int) -> list[str]:
    return heapq.nlargest(limit, filter(amounts.__getitem__, amounts), key=amounts.__getitem__)
