"""Chooses the source ports of a load balancer's own connections to nodes.

In mode l4, clients' flows reach the nodes from the same address, with source ports from 1024 upwards. Under heavy load
they borrow even the kernel's ephemeral ports (bpf/nat/snat_port.h). Health checks must not fail then, so they use lower
ports, which require CAP_NET_BIND_SERVICE.
"""

import errno
import socket
from collections.abc import Collection
from itertools import cycle

LOWEST, HIGHEST = 600, 1023
TRIES = 8


class SourcePorts:
    """SourcePorts binds sockets to low source ports, one port after another.

    `address` is this machine's address towards the nodes. `taken` has the ports of services, which are skipped because
    gale forwards their packets.
    """

    def __init__(self, address: str, taken: Collection[int] = ()) -> None:
        self.address = address
        # Rotate through the ports, because the kernel remembers a closed connection for a minute.
        self._ports = cycle([port for port in range(LOWEST, HIGHEST + 1) if port not in taken] or [LOWEST])

    def bind(self, connection: socket.socket) -> None:
        """Bind the socket to the next free port. Raises OSError if none of the next few is free."""
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for tries_left in reversed(range(TRIES)):
            try:
                connection.bind((self.address, next(self._ports)))
                return
            except PermissionError:
                reason = f"gale-lb may not use ports below {HIGHEST + 1}: give it CAP_NET_BIND_SERVICE"
                raise OSError(errno.EPERM, reason) from None
            except OSError as error:
                if error.errno != errno.EADDRINUSE or not tries_left:
                    raise
