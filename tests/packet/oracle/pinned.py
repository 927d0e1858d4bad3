"""Model the pinned connections of l2 and l3: which node a connection belongs to after its slot has moved."""

from collections.abc import Sequence
from dataclasses import dataclass, field

LEARNING_S = 60
CLIENT_FIRST_FLIGHT = 16384
"""This many of a client's bytes may be lost between its SYN and the first segment that arrives."""

Key = tuple[bytes, int, bytes, int]
"""A Key is the address and port of the client, and those of the service."""
NodeIdentity = tuple[int, int]
"""A NodeIdentity is a node's number and generation."""


@dataclass
class Connection:
    """A Connection is what is known about one TCP connection in a moved slot.

    `pinned_to` is None while only a SYN has been seen. `opening` has the sequence number that follows the last SYN, and
    the node that got that SYN.
    """

    pinned_to: NodeIdentity | None = None
    opening: tuple[int, NodeIdentity] | None = None


@dataclass
class SlotMoves:
    """A SlotMoves tracks the moved slots of all services, and their connections.

    `first` maps a service and slot to the node that unknown connections belong to, and the time until which that holds.
    A connection that stays idle for a minute after a move counts as new. A bare SYN proves nothing about its sender,
    but a later segment that continues from it does.
    """

    now_s: float = 0
    first: dict[tuple[str, int], tuple[int, float]] = field(default_factory=dict)
    connections: dict[Key, Connection] = field(default_factory=dict)

    def seen(self, service: str, before: Sequence[int], after: Sequence[int]) -> None:
        """Record that the owners of a service's slots have changed."""
        for slot, (was, owner) in enumerate(zip(before, after, strict=True)):
            _, until_s = self.first.get((service, slot), (0, self.now_s))
            if was and was != owner and until_s <= self.now_s:
                self.first[service, slot] = was, self.now_s + LEARNING_S

    def unknown_belongs_to(self, service: str, slot: int) -> int:
        """Return the node that gets a slot's unknown connections, or 0 if its current owner does."""
        previous, until_s = self.first.get((service, slot), (0, 0))
        return previous if self.now_s < until_s else 0
