"""Floating addresses without a quorum: a load balancer takes those that nobody answers for.

No leases are granted then. The last load balancer that is left goes on serving clients.
"""

from collections.abc import Collection

SILENT_MS = 1_900
"""After it has lost the quorum, a load balancer waits so long before it takes an address. If it was only cut off, the
others have a new holder by then."""
STAGGER_MS = 400
"""And so much longer for each load balancer before it on the list. So one of several is the first. The last of three is
still in time for TCP, which tries again 3.4 seconds after a request, and then after 6.9."""
ASK_MS = 100
LEADER_MS = 3_000
"""After its start, a load balancer waits so long for a leader. Then it goes on from the log on its disk."""
UNTIL_REPLACED_MS = 10_000_000_000_000
"""This end of a lease makes the kernel hold an address until another load balancer announces it (bpf/floating.h)."""
UNTIL_REPLACED_QUIETLY_MS = 15_000_000_000_000
"""With this one the kernel also forwards until then, but answers only neighbours that ask at its own MAC address.

The other load balancers may start again where this one cannot hear them. It must not compete with their holder."""


class UnheldAddresses:
    """`turn`: this load balancer's place on the list."""

    def __init__(self, count: int, turn: int) -> None:
        self.held: frozenset[int] = frozenset()
        self._wait_ms = SILENT_MS + turn * STAGGER_MS
        self._since_ms = dict.fromkeys(range(count), 0)  # since when nobody is known to answer for an address
        self._asked_ms: int | None = None

    def reset(self) -> None:
        """There is a quorum: leases decide."""
        self.held, self._asked_ms = frozenset(), None

    def is_probe_due(self, now_ms: int) -> bool:
        """Whether to ask now who answers for the addresses."""
        return self._asked_ms is None or now_ms - self._asked_ms >= ASK_MS

    def record_responses(self, answered: Collection[int], now_ms: int) -> None:
        """`answered`: addresses that another machine has answered for since the last question."""
        for number in self._since_ms:
            if self._asked_ms is None or number in answered:
                self._since_ms[number] = now_ms
        self._asked_ms = now_ms
        self.held = frozenset(number for number, at_ms in self._since_ms.items() if now_ms - at_ms >= self._wait_ms)
