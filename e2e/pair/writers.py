"""Writes to PostgreSQL from a lab's client, and records the result of every attempt."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from e2e.comparison.clients import HUNG_AFTER_S, Clients, Connection, ask_once
from e2e.comparison.product import Product
from e2e.comparison.requests import longest_pause_s
from e2e.parity.backends import DATABASE_PORT, query, start_session
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support.connections import Endpoint

INTERVAL_S = 0.1
CONNECT_TIMEOUT_S = 2.0
INSERT = "insert into writes default values returning host(inet_server_addr())"


class SqlSession:
    """An SqlSession repeats one query. Starting psql for each write would load the machine."""

    def __init__(self, to: Endpoint, text: str = INSERT) -> None:
        with ExitStack() as stack:
            self._socket = stack.enter_context(socket.create_connection(to, CONNECT_TIMEOUT_S))
            self._socket.settimeout(HUNG_AFTER_S)
            self._reader = stack.enter_context(self._socket.makefile("rb"))
            start_session(self._socket, self._reader)
            self._text, self.close = text, stack.pop_all().close

    def ask(self) -> str:
        """Return the only value of the query's result, or an empty string if it has no rows."""
        return b"".join(query(self._socket, self._reader, self._text)).decode()


def ask(lab: Lab, to: Endpoint, text: str) -> str | None:
    """Run a query on a new connection, and return its value or its error."""
    try:
        return netns.inside(lab.topology.client.namespace, partial(ask_once, partial(SqlSession, to, text)))
    except OSError as error:
        return repr(error)


class Writers:
    """Writers are three kinds of client, each of which writes ten times a second. A write's `server` has committed it.

    `new` opens a connection for each write, and does not wait for earlier ones. `lasting` keeps its connection until
    a write fails. `direct` does the same at each server's own address, and so shows when there was a primary at all.
    """

    def __init__(self, pair: Product, servers: Sequence[str]) -> None:
        self._address, self._servers, namespace = pair.address, servers, pair.lab.topology.client.namespace
        self.new, self.lasting, self.direct = (
            Clients(pair.name, kind, namespace) for kind in ("new", "lasting", "direct")
        )

    @contextmanager
    def running(self) -> Iterator[None]:
        with self.new, self.lasting, self.direct:
            self.new.keep_requesting(partial(ask_once, partial(SqlSession, (self._address, DATABASE_PORT))), INTERVAL_S)
            for clients, addresses in ((self.lasting, [self._address]), (self.direct, self._servers)):
                for address in addresses:
                    connection = Connection(clients, address, partial(SqlSession, (address, DATABASE_PORT)))
                    clients.keep_busy(connection, INTERVAL_S, INTERVAL_S)
            yield

    def longest_pauses_s(self, start_s: float, end_s: float) -> tuple[float, float]:
        """Return the longest pause between two moments through the load balancer, and the longest one without it."""
        new, lasting, direct = (
            [write for write in clients.requests if start_s <= write.start_s < end_s]
            for clients in (self.new, self.lasting, self.direct)
        )
        # The direct writers count as one client, whose pause ends when any server commits a write.
        direct_s = longest_pause_s(write._replace(connection="") for write in direct)
        return max(longest_pause_s(new), longest_pause_s(lasting)), direct_s
