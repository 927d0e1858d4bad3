"""Sends and verifies the bytes of one end of a connection. Every byte follows from the connection's number."""

import asyncio
import ctypes
import hashlib
import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager

from e2e.chaos.records import OK, OPEN, Connection, End
from gale_lab import netns

LIBC = ctypes.CDLL(None, use_errno=True)
MARK = b"\xffchaos\xff\x00"
TAG_BYTES = len(MARK) + 8
TAG_EVERY = 100


class WrongBytesError(Exception):
    """This error is raised when an end receives something that its peer has not sent."""


def socket_in(namespace: str, family: int, kind: int = socket.SOCK_STREAM, protocol: int = 0) -> socket.socket:
    """Create a non-blocking socket in a namespace. `netns.inside` would need a thread for every connection."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    target = os.open(f"{netns.NAMESPACES}/{namespace}", os.O_RDONLY)
    try:
        if LIBC.setns(target, netns.CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {namespace}")
        return socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
    finally:
        LIBC.setns(home, netns.CLONE_NEWNET)
        os.close(home)
        os.close(target)


def tag(number: int) -> bytes:
    return MARK + number.to_bytes(8)


def tagged_number(data: bytes) -> int | None:
    """Return the number in the first tag of some data, or None if it has no complete tag."""
    start = data.find(MARK)
    return int.from_bytes(data[start + len(MARK) : start + TAG_BYTES]) if 0 <= start <= len(data) - TAG_BYTES else None


def content(number: int, step: int, size: int) -> bytes:
    """Return the bytes of one step. They contain many tags, so that a single packet reveals its connection."""
    data = bytearray(hashlib.shake_128(b"%d/%d" % (number, step)).digest(size))
    own = tag(number)
    for start in range(0, size - TAG_BYTES, TAG_EVERY):
        data[start : start + TAG_BYTES] = own
    return bytes(data)


def first_to_close(number: int) -> str:
    return "client" if number % 2 else "server"


class Stream:
    """A Stream is the socket of one end, and records in `end` what happens to it."""

    def __init__(self, sock: socket.socket, end: End) -> None:
        self.socket = sock
        self.end = end
        self._loop = asyncio.get_running_loop()

    @contextmanager
    def recording_outcome(self) -> Iterator[None]:
        """Close the socket after the block. After an error it sends a reset, which cannot look like a proper end."""
        outcome = OPEN
        try:
            yield
            outcome = OK
        except (OSError, EOFError, WrongBytesError) as error:
            outcome = type(error).__name__
            if type(error) is OSError:
                outcome = os.strerror(error.errno or 0)
        finally:
            if outcome != OK:
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.socket.close()
            if outcome != OPEN:
                self.end.outcome, self.end.ended = outcome, time.time()

    async def send(self, data: bytes) -> None:
        await self._loop.sock_sendall(self.socket, data)
        self.end.sent += len(data)

    async def receive(self, size: int) -> bytes:
        """Return what arrives next, up to `size` bytes."""
        data = await self._loop.sock_recv(self.socket, size)
        self.end.received += len(data)
        self.end.last_received = time.time()
        return data

    async def read(self, size: int, expected: bytes | None = None) -> bytes:
        data = b""
        while len(data) < size:
            if not (part := await self.receive(size - len(data))):
                raise EOFError
            data += part
            if expected is not None and not expected.startswith(data):
                raise WrongBytesError
        return data

    async def expect(self, data: bytes) -> None:
        await self.read(len(data), data)

    async def expect_close(self) -> None:
        if await self.receive(1):
            raise WrongBytesError

    async def follow_plan(self, role: str, connection: Connection) -> None:
        """Play the client's or the server's part. The client sends the connection's tag before its first data."""
        for index, step in enumerate(connection.plan):
            self.end.step = index
            data = content(connection.number, index, step.size)
            if step.sender != role:
                await (self.expect(data) if data else self.expect_close())
                continue
            if step.pause_s:
                await asyncio.sleep(step.pause_s)
            if data:
                await self.send(tag(connection.number) + data if index == 0 else data)
            else:
                self.socket.shutdown(socket.SHUT_WR)
        self.end.step += 1
        if role != first_to_close(connection.number):
            await self.expect_close()
