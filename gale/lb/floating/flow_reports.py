"""Sends the reports about clients only to the load balancer that needs them.

After a rehash, an l4 flow enters by one load balancer and returns by the holder of its source. The first then reports
the client's progress about once a second (bpf/failover/tcp_proof.c). Only the holder uses that. The others keep the
same copy as of any other flow, which the holder renews. A report that ends a flow still goes to everybody.

The next holder would miss the reports that went to a holder that had just died, and its clients would wait for another
retransmission. So the latest reports are kept, and go to the others too as soon as the holder is in doubt.
"""

import operator
import struct
from collections import deque
from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from itertools import chain, compress

from gale.types import SHARED_FLOW_SIZE, SHARED_PROGRESS_SIZE, SHARED_ROUTE_SIZE, SHARED_SPLICE_SIZE, SharedFlows

KEPT_MS = 3_000  # A dead holder is noticed within this time.
_HAS_SPLICE_AT, _ENDED_AT, _SOURCE_AT, _IS_REPORT_AT = 19, 28, 29, 11
"""These are offsets in `struct shared_flow` (bpf/failover/replication.h). The last counts from the return route."""


class ReportRouter:
    """A ReportRouter separates the reports from the other changes, and says who gets them."""

    def __init__(self) -> None:
        self._holders: Mapping[bytes, str] = {}  # The keys are values of SharedFlows.sources.
        self._kept: dict[bytes, deque[tuple[int, SharedFlows]]] = {}

    def set_holders(self, holders: Mapping[bytes, str], now_ms: int) -> Iterator[tuple[str, SharedFlows]]:
        """Note the certain holders. Yield the reports that the others need now, each with the peer that has it."""
        before, self._holders = self._holders, holders
        for source, kept in tuple(self._kept.items()):
            while kept and now_ms - kept[0][0] > KEPT_MS:
                kept.popleft()
            if holders.get(source) != before[source]:
                yield from ((before[source], reports) for _, reports in self._kept.pop(source))

    def route(self, flows: SharedFlows, peers: Container[str], now_ms: int) -> Iterator[tuple[str, SharedFlows]]:
        """Split changes into parts. Yield each with the only peer that needs it, or with an empty string for all."""
        is_report = flows.ways[_IS_REPORT_AT::SHARED_ROUTE_SIZE]
        if not any(is_report):
            yield "", flows
            return
        is_open_report = map(operator.gt, is_report, flows.entries[_ENDED_AT::SHARED_FLOW_SIZE])
        sources = bytes(map(operator.mul, is_open_report, flows.entries[_SOURCE_AT::SHARED_FLOW_SIZE]))
        for number in sorted(set(sources)):  # Everything but the reports has the number 0, which is no source's.
            source, part = flows.sources.get(number, b""), _select(flows, bytes(map(number.__eq__, sources)))
            if (holder := self._holders.get(source, "")) in peers:
                self._kept.setdefault(source, deque()).append((now_ms, part))
                yield holder, part
            else:
                yield "", part


def _select(flows: SharedFlows, chosen: bytes) -> SharedFlows:
    """Return the flows whose byte in `chosen` is 1. No Python statement runs for each flow."""

    def pick(items: bytes, size: int, flags: bytes) -> bytes:
        return b"".join(chain.from_iterable(compress(struct.iter_unpack(f"{size}s", items), flags)))

    is_spliced = map((0x80).__and__, flows.entries[_HAS_SPLICE_AT::SHARED_FLOW_SIZE])
    return replace(
        flows,
        entries=pick(flows.entries, SHARED_FLOW_SIZE, chosen),
        ways=pick(flows.ways, SHARED_ROUTE_SIZE, chosen),
        progress=pick(flows.progress, SHARED_PROGRESS_SIZE, chosen),
        splices=pick(flows.splices, SHARED_SPLICE_SIZE, bytes(compress(chosen, is_spliced))),
    )
