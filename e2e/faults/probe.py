"""Sends numbered datagrams to an echo server at a steady rate until SIGTERM, then prints "SENT LOST"."""

import select
import signal
import socket
import struct
import sys
import time

_NUMBER = struct.Struct("!Q")
_LAST_WAIT_S = 3.0
_TICK_S = 0.002
_MAX_LAG_S = 0.05
_BUFFER = 8 << 20
_SO_RCVBUFFORCE = 33


def main(address: str, port: int, rate: float) -> None:
    """Run the probe. The last datagrams get three seconds to return."""
    stop: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stop.append(number))
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
        probe.connect((address, port))
        probe.setblocking(False)
        received = bytearray()
        begin = time.monotonic()
        while not stop:
            now = time.monotonic()
            begin = max(begin, now - _MAX_LAG_S - len(received) / rate)
            due = int((now - begin) * rate)
            for _ in range(len(received), due):
                probe.send(_NUMBER.pack(len(received)))
                received.append(0)
            receive(probe, received)
            time.sleep(_TICK_S)
        end = time.monotonic() + _LAST_WAIT_S
        while not all(received) and time.monotonic() < end:
            receive(probe, received)
    sys.stdout.write(f"{len(received)} {received.count(0)}\n")


def receive(probe: socket.socket, received: bytearray) -> None:
    """Mark the datagrams whose echoes have arrived. Each echo ends with the number that was sent.

    The first datagrams may be refused because nothing listens yet.
    """
    while select.select([probe], [], [], 0)[0]:
        try:
            answer = probe.recv(1 << 16)
        except ConnectionRefusedError:
            continue
        (number,) = _NUMBER.unpack(answer[-_NUMBER.size :])
        received[number] = 1


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
