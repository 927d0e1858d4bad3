"""Decides which members new connections avoid between two health checks. This is gale's outlier detection.

The packet path marks a member's port when it refuses a connection, and notices a node that stops replying
(bpf/nat/retry.c). gale-lb then probes that port, and keeps it ejected until it accepts a connection again. An ejection
is local to one load balancer, and changes nothing in the log.
"""

import errno
from collections.abc import Iterable
from typing import Any, Protocol

from gale.core.health.checks.tally import CheckTarget

SILENCE_COOLDOWN_MS = 2_000  # After a node's silence has led to probes, it is ignored for so long.
LATE_S = 0.12  # A response is late after this time plus two of the node's round trips.
MEMBER_ERRORS = frozenset({errno.ETIMEDOUT, errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES})
"""These errors of a probe are the member's fault. Others, such as a lack of source ports, are this machine's."""


class Port(Protocol):
    """A Port identifies one port of one node in the kernel's maps."""

    @property
    def node(self) -> int: ...
    @property
    def port(self) -> int: ...
    def __lt__(self, other: Any, /) -> bool: ...


class Outliers:
    """Outliers holds the ports that this load balancer has ejected."""

    def __init__(self) -> None:
        self._ejected: dict[Port, str] = {}  # the reason for each
        self._cooldown_until_ms: dict[int, int] = {}  # by node number
        self._round_trip_s: dict[int, float] = {}  # by node number

    def next_silent_node(self, silent: Iterable[int], now_ms: int) -> int | None:
        """Choose at most one of the nodes that have stopped replying to clients, to have its ports probed."""
        for node in silent:
            if now_ms >= self._cooldown_until_ms.get(node, 0):
                self._cooldown_until_ms[node] = now_ms + SILENCE_COOLDOWN_MS
                return node
        return None

    def eject_after_s(self, port: Port, has_affinity: bool) -> float | None:
        """Return how long a probe may be unanswered before the port is ejected in advance.

        With affinity the result is None, because an ejection would move clients that are bound to the member.
        """
        return None if has_affinity else LATE_S + 2 * self._round_trip_s.get(port.node, 0)

    def record(self, port: Port, target: CheckTarget, problem: str, error_number: int, took_s: float) -> bool:
        """Record the first response to a round of probes, and return whether the port must be ejected."""
        if not problem and port not in self._ejected:
            self._round_trip_s[port.node] = took_s
        if error_number not in MEMBER_ERRORS:
            return False
        self._ejected[port] = f"{target.address} port {target.check.tcp}: {problem}"
        return True

    def reason(self, port: Port) -> str:
        """Return why the port is ejected, or an empty string if it is not."""
        return self._ejected.get(port, "")

    def restore(self, port: Port) -> None:
        self._ejected.pop(port, None)

    def reasons(self) -> tuple[tuple[tuple[int, int], str], ...]:
        """Return the number of the node, the port and the reason of each ejection, for the status."""
        return tuple(((port.node, port.port), self._ejected[port]) for port in sorted(self._ejected))
