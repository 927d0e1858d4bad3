"""Finds served clients in a sample of the packets that floating addresses send, for services and local programs alike.

A TCP connection that advances proves that both directions work. Retransmissions, resets and unanswered SYN/ACKs do not
advance. A UDP answer is weaker evidence, because it may be lost on its way out.
"""

from collections.abc import Container, Iterable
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
    """Traffic remembers the furthest numbers of each sampled connection, and when it was first seen."""

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str, bytes], Sent] = {}

    def serving(self, sample: Iterable[Sent], servers: Container[str]) -> dict[str, bool]:
        """Return the addresses that have answered clients, each with whether TCP proves that the answers arrive."""
        found: dict[str, bool] = {}
        if len(self._connections) > CONNECTIONS_MAX:
            self._connections.clear()
        for sent in (sent for sent in sample if sent.destination not in servers):
            key = sent.source, sent.destination, sent.ports
            if not sent.numbers:
                found.setdefault(sent.source, False)
            elif sent.is_syn or not (known := self._connections.get(key)):
                self._connections[key] = sent
            else:
                # A SYN or a keepalive accounts for one number.
                seq, ack = (
                    1 < (new - old) % 2**32 < 2**30 for new, old in zip(sent.numbers, known.numbers, strict=True)
                )
                if seq or ack:
                    self._connections[key] = known._replace(numbers=sent.numbers)
                    if (seq and known.is_syn) or sent.time_s - known.time_s > STALL_S:
                        found[sent.source] = True
        return found
