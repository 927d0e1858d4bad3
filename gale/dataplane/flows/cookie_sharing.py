"""Replicates the SYN cookies that clients have seen, so that they cannot be replayed through another load balancer.

bpf/proxy/syn_cookies.c explains why gale remembers them. The packet path appends each one to a ring, which this module
reads.
"""

import struct
from collections.abc import Iterator

from gale.dataplane.programs.program import IMPORT_COOKIE_PROGRAM, Program
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.test_run import run_program
from gale.types import SHARED_COOKIE_SIZE, SharedFlows

VALID_S = 125  # Linux accepts a cookie for at most two minutes.
_IN_MESSAGE, _IN_FRAME = 2_048, 128  # A message and a frame each hold at most this many cookies.
_FRAME_HEAD = bytes(14 + 20)  # This is an Ethernet header and `struct sync_header` of bpf/failover/flow_sync.c.
_SEEN = struct.Struct("=12xI")  # This reads the time in a `struct cookie`.


class CookieTransfer:
    """A CookieTransfer reads this load balancer's recent cookies, and enters those of the others into its filter."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._ring = program.maps["recent_cookies"]
        self._counter = memoryview(program.maps["cookie_count"].mmap()).cast("Q")
        self._replicated = self._counter[0]

    def changes(self) -> Iterator[SharedFlows]:
        """Yield the cookies that were recorded since the last call."""
        for end, cookies in self._read(self._replicated):
            self._replicated = end
            yield SharedFlows({}, b"", cookies=cookies)

    def everything(self) -> Iterator[SharedFlows]:
        """Yield the cookies in the ring that may still be valid."""
        for _, cookies in self._read(0):
            (newest,) = _SEEN.unpack(cookies[-SHARED_COOKIE_SIZE:])
            if (jiffies.now() - newest) % (1 << 32) < jiffies.ticks(VALID_S):
                yield SharedFlows({}, b"", cookies=cookies)

    def adopt(self, cookies: bytes) -> None:
        """Add another load balancer's cookies to the filter. Raises DataplaneError."""
        size = _IN_FRAME * SHARED_COOKIE_SIZE
        for begin in range(0, len(cookies), size):
            part = cookies[begin : begin + size]
            try:
                run_program(
                    self._program.fds[IMPORT_COOKIE_PROGRAM], _FRAME_HEAD + part, len(part) // SHARED_COOKIE_SIZE
                )
            except OSError as error:
                raise DataplaneError(f"{IMPORT_COOKIE_PROGRAM} cannot be run: {error.strerror}") from error

    def _read(self, begin: int) -> Iterator[tuple[int, bytes]]:
        """Yield the ring's content from this serial number on, in parts, each with the number that follows it."""
        capacity, end = self._ring.max_entries, self._counter[0]
        begin = max(begin, end - capacity)
        while begin < end:
            index = begin % capacity
            count = min(end - begin, capacity - index, _IN_MESSAGE)
            begin += count
            yield begin, self._ring.read(index, count)
