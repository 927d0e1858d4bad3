"""Find the server name in a client's first bytes (RFC 8446, 4.1.2 and 5.1; RFC 6066, 3), and match it to a service."""

import re
from collections.abc import Mapping
from typing import TypeVar

LIMIT = 16384
"""A name must end within this many bytes of the start of the connection."""

_Owner = TypeVar("_Owner")
_HOST_NAME = re.compile(rb"([a-z0-9_-]+(\.[a-z0-9_-]+)*)\.?")
_UNFINISHED_HOST_NAME = re.compile(rb"([a-z0-9_-]+\.)*[a-z0-9_-]*")


class _TooFewBytesError(Exception):
    """The answer depends on bytes that have not arrived."""


class _NoNameError(Exception):
    """No further bytes can make this a ClientHello with a valid name."""


class _Message:
    """A Message is the handshake data inside the TLS records of a stream, up to the first invalid record."""

    def __init__(self, stream: bytes) -> None:
        self.data = b""
        self.shortage: type[Exception] = _TooFewBytesError
        while stream:
            length = int.from_bytes(stream[3:5])
            if not b"\x16\x03".startswith(stream[:2]) or (len(stream) >= 5 and not 0 < length <= 1 << 14):
                self.shortage = _NoNameError
                break
            self.data += stream[5 : 5 + length]
            stream = stream[5 + length :]

    def number(self, at: int, size: int, end: int) -> int:
        """Return the number at an offset, which must lie within a structure that ends at `end`."""
        if at + size > end:
            raise _NoNameError
        if at + size > len(self.data):
            raise self.shortage
        return int.from_bytes(self.data[at : at + size])

    def vector(self, at: int, size: int, end: int) -> tuple[int, int]:
        """Return where the content of a vector starts and ends. Its length has `size` bytes."""
        stop = at + size + self.number(at, size, end)
        if stop > end:
            raise _NoNameError
        return at + size, stop


def server_name(stream: bytes, closed: bool = False) -> str | None:
    """Return the name in lower case and without a trailing dot, "" if there is none, or None if more bytes are needed.

    `closed` means that the client's FIN follows these bytes.
    """
    try:
        return _name_in(_Message(stream[:LIMIT]))
    except _NoNameError:
        return ""
    except _TooFewBytesError:
        return "" if closed or len(stream) >= LIMIT else None


def _name_in(message: _Message) -> str:
    if message.number(0, 1, 1) != 1:
        raise _NoNameError
    at, end = message.vector(1, 3, 1 << 32)
    at += 2 + 32  # The version and the random number.
    for size in (1, 2, 1):  # The session ID, the cipher suites and the compression methods.
        _, at = message.vector(at, size, end)
    at, end = message.vector(at, 2, end)
    while True:
        kind = message.number(at, 4, end) >> 16
        start, at = message.vector(at + 2, 2, end)
        if kind == 0:
            return _only_name(message, start, at)


def _only_name(message: _Message, start: int, end: int) -> str:
    """Return the name in a server_name extension, whose list must have exactly one entry."""
    length = end - start - 5
    header = message.number(start, 5, end).to_bytes(5)
    if not 0 < length <= 254 or header != (length + 3).to_bytes(2) + b"\0" + length.to_bytes(2):
        raise _NoNameError
    text = message.data[start + 5 : end].lower()
    if len(text) < length:
        raise message.shortage if _UNFINISHED_HOST_NAME.fullmatch(text) else _NoNameError
    match = _HOST_NAME.fullmatch(text)
    return match[1].decode() if match and len(match[1]) <= 253 else ""


def best_match(name: str, owners: Mapping[str, _Owner]) -> _Owner | None:
    """Return the owner of the name itself, or else that of the longest wildcard that covers it."""
    labels = name.split(".")
    patterns = [name, *(".".join(["*", *labels[count:]]) for count in range(1, len(labels)))]
    return next((owners[pattern] for pattern in patterns if pattern in owners), None)
