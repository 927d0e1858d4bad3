"""Implements `gale-ctl capture`, which shows the packets that tcpdump cannot see."""

import asyncio
import math
import os
import secrets
import select
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import datetime
from typing import BinaryIO

import click

from gale.cli.command import Session, complete_service, interactive, require_answer
from gale.cli.subcommands.node import duration_ms
from gale.cli.wording import Wording
from gale.core.flows.captured_frames import describe, pcapng_header, pcapng_packet
from gale.errors import ConfigError, HostError
from gale.rpc.v1 import api_pb2 as pb

POLL_S = 0.2


class Recording:
    """A Recording writes the packets of successive responses, and reports gaps on standard error."""

    def __init__(self, output: BinaryIO, as_pcapng: bool, names: Wording, count: float) -> None:
        self._output, self._as_pcapng, self._names, self._count = output, as_pcapng, names, count
        self.written = self._missed_earlier = 0
        self._received, self._missed = Counter[str](), Counter[str]()  # These begin again with each start.
        self._errors: dict[str, str] = {}
        self._has_gaps = False  # For some time, a load balancer has not even counted the packets.
        if as_pcapng:
            self._write(pcapng_header())

    def add(self, response: pb.CapturePacketsResponse) -> None:
        for part in response.load_balancers:
            self._account_for(part, self._names(part.address))
        packets = [(packet, self._names(part.address)) for part in response.load_balancers for packet in part.packets]
        packets.sort(key=lambda pair: pair[0].time_ns)
        del packets[int(min(len(packets), self._count - self.written)) :]
        self._write(b"".join(block for packet, name in packets for block in self._blocks(packet, name)))
        self.written += len(packets)

    def _account_for(self, part: pb.CapturedPackets, name: str) -> None:
        notes = list(part.notes)
        if part.error and not self._errors.get(name):
            notes.append(f"not capturing: {part.error}")
        if part.started:
            if name in self._errors:
                notes.append("the capture has started again, and packets before now are missing")
            self._missed_earlier += self._missed.pop(name, 0)
            self._received[name] = 0
        self._errors[name] = part.error
        self._received[name] += len(part.packets)
        self._missed[name] = max(self._missed[name], part.matched - self._received[name])
        self._has_gaps |= bool(notes)
        for note in notes:
            click.echo(f"{name}: {note}", err=True)

    def _blocks(self, packet: pb.CapturedPacket, name: str) -> Iterator[bytes]:
        sides = (("before", packet.before, packet.before_length), ("after", packet.after, packet.after_length))
        for side, frame, length in (side for side in sides if side[1]):
            if self._as_pcapng:
                service = f", service {packet.service}" if packet.service else ""
                comment = f"{packet.verdict}: {side} gale on {name}{service}"
                yield pcapng_packet(packet.time_ns, frame, length, side == "after", comment)
            else:
                moment = datetime.fromtimestamp(packet.time_ns / 1e9).astimezone().strftime("%H:%M:%S.%f")
                words = moment, name, packet.service or "-", packet.verdict.ljust(9), side.ljust(6), describe(frame)
                yield f"{' '.join(words)}\n".encode()

    def _write(self, data: bytes) -> None:
        self._output.write(data)
        self._output.flush()

    @property
    def is_over(self) -> bool:
        """Return whether enough packets are written, or the reader of the output has gone."""
        with suppress(OSError):
            poll = select.poll()
            poll.register(self._output, 0)
            if poll.poll(0):
                return True
        return self.written >= self._count

    @property
    def summary(self) -> str:
        missed = self._missed_earlier + self._missed.total()
        advice = ": narrow the filter to miss fewer" if missed else ""
        count = (f"at least {missed}" if missed else "an unknown number") if self._has_gaps else missed
        return f"{self.written} packet{'s' * (self.written != 1)} captured, {count} missed{advice}"


@click.command()
@click.option("--client", metavar="ADDRESS", default="", help="Only this client or network.")
@click.option("--service", metavar="NAME", default="", shell_complete=complete_service, help="Only this service.")
@click.option("--verdict", metavar="NAME", default="", help="Only this verdict.")
@click.option("--count", metavar="N", type=click.IntRange(1), help="Stop after N packets.")
@click.option("--duration", metavar="DURATION", callback=duration_ms, help="Stop after this long, such as 10s.")
@click.option("-w", "--write", "file", metavar="FILE", help="Write pcapng to FILE, or with - to standard output.")
@interactive
async def capture(
    session: Session, client: str, service: str, verdict: str, count: int | None, duration: int, file: str | None
) -> None:
    """Show packets before and after gale, with their verdicts.

    It captures on all load balancers until you press Ctrl-C. A client's packets include those to and from its node.
    Without --client or --verdict, only packets of services are shown. In pcapng, the verdict is the packet's comment.

    Each load balancer copies the first 224 bytes of at most 2,000 packets a second, and counts the rest as missed.
    Packets that it passes to its own kernel are cut after their headers.

    \b
    Examples:
      gale-ctl capture --client 198.51.100.7
      gale-ctl capture --verdict no_flow -w - | tcpdump -nr -
    """
    if file == "-" and sys.stdout.isatty():
        raise click.UsageError("-w - writes binary data: send it to a pipe, or leave -w out")
    names = Wording(await session.names())
    request = pb.CapturePacketsRequest(id=secrets.token_hex(8), client=client, service=service, verdict=verdict)
    first = await session.ask("CapturePackets", request)
    require_answer([{"address": names(part.address), "error": part.error} for part in first.load_balancers])
    end_s = time.monotonic() + (duration / 1_000 or math.inf)
    try:
        with ExitStack() as stack:
            output = sys.stdout.buffer if file is None or file == "-" else stack.enter_context(_create(file))
            recording = Recording(output, file is not None, names, count or math.inf)
            capturing = ", ".join(names(part.address) for part in first.load_balancers if not part.error)
            click.echo(f"capturing on {capturing}", err=True)
            stack.callback(lambda: click.echo(recording.summary, err=True))
            recording.add(first)
            with suppress(asyncio.CancelledError):  # Ctrl-C is the normal end.
                while not recording.is_over and (left_s := end_s - time.monotonic()) > 0:
                    await asyncio.sleep(min(POLL_S, left_s))
                    recording.add(await session.ask("CapturePackets", request))
            request.stop = True
            recording.add(await session.ask("CapturePackets", request))
    except BrokenPipeError:
        raise
    except OSError as error:
        raise HostError(f"{file or 'standard output'}: it cannot be written: {error.strerror}") from error


def _create(file: str) -> BinaryIO:
    """Open a file that only its owner can read, because packets may have secrets."""
    try:
        return open(file, "wb", opener=lambda path, flags: os.open(path, flags, 0o600))
    except OSError as error:
        raise ConfigError(f"{file}: it cannot be written: {error.strerror}") from error
