"""Decides whether a member's source ports or the flow table are about to run out.

The evidence is the share of random probes that found a port or an entry unavailable (count_port_search in
bpf/nat/handshake_counters.c). A count of flows would mislead, because many can give up their ports at once. Outside
DNS, the port of every unexpired UDP flow counts as unavailable, because that flow may turn out to be a lasting one.
"""

from dataclasses import dataclass
from math import sqrt

PORTS_LIMIT = 0.75
TABLE_LIMIT = 0.2  # The table has four entries for each flow, so this is 80 % of forwarding.flows.
PROBES_MIN, PROBES_KEPT = 100, 400
REMEMBERED_S = 300  # Only new flows bring evidence. Without any, an estimate lasts this long.


@dataclass(slots=True)
class Occupancy:
    """An Occupancy is high from when it is clearly above its limit until it is well below."""

    limit: float
    is_high: bool = False
    left_s: int = 0  # At 0, the estimate is forgotten.
    _probed: float = 0
    _taken: float = 0

    def add(self, probed: float, taken: float, has_new_flows: bool) -> None:
        """Add the probes of one second. New flows that meet no obstacle make the estimate expire sooner."""
        self.left_s = REMEMBERED_S if taken else max(0, self.left_s - (10 if has_new_flows else 1))
        weight = PROBES_KEPT / max(PROBES_KEPT, self._probed + probed) if self.left_s else 0
        self._probed, self._taken = weight * self._probed + probed, weight * self._taken + taken
        expected = self.limit * self._probed
        deviation = sqrt(expected * (1 - self.limit))
        least = 0.9 * expected if self.is_high else expected + 3 * deviation
        self.is_high = self._probed >= PROBES_MIN and self._taken > least


def describe_port_shortage(service: str, members: str, reused_ms: int | None, now_ms: int) -> str:
    """Return a service's warning, or "". `members` have few ports, and `reused_ms` is the time of the last reuse."""
    if reused_ms is not None and now_ms - reused_ms < 1_000 * REMEMBERED_S:
        where = members and f" at {members}"
        return f"{service} reuses source ports of unexpired UDP flows{where}, so datagrams can reach the wrong client"
    return members and f"{service} has few source ports left for {members}"
