"""Downloads at 4 MB per second. Its arguments are HOST, PORT and SIZE.

Twice a second and at the end, it prints the bytes received so far and the longest pause in seconds.
"""

import socket
import sys
import time

PER_S = 4_000_000
BUFFER = 1 << 17  # The buffer is small, so that a pause in the network shows up here too.


def main() -> None:
    host, port, wanted = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
        connection.connect((host, port))
        connection.sendall(f"GET /bytes/{wanted} HTTP/1.1\r\nHost: gale\r\n\r\n".encode())
        header = b""
        while not header.endswith(b"\r\n\r\n"):  # The server prepares the response first, which is not a pause.
            header += connection.recv(1) or sys.exit("no answer")
        size, longest_s, printed_s = 0, 0.0, 0.0
        last_s = time.monotonic()
        connection.settimeout(0.1)
        while size < wanted:
            received = 0
            try:
                received = len(connection.recv(1 << 16))
                if not received:
                    break
            except TimeoutError:
                pass
            except OSError:
                break
            now_s = time.monotonic()
            longest_s = max(longest_s, now_s - last_s)
            if now_s - printed_s > 0.5:
                printed_s = now_s
                sys.stdout.write(f"{size} {longest_s:.3f}\n")
                sys.stdout.flush()
            if received:
                size += received
                time.sleep(received / PER_S)
                last_s = time.monotonic()
    sys.stdout.write(f"{size} {longest_s:.3f}\n")


if __name__ == "__main__":
    main()
