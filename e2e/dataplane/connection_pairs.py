"""Holds both ends of many idle connections: `connection_pairs NODE_NAMESPACE ADDRESS PORT COUNT`, run as the client.

It prints how many are open. For each line on its input, it sends a byte on each, and prints how many have arrived.
"""

import os
import resource
import socket
import sys
from contextlib import suppress

from gale_lab import netns


def main(namespace: str, address: str, port: int, count: int) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    server = netns.inside(namespace, lambda: socket.create_server(("", port)))
    pairs = [(socket.create_connection((address, port), 10), server.accept()[0]) for _ in range(count)]
    os.write(1, b"%d\n" % len(pairs))
    for _ in sys.stdin:
        arrived = 0
        with suppress(OSError):
            for client, accepted in pairs:
                client.send(b"x")
                accepted.settimeout(5)
                arrived += len(accepted.recv(1))
        os.write(1, b"%d\n" % arrived)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
