"""Runs busy, idle and new connections to each service over each IP version."""

import itertools
import time
from functools import partial

from e2e.comparison.clients import Clients, Connection, HttpSession, ask_once, side_by_side
from e2e.comparison.requests import INTERVAL_S
from e2e.day.bgp.records import PORTS
from e2e.day.bgp.site import ADDRESSES
from e2e.day.records import GALE, Records

BUSY, IDLE, ASLEEP = "busy", "idle", "asleep"
CONNECTIONS = {BUSY: 8, IDLE: 12, ASLEEP: 12}
"""Each kind of client has this many. Idle ones are silent during one event, and sleeping ones until the event `wake`.

None sends TCP keepalives.
"""


class Traffic:
    """Traffic runs from its start until `stop`. Each kind of client also makes five new requests a second."""

    def __init__(self, namespace: str, records: Records) -> None:
        self.kinds: list[Clients] = []
        sessions = []
        for mode, version in itertools.product(PORTS, ADDRESSES):
            self.kinds.append(clients := Clients(GALE, f"{mode} IPv{version}", namespace, records.requests))
            sessions.append(open_session := partial(HttpSession, (ADDRESSES[version], PORTS[mode])))
            for habit, count in CONNECTIONS.items():
                for number in range(count):
                    Connection(clients, f"{habit} {number}", open_session)
        self.connections = [connection for clients in self.kinds for connection in clients.connections]
        side_by_side(Connection.use, self.connections)
        # The clients begin one after another, so that their requests are spread evenly.
        for clients, open_session in zip(self.kinds, sessions, strict=True):
            clients.keep_requesting(partial(ask_once, open_session))
            for connection in clients.connections[: CONNECTIONS[BUSY]]:
                clients.keep_busy(connection)
                time.sleep(INTERVAL_S / CONNECTIONS[BUSY] / len(self.kinds))

    def stop(self) -> None:
        for clients in self.kinds:
            clients.stop()

    def having(self, habit: str) -> list[Connection]:
        return [connection for connection in self.connections if connection.name.startswith(habit)]

    def connected_to(self, *servers: str) -> list[Connection]:
        return [connection for connection in self.connections if connection.server in servers]

    def are_served_since(self, since_s: float) -> bool:
        """Return whether every busy connection has had an answer since this time."""
        return not any(name for clients in self.kinds for name in clients.unserved_since(since_s))
