"""Keeps one HTTP connection to HOST and PORT. For each line of paths, it fetches them and prints "done".

It is used instead of curl, which cannot leave a connection idle until further notice.
"""

import re
import socket
import sys


def fetch(connection: socket.socket, path: str) -> None:
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: files\r\n\r\n".encode())
    head, _, body = connection.recv(1000).partition(b"\r\n\r\n")
    (length,) = re.findall(rb"(?s)^HTTP/1.1 200 .*Content-Length: (\d+)", head)
    left, room = int(length) - len(body), bytearray(1 << 22)
    while left:
        if not (received := connection.recv_into(room, 0, socket.MSG_TRUNC)):  # The kernel discards the data.
            raise ConnectionError("the connection was closed")
        left -= received


if __name__ == "__main__":
    sys.tracebacklimit = 0
    with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as connection:
        for line in sys.stdin:
            for path in line.split():
                fetch(connection, path)
            sys.stdout.write("done\n")
            sys.stdout.flush()
