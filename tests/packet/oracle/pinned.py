"""Connections of l2 and l3 in slots that have moved: which node each belongs to."""

from collections.abc import Sequence
from dataclasses import dataclass, field

LEARNING_S = 60
CLIENT_FIRST_FLIGHT = 16384
"""Bytes of a client that may be lost before the first one that arrives."""

Key = tuple[bytes, int, bytes, int]
"""Client and service, each with its port."""
NodeIdentity = tuple[int, int]
"""Number and birth of a node."""


@dataclass
class Connection:
    """`pinned_to`: None while nothing but a SYN was seen. `opening`: where that goes on, and at whose."""

    pinned_to: NodeIdentity | None = None
    opening: tuple[int, NodeIdentity] | None = None


@dataclass
class SlotMoves:
    """Of all services. `first`: whose the connections are that nobody knows, by service and slot, and until when.

    A connection that is quiet for a minute after a move counts as new. A lone SYN proves nothing about its sender. A
    packet that continues the connection where it began does.
    """

    now_s: float = 0
    first: dict[tuple[str, int], tuple[int, float]] = field(default_factory=dict)
    connections: dict[Key, Connection] = field(default_factory=dict)

    def seen(self, service: str, before: Sequence[int], after: Sequence[int]) -> None:
        """The slots of a service have other owners now."""
        for slot, (was, owner) in enumerate(zip(before, after, strict=True)):
            _, until_s = self.first.get((service, slot), (0, self.now_s))
            if was and was != owner and until_s <= self.now_s:
                self.first[service, slot] = was, self.now_s + LEARNING_S

    def unknown_belongs_to(self, service: str, slot: int) -> int:
        """0: to the owner."""
        previous, until_s = self.first.get((service, slot), (0, 0))
        return previous if self.now_s < until_s else 0
