"""Source ports for a load balancer's own connections to nodes.

In l4, clients' flows reach nodes from the same address, at ports from 1024. An answer to a port of a flow goes to that
flow's client. So these connections use lower ports, which need CAP_NET_BIND_SERVICE.
"""

import errno
import socket
from collections.abc import Collection
from itertools import cycle

LOWEST, HIGHEST = 600, 1023
TRIES = 8


class SourcePorts:
    """`address`: that of this machine towards nodes. `taken`: ports of services, whose packets gale forwards."""

    def __init__(self, address: str, taken: Collection[int] = ()) -> None:
        self.address = address
        # In turn, so that no connection meets the last one of the same port, which the kernel remembers for a minute.
        self._ports = cycle([port for port in range(LOWEST, HIGHEST + 1) if port not in taken] or [LOWEST])

    def bind(self, connection: socket.socket) -> None:
        """Raises OSError."""
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for left in reversed(range(TRIES)):
            try:
                connection.bind((self.address, next(self._ports)))
                return
            except PermissionError:
                reason = f"gale-lb may not use ports below {HIGHEST + 1}: give it CAP_NET_BIND_SERVICE"
                raise OSError(errno.EACCES, reason) from None
            except OSError as error:
                if error.errno != errno.EADDRINUSE or not left:
                    raise
