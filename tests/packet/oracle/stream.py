"""Model the reassembly of a client's first bytes."""

import re

from tests.packet.oracle.client_hello import LIMIT

ISLANDS = 4
"""At most this many separate ranges of bytes are kept behind a gap."""


class Stream:
    """A Stream has the bytes that have arrived. Those before the first gap never change; others may be replaced."""

    def __init__(self) -> None:
        self.data = bytearray(LIMIT)
        self.closed = False
        self._arrival = bytearray(LIMIT)
        """This is 1 for each byte that is kept."""
        self._touched = list[int]()
        """This has an offset from each segment that was kept, with the newest last."""

    @property
    def length(self) -> int:
        """Return the number of bytes before the first gap."""
        gap = self._arrival.find(0)
        return LIMIT if gap < 0 else gap

    def islands(self) -> list[tuple[int, int]]:
        """Return the ranges behind the gap. The one that got the latest segment comes first (RFC 2018, 4)."""
        ranges = [match.span() for match in re.finditer(rb"\x01+", self._arrival) if match.start()]
        by_age = (span for at in reversed(self._touched) for span in ranges if span[0] <= at < span[1])
        return list(dict.fromkeys(by_age))

    def add(self, offset: int, data: bytes, fin: bool) -> None:
        """Keep a segment's bytes. Its FIN counts only if it directly follows the bytes before the gap."""
        if self.closed:
            return
        start, end = max(offset, self.length), min(offset + len(data), LIMIT)
        if start < end:
            before = self._arrival[start:end]
            self.data[start:end] = data[start - offset : end - offset]
            self._arrival[start:end] = b"\1" * (end - start)
            self._touched.append(start)
            if self._arrival.count(b"\0\1") > ISLANDS:
                self._arrival[start:end] = before
                self._touched.pop()
        self.closed = fin and offset + len(data) == self.length
