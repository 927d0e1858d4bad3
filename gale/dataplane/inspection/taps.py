"""Switches the packet path's taps on and off, refills their budgets, and reads their rings (bpf/tap/tap.c).

A capture or a sampling has the same tap in every set of programs, so it continues when new programs take over.
"""

import asyncio
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from gale.core.flows.captured_frames import headers_only, without_padding
from gale.dataplane.encoding.address import packed
from gale.dataplane.listening.directory import Directory
from gale.dataplane.programs.program import Program
from gale.errors import DataplaneError
from gale.linux.bpf import headers, jiffies
from gale.runtime.runner import in_slices
from gale.types import CapturedPacket, PacketFilter, PacketSample

POLL_S = 0.02
DEADLINE_S = 2.0
"""The kernel switches the taps off if gale-lb has not read them for this long."""
ABANDONED_S = 3.0
"""A capture ends if its caller has not taken the packets for this long."""
WAITING_MAX = 2_000
"""A capture gets no further budget while this many packets wait for its caller."""


class Budget(NamedTuple):
    """A Budget allows a tap `per_s` records a second, of which it can save up `burst`."""

    per_s: int
    burst: int


CAPTURE_BUDGETS = (Budget(2_000, 448),)  # The ring also has room for what other processors take in the same moment.
SAMPLE_BUDGETS = Budget(3_500, 256), Budget(1_500, 256)  # The second is for the packets that open a connection.

# These repeat bpf/tap/tap.h.
CAPTURING, SAMPLING = range(4), range(4, 8)
_RINGS = (1 << 18,) * len(CAPTURING) + (1 << 17,) * len(SAMPLING)
_FRAME, _ANY, _NO_SERVICE, _RESET = 224, 0xFFFF, 8_192, 255
_FILTER = struct.Struct("=16s16s3H2x")
_SAMPLE = struct.Struct("=2Q16s3I2H4B12x")
_TAP_WORDS, _ALLOWED, _TAKEN, _WRITTEN, _MISSED = 11, 5, 7, 9, 10
_HANDOVER_INDEX = 0xFFFF  # The other bits are for bpf/output/ip_fragmentation.c.
_MAPPED = packed("0.0.0.0")[:12]


@dataclass(frozen=True, eq=False)
class Tapped:
    """A Tapped is what the taps need of one set of programs."""

    program: Program
    directory: Callable[[], Directory]

    def word(self, name: str) -> memoryview:
        return self.program.maps["globals"].field(name).cast("I")

    def service_name(self, number: int) -> str:
        services = self.directory().services
        return services[number] if number < len(services) else ""


class KernelTap:
    """A KernelTap is one tap in one set of programs. It starts with the first `renew`. It raises DataplaneError."""

    def __init__(self, tapped: Tapped, number: int, wanted: PacketFilter) -> None:
        self._tapped, self._bit, self._wanted = tapped, 1 << number, wanted
        shared = tapped.program.maps["globals"]
        self._words = shared.field("taps").cast("Q")[number * _TAP_WORDS :][:_TAP_WORDS]
        self._ring = shared.field("tap_rings")[sum(_RINGS[:number]) :][: _RINGS[number]]
        self._size = _SAMPLE.size + (2 * _FRAME if number in CAPTURING else 0)
        self._budgets = CAPTURE_BUDGETS if number in CAPTURING else SAMPLE_BUDGETS
        self._read, self._missed = self._words[_WRITTEN], self._words[_MISSED]
        self._directory: Directory | None = None
        self._renewed_s = time.monotonic()
        for kind, budget in enumerate(self._budgets):
            self._words[_ALLOWED + kind] = self._words[_TAKEN + kind] + budget.burst

    def renew(self, refills: bool = True) -> bool:
        """Move the deadline ahead, and refill the budgets. Return False if the deadline had passed."""
        now_s, words = time.monotonic(), self._words
        passed_s, self._renewed_s = now_s - self._renewed_s, now_s
        for kind, budget in enumerate(self._budgets if refills else ()):
            # What a capture has not read yet must stay in the ring.
            used = self._read + words[_TAKEN] - words[_WRITTEN] if self._size > _SAMPLE.size else words[_TAKEN + kind]
            refilled = words[_ALLOWED + kind] + round(budget.per_s * passed_s)
            words[_ALLOWED + kind] = min(refilled, used + budget.burst)
        if (directory := self._tapped.directory()) is not self._directory:
            self._directory = directory
            words.cast("B")[: _FILTER.size] = _filter(self._wanted, directory)
        self._tapped.word("taps_in_use")[0] |= self._bit
        self._tapped.word("tap_until")[0] = (jiffies.now() + jiffies.ticks(DEADLINE_S)) & 0xFFFFFFFF | 1
        return passed_s < DEADLINE_S

    def records(self) -> Iterator[bytes]:
        """Yield the records that are complete and have not been read yet."""
        for number in range(self._read, self._words[_WRITTEN]):
            slot = self._ring[number * self._size % len(self._ring) :][: self._size]
            sequence = slot.cast("Q")[0]
            if sequence <= number:  # A processor is still writing it.
                return
            self._read = number + 1
            if sequence == number + 1:
                yield bytes(slot)
            else:
                self._missed -= 1

    def take_missed(self) -> int:
        """Return how many packets were missed since the last call."""
        before, self._missed = self._missed, self._words[_MISSED]
        return self._missed - before

    def stop(self) -> None:
        with suppress(DataplaneError):  # The programs may be gone.
            in_use = self._tapped.word("taps_in_use")
            in_use[0] &= ~self._bit
            if not in_use[0]:
                self._tapped.word("tap_until")[0] = 0


def _filter(wanted: PacketFilter, directory: Directory) -> bytes:
    """Return the first fields of a struct tap. A service that these programs do not have matches nothing."""
    client = mask = bytes(16)
    if wanted.clients is not None:
        client = packed(str(wanted.clients.network_address))
        mask = wanted.clients.netmask.packed.rjust(16, b"\xff")
    service = directory.numbers.get(wanted.service, _NO_SERVICE + 1) if wanted.service else _ANY
    named = (directory.entries[number] for number in directory.named)
    port = next((entry.port for entry in named if entry.service == service), 0)
    names = [verdict.name for verdict in headers.verdicts()]
    verdict = names.index(wanted.verdict) if wanted.verdict else _ANY
    return _FILTER.pack(client, mask, service, verdict, socket.htons(port))


class Reader:
    """A Reader keeps one tap switched on in all sets of programs, and reads its records."""

    def __init__(self, programs: Callable[[], Sequence[Tapped]], number: int, wanted: PacketFilter) -> None:
        self._programs, self._number, self._wanted = programs, number, wanted
        self._taps: dict[Tapped, KernelTap] = {}
        self.is_open = True
        self.missed = 0
        self.notes: list[str] = []

    def poll(self, refills: bool = True) -> list[tuple[Tapped, bytes]]:
        """Return the new records. After `close`, it returns the last ones. Raises DataplaneError."""
        current = self._programs() if self.is_open else ()
        records = []
        for tapped, tap in list(self._taps.items()):
            if tapped not in current:
                self._taps.pop(tapped).stop()
                if self.is_open:
                    self.notes.append("the programs were replaced, and packets of that moment may be missing")
            records += [(tapped, record) for record in tap.records()]
            self.missed += tap.take_missed()
        for tapped in current:
            if tapped not in self._taps:
                self._taps[tapped] = KernelTap(tapped, self._number, self._wanted)
            if not self._taps[tapped].renew(refills):
                self.notes.append("gale-lb has paused, and packets of that time are missing")
        return records

    def close(self) -> None:
        for tap in self._taps.values() if self.is_open else ():
            tap.stop()
        self.is_open = False


class RunningCapture:
    """A RunningCapture implements gale.contracts.Capture."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._waiting: list[CapturedPacket] = []
        self._taken, self._taken_s = 0, time.monotonic()
        self.close = reader.close
        self._keep_reading()

    @property
    def is_open(self) -> bool:
        return self._reader.is_open

    @property
    def matched(self) -> int:
        return self._taken + self._reader.missed

    def take(self) -> tuple[list[CapturedPacket], list[str]]:
        self._read()
        packets, notes, self._waiting, self._reader.notes = self._waiting, self._reader.notes, [], []
        self._taken, self._taken_s = self._taken + len(packets), time.monotonic()
        return packets, notes

    def _read(self) -> None:
        try:
            self._waiting += [_captured(*record) for record in self._reader.poll(len(self._waiting) < WAITING_MAX)]
        except DataplaneError:
            self.close()
            raise

    def _keep_reading(self) -> None:
        if time.monotonic() - self._taken_s > ABANDONED_S:
            self.close()
        with suppress(DataplaneError):  # The caller's next request starts another capture, and gets the error.
            self._read()
        if self.is_open:
            asyncio.get_running_loop().call_later(POLL_S, self._keep_reading)


class Taps:
    """Taps hands out the taps. `programs` returns those that forward now, and any that are about to."""

    def __init__(self, programs: Callable[[], Sequence[Tapped]]) -> None:
        self._programs = programs
        self._readers: dict[int, Reader] = {}

    def capture(self, wanted: PacketFilter) -> RunningCapture:
        return RunningCapture(self._start(CAPTURING, wanted, "captures"))

    async def sample(self, service: str, duration_s: float) -> list[PacketSample]:
        end_s = time.monotonic() + duration_s
        reader = self._start(SAMPLING, PacketFilter(service=service), "samplings")
        records = []
        try:
            while reader.is_open and (left_s := end_s - time.monotonic()) > 0:
                await asyncio.sleep(min(POLL_S, left_s))
                records += reader.poll()
        finally:
            reader.close()
        return [_sample(*record) async for record in in_slices(records + reader.poll())]

    def _start(self, numbers: range, wanted: PacketFilter, what: str) -> Reader:
        free = [number for number in numbers if number not in self._readers or not self._readers[number].is_open]
        if not free:
            raise DataplaneError(f"{len(numbers)} {what} of packets are running here already: wait until one ends")
        reader = Reader(self._programs, free[0], wanted)
        reader.poll()
        self._readers[free[0]] = reader
        return reader

    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()


def _sample(tapped: Tapped, record: bytes) -> PacketSample:
    _, _, client, length, _, _, service, _, _, is_reply, opens, halvings = _SAMPLE.unpack(record)
    address = IPv4Address(client[12:]) if client.startswith(_MAPPED) else IPv6Address(client)
    return PacketSample(str(address), tapped.service_name(service), length, bool(is_reply), bool(opens), 1 << halvings)


def _captured(tapped: Tapped, record: bytes) -> CapturedPacket:
    """Convert a record. A packet for the machine itself loses its payload, which may have secrets."""
    _, time_ns, _, _, length, sent_length, service, transport, verdict, is_reply, _, _ = _SAMPLE.unpack_from(record)
    before = _unmarked(tapped, record[_SAMPLE.size :][: min(length, _FRAME)])
    after = _unmarked(tapped, record[_SAMPLE.size + _FRAME :][:sent_length], before[:6])
    after, sent_length = without_padding(after, sent_length)  # bpf/failover/cookie_mirror.c appends a secret mark.
    name = tapped.service_name(service)
    if verdict == _RESET:  # The segment itself has a record already.
        return CapturedPacket(time_ns, "reset", name, False, b"", 0, after, sent_length)
    known = headers.verdicts()[verdict]
    if service == _NO_SERVICE or known.action is headers.Action.PASS:
        before = headers_only(before, transport)
    return CapturedPacket(time_ns, known.name, name, bool(is_reply), before, length, after, sent_length)


def _unmarked(tapped: Tapped, frame: bytes, own_mac: bytes = bytes(6)) -> bytes:
    """Replace the secret marks of bpf/output/handover.c with MAC addresses, as TC does."""
    if len(frame) < 12:
        return frame
    constants = tapped.program.load_constants
    mark, index = struct.unpack_from("=QI", frame)
    if mark == constants["HANDOVER_MARK"]:
        handover = tapped.program.maps["handovers"].lookup(index & _HANDOVER_INDEX)
        return (handover or bytes(12))[:12] + frame[12:]
    upper, lower = struct.unpack_from("=IH", frame, 6)
    return frame[:6] + own_mac + frame[12:] if upper << 16 | lower == constants["REPLY_MARK"] else frame
