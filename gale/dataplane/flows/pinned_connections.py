"""Reads the table of pinned connections: TCP connections of l2 and l3 that stay on their node after their slot has
moved.

The packet path writes this table (bpf/dsr/pinned_connections.h), whose map is called `strays`. This module counts its
entries for operators and for drains. cleanup.py deletes those that are no longer needed, and pinned_sharing.py
replicates them.
"""

import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from ipaddress import ip_address
from itertools import chain
from typing import Any

from gale.core.flows.sockets import listener_of
from gale.core.forwarding.view import NO_NODE
from gale.dataplane.encoding.address import unpacked
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.flows.entry_state import idle_timeouts_s
from gale.dataplane.flows.reported_sockets import UNSEEN_S, ReportedSockets
from gale.dataplane.flows.table import NodeGenerations, idle_seconds
from gale.dataplane.maps import Maps
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.types import FlowChoice

BATCH = 2_048
"""This many entries are read together, which takes a few milliseconds."""

ACTIVE_S = UNSEEN_S
"""After this long without a packet, a connection is counted as ended."""
REMEMBERED_S = 180
"""This replaces ACTIVE_S for a remembered connection. A drain must not fail because a client has vanished."""
ENDED_S = 0.5
"""This replaces ACTIVE_S for a connection that its client has closed."""

NEEDED_S = 15 * 60
"""After this long without a packet, a connection no longer keeps its slot flagged."""
NEEDED_ENDED_S = 60
"""This replaces NEEDED_S for a connection that its client has closed."""

SETTLED_S = 5
"""This long after a node without reports has lost slots, every active connection in them should have sent a packet."""

FORGOTTEN_S = 24 * 3600
"""An entry without a packet for this long is deleted, long before its 32-bit time stamp wraps."""

_PROTOCOL = "tcp"

Row = tuple[str, str, int | None, str]
"""A Row is what flows are counted by: the service, the protocol, the number of the node, and the state."""


class PinnedConnections:
    """PinnedConnections gives access to the table of pinned connections in one set of maps."""

    def __init__(self, kernel: Mapping[str, BpfMap], maps: Maps, generations: NodeGenerations) -> None:
        self._table, self.globals = kernel["strays"], kernel["globals"]
        self.request_sweep: Callable[[], None] = lambda: None
        self.reported = ReportedSockets(kernel, maps)
        self._maps = maps
        self._generations = generations
        self.attached_at: int | None = None
        """The programs were attached at this time, in jiffies. The previous ones did not know of newly moved slots."""
        self.copies: dict[int, int] = {}
        """This marks the entries that came from another load balancer (pinned_sharing.py). It maps the hash of a key to
        the last-seen time that was received. Once the connection's packets come here, the entry has another time."""

    def batches(self) -> Iterator[list[tuple[str, Any, Any]]]:
        """Yield the service, key and value of the connections that are pinned to a node, in batches."""
        for batch in self.all_batches():
            yield [(service, key, connection) for service, key, connection in batch if not pins_listener(key)]

    def all_batches(self) -> Iterator[list[tuple[str, Any, Any]]]:
        """Yield the same as `batches`, including the connections that are pinned to a previous listener.

        The field `zero` in their keys is not 0.
        """
        for batch in self._read(self._table):
            yield [entry for entry in batch if entry[0]]

    def reported_batches(self) -> Iterator[list[tuple[str, Any, Any]]]:
        """Yield the same for the connections that agents have reported. The service is empty if it was removed."""
        return self._read(self.reported.table)

    def _read(self, table: BpfMap) -> Iterator[list[tuple[str, Any, Any]]]:
        if not self._maps.directory.dsr_tcp_listeners:
            return
        for keys, values in table.batches(BATCH):
            count, listeners = len(keys) // table.key_size, self._maps.directory.dsr_tcp_listeners
            pairs = zip(
                (table.Key * count).from_buffer_copy(keys), (table.Leaf * count).from_buffer_copy(values), strict=True
            )
            yield [(listeners.get(listener_of(bytes(key)), ("", 0))[0], key, connection) for key, connection in pairs]

    def count(self, choice: FlowChoice, now: int) -> Iterator[Counter[Row]]:
        """Count the chosen connections that come to this load balancer, batch by batch. `now` is in jiffies."""
        generations = cache(self._generations)
        pins = ([entry for entry in batch if not self.reported.is_remembered(entry[1])] for batch in self.batches())
        active = (
            [entry for entry in batch if entry[0] and _state(entry[2], now) != "ended"]
            for batch in (self.reported_batches() if self._maps.slots.has_moved or self._maps.unreported else ())
        )
        for batch in chain(pins, active):
            rows = [
                (service, _PROTOCOL, _node(connection, generations), _state(connection, now))
                for service, key, connection in batch
                if _is_from(key, choice) and not (self.copies and self.copies.get(hash(bytes(key))) == connection.seen)
            ]
            yield Counter(
                row
                for row in rows
                if choice.has_node(row[2]) and choice.service in ("", row[0]) and choice.state in ("", row[3])
                if (row[0], row[2]) not in choice.reported
            )

    def settled(self, node: int) -> bool:
        """Tell whether the active connections in the slots that a node has lost have had time to send a packet."""
        now = jiffies.now()
        enough = min(jiffies.ticks(SETTLED_S), self._maps.slots.learning)
        lost = (table.last_loss_age(node, now) for table in self._maps.slots.tables.values())
        ages = [passed for passed in lost if passed is not None]
        if ages and self.attached_at is not None:
            ages.append(age(self.attached_at, now))
        return all(passed >= enough for passed in ages)

    def release_slots(self, service: str, node: int) -> None:
        """Forget what was learned in the slots that a node has lost. The new owners then reset its connections.

        The slots stay flagged if other nodes may have connections in them. A sweep deletes the remembered ones.
        """
        self.request_sweep()
        if (table := self._maps.slots.tables.get(service)) and (slots := table.lost_by({node})):
            if self.reported.sessions or self._maps.unreported:
                self._maps.slots.flag(service, dict.fromkeys(slots, jiffies.now() + 1))
            else:
                self._maps.slots.settle(service, slots)

    def forget(self, key: Any) -> None:
        self._table.delete(key)
        self.copies.pop(hash(bytes(key)), None)


def pins_listener(key: Any) -> bool:
    """Return whether an entry pins its connection to a listener instead of a node (PIN_KIND in the packet path)."""
    return bool(key.zero)


def is_needed(connection: Any, idle_s: float, is_crowded: bool = True) -> bool:
    """Tell whether a connection may still continue after this long without a packet. With room, that is as in l4."""
    open_s = NEEDED_S if is_crowded else idle_timeouts_s()["established"]
    return idle_s < (NEEDED_ENDED_S if connection.ended else open_s)


def _node(connection: Any, generations: NodeGenerations) -> int | None:
    """Return the node of a connection, or None if it was removed. After only a SYN, it is the node that got the SYN."""
    if connection.node != NO_NODE:
        number, generation = connection.node, connection.birth
    else:
        number, generation = connection.next, connection.next_birth
    return number if generations(number) == generation else None


def _state(connection: Any, now: int) -> str:
    """Return the state of a connection, with the names that flows of l4 use."""
    active_s = ACTIVE_S if getattr(connection, "session", True) else REMEMBERED_S
    if idle_seconds(connection.seen, now) >= (ENDED_S if connection.ended else active_s):
        return "ended"
    return "established" if connection.node != NO_NODE else "opening"


def _is_from(key: Any, choice: FlowChoice) -> bool:
    if choice.port and socket.ntohs(key.client_port) != choice.port:
        return False
    return choice.clients is None or ip_address(unpacked(bytes(key.client))) in choice.clients
