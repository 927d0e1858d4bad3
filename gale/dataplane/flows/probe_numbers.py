"""Chooses the sequence numbers of the TCP segments with which gale-lb makes one end of a connection answer.

Connection tracking calls a segment invalid if one of its numbers lies in the future. Before Linux 6.1, it also does so
if a number is more than a window old. A firewall drops such a segment. NAT does not translate it, so the NAT machine
answers with a reset, although the connection is open. That reset has the number that the segment has acknowledged.

So a probe has either the flow's current numbers, or a guess whose reset the packet path recognises and ignores.
"""

import struct
from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any, NamedTuple

from gale.dataplane.flows.entry_state import handshake_ack
from gale.dataplane.flows.splices import as_client_sees
from gale.linux.bpf.bpf_map import BpfMap

_SEQUENCES = struct.Struct("=2I")  # This is `struct sequences` of bpf/abi.h.
_HALF = 1 << 31
_GUESS_STEP, _GUESS_MARK = 1 << 28, 0x6A1E  # bpf/flows/tcp_sequences.c has the same two.
_MAYBE_IN_FLIGHT = 65_000  # Connection tracking and RESET_WINDOW allow no more.


class Numbers(NamedTuple):
    """Numbers has the next byte that one end of a connection receives, and the next one that it sends."""

    receives: int
    sends: int

    def keepalive(self) -> tuple[int, int]:
        """Return the sequence and acknowledgement numbers of a keepalive for this end."""
        return self.receives - 1, self.sends

    def cautious_keepalive(self) -> tuple[int, int]:
        """Return those of a keepalive that does not acknowledge the bytes which may still be in flight."""
        return self.receives - 1, self.sends - _MAYBE_IN_FLIGHT

    def guess(self) -> tuple[int, int]:
        """Return two marked numbers that lie in the past, unless the connection has moved on by more than 1.5 GiB."""
        return _guess_before(self.receives), _guess_before(self.sends)

    def all_guesses(self) -> list[tuple[int, int]]:
        """Return four guesses, one of which lies in the past however far the connection has moved on."""
        sequence, acknowledged = self.guess()
        return list(product((sequence, sequence + _HALF), (acknowledged, acknowledged + _HALF)))


def numbers_of(paths: Mapping[int, Any], maps: Mapping[str, BpfMap]) -> Iterator[tuple[Numbers, Numbers]]:
    """Yield the last known numbers of the client and of the node, for each of these return paths.

    The keys are their indexes. They should be close together, because one system call reads the whole range.
    """
    if not paths:
        return
    first, splices = min(paths), maps["splices"]
    known = maps["sequences"].read(first, max(paths) - first + 1)
    for index, path in paths.items():
        awaited, next_byte = _SEQUENCES.unpack_from(known, (index - first) * _SEQUENCES.size)
        next_byte = next_byte or handshake_ack(path)
        yield Numbers(as_client_sees(next_byte, path.word, index, splices), awaited), Numbers(awaited, next_byte)


def _guess_before(number: int) -> int:
    return (number // _GUESS_STEP - 1) * _GUESS_STEP + _GUESS_MARK
