"""Decides whether a member's source ports or the flow table are about to run out.

The evidence is the share of random probes that found a port or an entry unavailable (count_port_search in
bpf/nat/handshake_counters.c). A count of flows would mislead, because many can give up their ports at once. Outside
DNS, the port of every unexpired UDP flow counts as unavailable, because one late datagram of the server makes it so.
"""

from dataclasses import dataclass
from math import sqrt

PORTS_LIMIT = 0.75
TABLE_LIMIT = 0.2  # The table has four entries for each flow, so this is 80 % of forwarding.flows.
PROBES_MIN, PROBES_KEPT = 100, 400
REMEMBERED_S = 300  # Only new flows bring evidence. Without any, an estimate lasts this long.

PLANNED_PORTS = 30_000  # This is half of a member's ports, which leaves room for peaks and for replicated flows.
TIMEOUTS_S = (120, 60, 30, 20, 10, 5, 2, 1)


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


def helpful_timeout_s(flows_per_s: float, timeout_s: int) -> int:
    """Return an idle_timeout that ends a UDP member's shortage of ports, or 0 if its new flows are not the cause.

    `timeout_s` is the service's present idle_timeout, or 0.
    """
    if flows_per_s * (timeout_s or 180) < PLANNED_PORTS / 2:
        return 0
    shorter = [seconds for seconds in TIMEOUTS_S if not timeout_s or seconds < timeout_s]
    return next((seconds for seconds in shorter if flows_per_s * seconds <= PLANNED_PORTS), min(shorter, default=0))
