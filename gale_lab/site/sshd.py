"""Imitates an SSH server: it listens on port 22 of every address, sends a greeting, and closes the connection.

OpenSSH is not used, because installing its package would start a server on the machine that runs the lab.
"""

import socket
import sys
from contextlib import suppress


def main(name: str) -> None:
    with socket.create_server(("::", 22), family=socket.AF_INET6, dualstack_ipv6=True) as server:
        while True:
            with suppress(ConnectionError), server.accept()[0] as connection:
                connection.sendall(f"SSH-2.0-gale_lab {name}\r\n".encode())


if __name__ == "__main__":
    main(sys.argv[1])
