"""Test that thousands of flows pass between the kernel and gale-lb unchanged, and with little work in Python."""

import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple, TypeVar

import pytest

from gale.dataplane.flows.sharing import BATCH_FLOWS, SPLICED, FlowTransfer
from gale.dataplane.flows.splices import SPLICE_OPEN
from gale.dataplane.settings import SPLICE
from gale.types import SharedFlows
from tests.packet.floating import FLOATING, TCP4, SyncingBalancer, establish
from tests.packet.packets import VIP

pytestmark = pytest.mark.thorough("it needs large tables")

T = TypeVar("T")
FLOWS, HAS_SPLICE, UNKNOWN_LISTENER = 5_000, 0x8000, 999


class Record(NamedTuple):
    """A Record has one flow's part of each field of a message."""

    entry: bytes
    route: bytes
    progress: bytes
    splice: bytes


@pytest.fixture(scope="module")
def large(bpf: None) -> Iterator[SyncingBalancer]:
    balancer = SyncingBalancer(replace(FLOATING, flows=1 << 15, spare_features=frozenset({SPLICE})))
    with closing(balancer.program):
        yield balancer


@pytest.fixture
def sample(large: SyncingBalancer) -> SharedFlows:
    """Return a message with one flow, and leave the holder's tables empty."""
    large.reset()
    large.table("uplink").clear()
    large.hold()
    establish(large, TCP4)
    (message,) = large.exported()
    large.forget_flows()
    uplink = large.table("uplink")
    uplink[0] = uplink.Leaf(mac=2)  # Return routes are imported only if this is known.
    return message


def record(sample: SharedFlows, number: int, listener: int | None = None, ended: bool = False) -> Record:
    """Return a flow that differs from all others in every field. One in three is spliced."""
    entry, is_spliced = bytearray(sample.entries), number % 3 == 0
    (own_listener,) = sample.listeners
    struct.pack_into("!H", entry, 16, 10_000 + number)
    struct.pack_into("=H", entry, 18, (listener or own_listener) | HAS_SPLICE * is_spliced)
    struct.pack_into("!H", entry, 22, 20_000 + number)
    entry[28] = ended
    route = sample.ways[:12] + struct.pack("!I", number + 1)
    splice = struct.pack("=3IB3x", number, 2, 3, SPLICE_OPEN) if is_spliced else b""
    return Record(bytes(entry), route, struct.pack("=2I", number, 7), splice)


def message_of(sample: SharedFlows, records: Iterable[Record]) -> SharedFlows:
    entries, routes, progress, splices = map(b"".join, zip(*records, strict=True))
    ((number, (address, port, _)),) = sample.listeners.items()
    listeners = {**sample.listeners, number | HAS_SPLICE: (address, port, SPLICED)}
    return SharedFlows(listeners, entries, ways=routes, progress=progress, splices=splices)


def records_of(messages: Iterable[SharedFlows]) -> Iterator[Record]:
    for message in messages:
        splices = (splice for (splice,) in struct.iter_unpack("16s", message.splices))
        fields = ("32s", message.entries), ("16s", message.ways), ("8s", message.progress)
        for (entry,), (route,), (progress,) in zip(*(struct.iter_unpack(*field) for field in fields), strict=True):
            (listener,) = struct.unpack_from("=H", entry, 18)
            yield Record(entry, route, progress, next(splices) if listener & HAS_SPLICE else b"")
        assert next(splices, None) is None


def with_lines_counted(work: Callable[[], T]) -> tuple[T, int]:
    """Return the result of some work, and the number of lines of Python that it has executed."""
    lines, previous = 0, sys.gettrace()

    def count(_frame: object, event: str, _argument: object) -> Callable:
        nonlocal lines
        lines += event == "line"
        return count

    sys.settrace(count)
    try:
        return work(), lines
    finally:
        sys.settrace(previous)


def test_each_flow_keeps_its_own_fields_across_batches(large: SyncingBalancer, sample: SharedFlows) -> None:
    """The flows of an unknown listener are left out, and their splices must not go to the flows behind them."""
    records = [record(sample, number, None if number % 7 else UNKNOWN_LISTENER) for number in range(FLOWS)]
    assert large.sharing.adopt(message_of(sample, records)) == 0
    messages = large.exported(everything=True)
    assert max(message.count for message in messages) <= BATCH_FLOWS < FLOWS // 4
    assert sorted(records_of(messages)) == sorted(known for number, known in enumerate(records) if number % 7)


def test_fields_that_an_old_release_does_not_send_are_not_taken_from_an_earlier_batch(
    large: SyncingBalancer, sample: SharedFlows
) -> None:
    recent, old = record(sample, 1), record(sample, 2)
    assert large.sharing.adopt(message_of(sample, [recent])) == 0
    assert large.sharing.adopt(SharedFlows(sample.listeners, old.entry)) == 0
    assert set(records_of(large.exported(everything=True))) == {recent, Record(old.entry, bytes(16), bytes(8), b"")}


def test_python_does_no_work_for_each_flow(large: SyncingBalancer, sample: SharedFlows) -> None:
    sharing = FlowTransfer(large.program, lambda: large.maps.directory, [VIP])
    for ended in (False, True):
        message = message_of(sample, (record(sample, number, ended=ended) for number in range(FLOWS)))
        refused, lines = with_lines_counted(lambda: sharing.adopt(message))  # noqa: B023
        assert refused == 0
        assert lines < FLOWS // 5
    ends, lines = with_lines_counted(lambda: list(sharing.changes()))
    assert lines < FLOWS // 5
    assert len({end.entry for end in records_of(ends)}) == sum(part.count for part in ends) == FLOWS
    assert large.exported() == []


def test_a_scan_that_outlasts_its_programs_loses_no_flow(large: SyncingBalancer, sample: SharedFlows) -> None:
    """The next programs share the table, and would not send a flow that this scan has marked as sent."""
    sharing = FlowTransfer(large.program, lambda: large.maps.directory, [VIP])
    for ended in (False, True):
        sharing.adopt(message_of(sample, (record(sample, number, ended=ended) for number in range(FLOWS))))
    parts = (part for part in sharing.changes() if part.entries)
    first = next(parts)
    sharing.close()
    assert len({end.entry for end in records_of([first, *parts])}) == FLOWS
