"""Implements the lab's traffic generator, which sends HTTP requests and prints their results as JSON lines."""

import argparse
import asyncio
import errno
import json
import os
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import cast

import uvloop

from gale_lab.clients.request_stats import Failure, RequestCounts, Sample

CONNECT_TIMEOUT_S = 2.0
ANSWER_TIMEOUT_S = 2.0
OK = b"HTTP/1.1 200 "


@dataclass(frozen=True, slots=True)
class TrafficPlan:
    """A TrafficPlan says where the generator sends requests, how fast, and for how long."""

    endpoints: tuple[str, ...]
    concurrency: int  # This many requests run at a time, for each endpoint.
    rate: float  # This is in requests per second, for each endpoint. 0 means no limit.
    interval_s: float
    duration_s: float
    keep: bool = False  # Reuse connections. Otherwise every request opens its own, and is balanced separately.
    answer_timeout_s: float = ANSWER_TIMEOUT_S

    def arguments(self) -> list[str]:
        """Return the command-line arguments from which `parse` builds this plan."""
        return [
            f"--endpoints={','.join(self.endpoints)}",
            f"--concurrency={self.concurrency}",
            f"--rate={self.rate}",
            f"--interval={self.interval_s}",
            f"--duration={self.duration_s}",
            *(["--keep"] if self.keep else []),
            f"--answer-timeout={self.answer_timeout_s}",
        ]


class FailedRequestError(Exception):
    """This error is raised when a request fails. Its text is the kind of failure, such as "refused"."""


class ClientConnection(asyncio.Protocol):
    """A ClientConnection is one HTTP connection. `reusable` says whether it can carry another request."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._response: asyncio.Future[bytes] | None = None
        self._received = b""
        self.reusable = True

    def send_request(self, request: bytes) -> "asyncio.Future[bytes]":
        """Send a request, and return a future for the body of the response. Only one request may run at a time."""
        assert self._transport is not None
        self._response = asyncio.get_running_loop().create_future()
        self._received = b""
        self._transport.write(request)
        return self._response

    def close(self) -> None:
        assert self._transport is not None
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport has the interface but not the base class.
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        header, end, body = self._received.partition(b"\r\n\r\n")
        if (
            end
            and self._response
            and not self._response.done()
            and len(body) >= int(header_field(header, b"content-length"))
        ):
            self.reusable = header_field(header, b"connection") != b"close"
            if header.startswith(OK):
                self._response.set_result(body)
            else:
                self._response.set_exception(FailedRequestError("bad answer"))

    def connection_lost(self, exc: Exception | None) -> None:
        self.reusable = False
        if self._response and not self._response.done():
            self._response.set_exception(FailedRequestError("closed" if exc is None else kind_of(exc)))


def header_field(header: bytes, name: bytes) -> bytes:
    """Return the value of a header field in lower case, or "0" if the field is missing."""
    for line in header.split(b"\r\n"):
        key, _, value = line.partition(b":")
        if key.lower() == name:
            return value.strip().lower()
    return b"0"


def kind_of(error: Exception) -> str:
    """Classify a connection error in a word or two."""
    if isinstance(error, ConnectionRefusedError):
        return "refused"
    if isinstance(error, ConnectionResetError | BrokenPipeError):
        return "reset"
    code = error.errno if isinstance(error, OSError) else None
    if code in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        return "unreachable"
    if code == errno.ETIMEDOUT:
        return "connect timeout"
    return f"client: {error}"


class TrafficClient:
    """A TrafficClient sends requests to one endpoint, one after another. With `keep`, it reuses its connection."""

    def __init__(self, endpoint: str, keep: bool, answer_timeout_s: float) -> None:
        host, _, port = endpoint.rpartition(":")
        self._address = host.strip("[]"), int(port)
        self._keep = keep
        self._answer_timeout_s = answer_timeout_s
        connection = "keep-alive" if keep else "close"
        self._request = f"GET / HTTP/1.1\r\nHost: {endpoint}\r\nConnection: {connection}\r\n\r\n".encode()
        self._connection: ClientConnection | None = None

    async def send_request(self) -> str:
        """Send one request, and return the name of the node that responded. Raises FailedRequestError."""
        if self._connection is None or not self._connection.reusable:
            self._connection = await self._connect()
        try:
            async with asyncio.timeout(self._answer_timeout_s):
                return (await self._connection.send_request(self._request)).decode(errors="replace").strip()
        except TimeoutError:
            self._connection.reusable = False
            raise FailedRequestError("answer timeout") from None
        finally:
            if not (self._keep and self._connection.reusable):
                self.close()

    def close(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None

    async def _connect(self) -> ClientConnection:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return (await asyncio.get_running_loop().create_connection(ClientConnection, *self._address))[1]
        except TimeoutError:
            raise FailedRequestError("connect timeout") from None
        except OSError as error:
            raise FailedRequestError(kind_of(error)) from None


class Generator:
    """A Generator runs the workers of all endpoints. It prints a Sample per interval, and one for the whole run."""

    def __init__(self, plan: TrafficPlan) -> None:
        self._plan = plan
        self._stopping = asyncio.Event()
        self._interval_counts = {endpoint: RequestCounts() for endpoint in plan.endpoints}
        self._total_counts = {endpoint: RequestCounts() for endpoint in plan.endpoints}

    def end(self) -> None:
        self._stopping.set()

    async def run(self) -> None:
        """Generate traffic until the plan's duration is over or `end` is called."""
        started_s = time.monotonic()
        workers = [
            asyncio.create_task(self._work(endpoint, number))
            for endpoint in self._plan.endpoints
            for number in range(self._plan.concurrency)
        ]
        at = started_s
        while not self._stopping.is_set() and at < started_s + self._plan.duration_s:
            await self._pause(at + self._plan.interval_s)
            at = self._report(at)
        self.end()
        await asyncio.gather(*workers)
        at = self._report(at)
        emit(Sample(at, at - started_s, self._total_counts, final=True))

    async def _work(self, endpoint: str, number: int) -> None:
        """Send requests to one endpoint at this worker's share of the rate. `number` staggers the workers' starts."""
        client = TrafficClient(endpoint, self._plan.keep, self._plan.answer_timeout_s)
        period = self._plan.concurrency / self._plan.rate if self._plan.rate else 0.0
        due = time.monotonic() + period * number / self._plan.concurrency
        while not self._stopping.is_set():
            await self._pause(due)
            if self._stopping.is_set():
                client.close()
                return
            started = time.monotonic()
            try:
                node = await client.send_request()
            except FailedRequestError as error:
                self._interval_counts[endpoint].fail(Failure(started, str(error)))
            else:
                self._interval_counts[endpoint].answered(node, time.monotonic() - started)
            due = max(due + period, started)  # A delayed worker does not send extra requests to catch up.

    async def _pause(self, until: float) -> None:
        """Sleep until a monotonic time, or until the generator is stopped."""
        remaining = until - time.monotonic()
        if remaining > 0:
            try:
                async with asyncio.timeout(remaining):
                    await self._stopping.wait()
            except TimeoutError:
                pass

    def _report(self, since: float) -> float:
        """Print the interval that started at `since`, start a new one, and return the current time."""
        at = time.monotonic()
        emit(Sample(at, at - since, self._interval_counts))
        for endpoint, counts in self._interval_counts.items():
            self._total_counts[endpoint].add(counts)
        self._interval_counts = {endpoint: RequestCounts() for endpoint in self._plan.endpoints}
        return at


def emit(sample: Sample) -> None:
    sys.stdout.write(json.dumps(sample.to_json()) + "\n")
    sys.stdout.flush()


async def generate(plan: TrafficPlan) -> None:
    generator = Generator(plan)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, generator.end)
    loop.add_reader(sys.stdin.fileno(), end_at_eof, loop, generator)
    await generator.run()


def end_at_eof(loop: asyncio.AbstractEventLoop, generator: Generator) -> None:
    """Stop the generator when its standard input is closed, which also happens when the parent process dies."""
    if not os.read(sys.stdin.fileno(), 4096):
        loop.remove_reader(sys.stdin.fileno())
        generator.end()


def parse(arguments: Iterable[str] | None = None) -> TrafficPlan:
    """Build a plan from command-line arguments, by default from those of this process."""
    parser = argparse.ArgumentParser(description="Send HTTP requests and count the responses.")
    parser.add_argument("--endpoints", required=True, help="where to send requests, as IP:PORT,IP:PORT,…")
    parser.add_argument("--concurrency", type=int, default=8, help="requests at a time, per endpoint")
    parser.add_argument("--rate", type=float, default=100.0, help="requests per second per endpoint; 0 for no limit")
    parser.add_argument("--interval", type=float, default=0.2, help="seconds between two lines of output")
    parser.add_argument("--duration", type=float, default=600.0, help="seconds after which the generator exits")
    parser.add_argument("--keep", action="store_true", help="reuse connections until the server closes them")
    parser.add_argument("--answer-timeout", type=float, default=ANSWER_TIMEOUT_S, help="seconds to wait for a response")
    options = parser.parse_args(None if arguments is None else list(arguments))
    return TrafficPlan(
        endpoints=tuple(options.endpoints.split(",")),
        concurrency=options.concurrency,
        rate=options.rate,
        interval_s=options.interval,
        duration_s=options.duration,
        keep=options.keep,
        answer_timeout_s=options.answer_timeout,
    )


if __name__ == "__main__":
    uvloop.run(generate(parse()))
