"""Follows TCP connections of l2 and l3 that must stay on their node after their slot has moved
(bpf/pinned_connections.h).

`PinnedConnections` counts them for operators. `PinnedConnectionSweeper` clears the flags of moved slots that no such
connection needs
any more, because each flag costs packets time.
"""

import socket
from collections import Counter
from collections.abc import Iterator
from functools import cache
from ipaddress import ip_address
from typing import Any

from gale.core.view import NO_NODE
from gale.dataplane.address import unpacked
from gale.dataplane.flows.table import NodeGenerations, idle_seconds
from gale.dataplane.maps import Maps
from gale.dataplane.slot_moves import age
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.types import FlowChoice

BATCH = 2_048
"""Entries that are read together: a few milliseconds."""

ACTIVE_S, ENDED_S = 60, 0.5
"""After this long without a packet a connection counts as ended; the second is for one whose client has closed it."""

NEEDED_S, NEEDED_ENDED_S = 15 * 60, 60
"""After this long without a packet a connection does not keep its slot flagged; the second as above."""

SETTLED_S = 5
"""This long after a node has lost slots, every active connection has sent a packet."""

FORGOTTEN_S = 24 * 3600
"""An entry without a packet for this long is deleted, long before its 32-bit time stamp wraps."""

_PROTOCOL = "tcp"

Row = tuple[str, str, int | None, str]
"""What flows are counted by: service, protocol, number of the node, state."""


class PinnedConnections:
    def __init__(self, table: BpfMap, maps: Maps, generations: NodeGenerations) -> None:
        self._table, self._maps, self._generations = table, maps, generations
        self.attached_at: int | None = None
        """Jiffies. Earlier programs did not know of slots that have moved since."""
        self.copies: dict[int, int] = {}
        """Hash of a key -> when the connection was last seen, as another load balancer has told it (pinned_sharing.py).
        Once its packets come here, the entry has another time."""

    def batches(self) -> Iterator[list[tuple[str, Any, Any]]]:
        """Service, key and value of the entries about moved slots, in batches."""
        for batch in self.all_batches():
            yield [entry for entry in batch if not entry[1].zero]

    def all_batches(self) -> Iterator[list[tuple[str, Any, Any]]]:
        """The same with entries about changed listeners. In their keys `zero` is not 0."""
        for keys, values in self._table.batches(BATCH) if self._maps.directory.dsr_tcp_listeners else ():
            many = len(keys) // self._table.key_size
            pairs = zip(
                (self._table.Key * many).from_buffer_copy(keys),
                (self._table.Leaf * many).from_buffer_copy(values),
                strict=True,
            )
            places = (
                (bytes(key.address) + socket.ntohs(key.port).to_bytes(2), key, connection) for key, connection in pairs
            )
            known = self._maps.directory.dsr_tcp_listeners
            yield [(known[place][0], key, connection) for place, key, connection in places if place in known]

    def count(self, choice: FlowChoice, now: int) -> Iterator[Counter[Row]]:
        """Count the chosen connections that come here, batch by batch. `now`: jiffies."""
        generations = cache(self._generations)
        for batch in self.batches():
            rows = [
                (service, _PROTOCOL, _node(connection, generations), _state(connection, now))
                for service, key, connection in batch
                if _is_from(key, choice) and not (self.copies and self.copies.get(hash(bytes(key))) == connection.seen)
            ]
            yield Counter(
                row
                for row in rows
                if choice.has_node(row[2]) and choice.service in ("", row[0]) and choice.state in ("", row[3])
            )

    def settled(self, node: int) -> bool:
        """Whether active connections in the slots that the node has lost have had time to send a packet."""
        now, enough = jiffies.now(), min(jiffies.ticks(SETTLED_S), self._maps.slots.learning)
        lost = (table.last_loss_age(node, now) for table in self._maps.slots.tables.values())
        ages = [passed for passed in lost if passed is not None]
        if ages and self.attached_at is not None:
            ages.append(age(self.attached_at, now))
        return all(passed >= enough for passed in ages)

    def release_slots(self, service: str, node: int) -> None:
        """Connections in slots that the node has lost go to the new owners, which reset them."""
        if (table := self._maps.slots.tables.get(service)) and (slots := table.lost_by(node)):
            self._maps.slots.settle(service, slots)

    def forget(self, key: Any) -> None:
        self._table.delete(key)
        self.copies.pop(hash(bytes(key)), None)


def is_needed(connection: Any, quiet_s: float) -> bool:
    """Whether the connection may go on after so long without a packet."""
    return quiet_s < (NEEDED_ENDED_S if connection.ended else NEEDED_S)


def _node(connection: Any, generations: NodeGenerations) -> int | None:
    """The node of the connection; None if it was removed. After only a SYN it is the node that got that."""
    if connection.node != NO_NODE:
        number, generation = connection.node, connection.birth
    else:
        number, generation = connection.next, connection.next_birth
    return number if generations(number) == generation else None


def _state(connection: Any, now: int) -> str:
    """The state, by the names that flows of l4 have."""
    if idle_seconds(connection.seen, now) >= (ENDED_S if connection.ended else ACTIVE_S):
        return "ended"
    return "established" if connection.node != NO_NODE else "opening"


def _is_from(key: Any, choice: FlowChoice) -> bool:
    if choice.port and socket.ntohs(key.client_port) != choice.port:
        return False
    return choice.clients is None or ip_address(unpacked(bytes(key.client))) in choice.clients
