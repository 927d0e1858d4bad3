"""Prompts the clients of spliced connections whose node has not answered, so that the packet path tries again.

The packet path has no timer. It repeats its SYN to a node, tries another one or gives up only when a segment of the
client arrives (bpf/splice/splice_client.c). A client that waits for the server's greeting, as in SMTP, sends none. So
this module sends it a keepalive, which it answers with an ACK.
"""

import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.client_resets import ClientResets, Destination, stale_acks
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.splices import has_splices
from gale.dataplane.flows.table import idle_seconds
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

OVERDUE_S = 0.5
GIVE_UP_S = 20.0  # After CONNECT_TIMEOUT, which is ten seconds, the packet path answers a client's ACK with a reset.
AT_ONCE = 256  # Each call prompts at most this many clients, so that the event loop is not held up.


class StalledConnects:
    """StalledConnects finds the connections that wait for their node in one set of maps."""

    def __init__(self, tables: FlowTables) -> None:
        self._tables = tables
        maps = tables.program.maps
        self._hellos = maps["hellos"].mapped() if has_splices(maps) else None
        self._clients = ClientResets(lambda: tables.settings.public_interface)

    def close(self) -> None:
        self._hellos = None  # The mapping would keep the table in the kernel after newer programs have dropped it.
        self._clients.close()

    def prompt(self) -> int:
        """Send a keepalive to each client whose node is overdue, and return how many. Call this once a second."""
        overdue, prompted = list(self._overdue()), 0
        returns, listeners = self._tables.program.maps["returns"], self._tables.maps.directory.entries
        for hello in random.sample(overdue, min(AT_ONCE, len(overdue))):
            opening, listener = hello.opening, listeners.get(hello.listener)
            if listener is None:
                continue
            path = _path_to_client(hello, returns)
            # Another holder cannot use an ACK that lies behind the client's first bytes, which it repeats anyway.
            if hello.have and not self._tables.is_own(hello.listener, getattr(path, "source", 0)):
                continue
            to, acknowledged = Destination(packed(listener.address), listener.port), hello.first + opening.acked
            with suppress(OSError):  # The interface is busy or down. The next round tries again.
                for keepalive in stale_acks(path, to, (opening.cookie - 1, acknowledged)):
                    self._clients.send(keepalive)
                prompted += 1
        return prompted

    def _overdue(self) -> Iterator[Any]:
        """Yield a live view of each `struct hello` whose latest SYN went to a node too long ago."""
        if (hellos := self._hellos) is None:
            return
        used = flags()["used"] << FLAGS_SHIFT
        waiting = [(index, word) for index, word in enumerate(hellos.column("word").tolist()) if word & used]
        now = jiffies.now() if waiting else 0
        for index, word in waiting:
            if OVERDUE_S <= idle_seconds(word, now) < GIVE_UP_S:
                hello = hellos.leaf.from_buffer(hellos.raw(index))
                if hello.opening.called and idle_seconds(hello.opening.called, now) >= OVERDUE_S:
                    yield hello


def _path_to_client(hello: Any, returns: BpfMap) -> Any:
    """Return a copy of the return path of a waiting connection. It still has the route if the flow has been given up.

    A connection may never have got a flow, for example because its service has no member. Its path then has no MAC
    addresses, which leaves the route to the kernel.
    """
    path = returns[hello.opening.place % returns.max_entries]
    if (bytes(path.client), path.client_port) != (bytes(hello.client), hello.client_port):
        path = type(path)(client_port=hello.client_port)
        path.client = type(path.client).from_buffer_copy(hello.client)
    return path
