"""Finds served clients in a sample of the packets that floating addresses send, for services and local programs alike.

A TCP connection that keeps advancing shows that both directions work. A single step does not, because a connection can
take that without an acknowledgement. A UDP answer is weaker evidence, because it may be lost on its way out.
"""

from collections.abc import Container, Iterable
from math import inf
from typing import NamedTuple

STALL_S = 1.0  # Without acknowledgements, TCP stops sending new data within this time.
CONNECTIONS_MAX = 4_096


class Sent(NamedTuple):
    """Sent describes a UDP datagram, or a TCP segment other than a reset."""

    time_s: float
    source: str
    destination: str
    ports: bytes
    numbers: tuple[int, ...] = ()  # TCP's sequence and acknowledgement numbers
    is_syn: bool = False


class Traffic:
    """Traffic remembers the furthest numbers of each sampled connection, and when they first advanced."""

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str, bytes], Sent] = {}

    def serving(self, sample: Iterable[Sent], servers: Container[str]) -> dict[tuple[str, int], bool]:
        """Return the addresses and ports that answer clients, each with whether TCP shows that the answers arrive."""
        found: dict[tuple[str, int], bool] = {}
        if len(self._connections) > CONNECTIONS_MAX:
            self._connections.clear()
        for sent in (sent for sent in sample if sent.destination not in servers):
            key = sent.source, sent.destination, sent.ports
            sender = sent.source, int.from_bytes(sent.ports[:2])
            if not sent.numbers:
                found.setdefault(sender, False)
            elif sent.is_syn or not (known := self._connections.get(key)):
                self._connections[key] = sent._replace(time_s=inf)
            else:
                # A SYN or a keepalive accounts for one number.
                seq, ack = (
                    1 < (new - old) % 2**32 < 2**30 for new, old in zip(sent.numbers, known.numbers, strict=True)
                )
                if seq or ack:
                    self._connections[key] = known._replace(numbers=sent.numbers, time_s=min(known.time_s, sent.time_s))
                    if (seq and known.is_syn) or sent.time_s - known.time_s > STALL_S:
                        found[sender] = True
        return found
