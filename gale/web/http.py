"""Serves HTTP/1.1 with h11. Every size and time is limited, because the server shares the event loop with Raft."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from email.utils import formatdate
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, urlsplit

import h11

from gale.net.listener import Bounds
from gale.net.rate_limit import Limits, Sources
from gale.net.streams import write

if TYPE_CHECKING:
    from gale.net.identities import Identity

BOUNDS = Bounds(connections=128, per_source=32, read_ahead=16 * 1024)
RATE_LIMITS = Limits(calls_per_s=50, burst=100, open_per_source=32, open_total=128, connections=128)
HEAD_MAX = 16 * 1024
BODY_MAX = 4 * 1024
READ_S = 5.0  # A whole request must arrive within this time after its first byte.
IDLE_S = 30.0  # A connection may be idle for this long between two requests.
WRITE_S = 30.0  # The client must read a response within this time.
LINGER_S = 1.0
FIELDS_MAX = 10
PIECE = 64 * 1024

TEXT = "text/plain; charset=utf-8"
# These headers forbid loading anything from other origins, framing the page, and reading responses from other origins.
SECURITY_HEADERS = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:;"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}


@dataclass(frozen=True, slots=True)
class Request:
    """A Request is one parsed HTTP request.

    The names of `headers` are in lower case. `who` is the identity in the client's certificate, or None if it has none.
    `source` is the client's address.
    """

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    who: "Identity | None" = None
    source: str = ""


@dataclass(frozen=True, slots=True)
class Response:
    """A Response is one HTTP response. Its body is a text, or a sequence of pieces that are sent in order."""

    body: str | Sequence[bytes]
    code: int = 200
    kind: str = TEXT
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def pieces(self) -> Sequence[bytes]:
        return (self.body.encode(),) if isinstance(self.body, str) else self.body


Handler = Callable[[Request], Awaitable[Response]]


class Http:
    """Http serves the connections of one LimitedListener, and passes each request to a handler."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._sources = Sources(RATE_LIMITS)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
        """Serve one connection until it ends. Raises ValueError if the client is too slow or does not speak HTTP."""
        try:
            await self._serve_connection(reader, writer, source)
            async with asyncio.timeout(WRITE_S):
                writer.close()
                await writer.wait_closed()
        except ConnectionError:
            return  # The client has disconnected in the middle, which is normal.
        except TimeoutError:
            raise ValueError("it does not read the response") from None

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
        """Respond to one request after another, for as long as the connection is kept alive."""
        who = _who(writer)
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_MAX)
        wait_s = READ_S
        while True:
            try:
                async with asyncio.timeout(wait_s) as limit:
                    request = await _request(connection, reader, writer, who, limit)
            except h11.RemoteProtocolError as error:
                await _refuse(connection, reader, writer, str(error), error.error_status_hint)
                raise ValueError(f"not a valid HTTP request: {error}") from None
            except TimeoutError:
                if connection.our_state is h11.IDLE and not connection.trailing_data[0]:
                    return  # The connection is simply idle.
                await _refuse(connection, reader, writer, "the request takes too long", 408)
                raise ValueError("its request takes too long") from None
            if request is None:
                return
            await self._answer(connection, writer, source, request)
            if connection.our_state is not h11.DONE or connection.their_state is not h11.DONE:
                return
            connection.start_next_cycle()
            wait_s = IDLE_S

    async def _answer(
        self, connection: h11.Connection, writer: asyncio.StreamWriter, source: str, request: Request
    ) -> None:
        # A source address that exceeds the rate limit gets its responses later.
        delay_s = self._sources.enter(source, asyncio.get_running_loop().time())
        try:
            await asyncio.sleep(delay_s)
            response = await self._handler(replace(request, source=source))
            await _send(connection, writer, response, whole=request.method != "HEAD")
        finally:
            self._sources.leave(source)


async def _refuse(
    connection: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, reason: str, code: int
) -> None:
    """Respond to an invalid request with an error.

    Further data is read and discarded for a while. Closing a socket with unread data would reset the connection, and
    the client would lose the response.
    """
    if connection.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
        return
    await _send(connection, writer, Response(f"{reason}\n", code, headers={"connection": "close"}))
    if not writer.is_closing() and writer.can_write_eof():
        writer.write_eof()
    with suppress(TimeoutError):
        async with asyncio.timeout(LINGER_S):
            while await reader.read(HEAD_MAX):
                pass


async def _request(
    connection: h11.Connection,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    who: "Identity | None",
    limit: asyncio.Timeout,
) -> Request | None:
    """Read the next request, or return None if the client has closed the connection.

    The first byte moves the deadline `limit` to READ_S from then.
    """
    head: h11.Request | None = None
    body = b""
    begun = False
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            if connection.they_are_waiting_for_100_continue:
                write(writer, connection.send(h11.InformationalResponse(status_code=100, headers=[])) or b"")
            content = await reader.read(HEAD_MAX)
            if content and not begun:
                begun = True
                limit.reschedule(asyncio.get_running_loop().time() + READ_S)
            connection.receive_data(content)
        elif isinstance(event, h11.Request):
            head = event
            if connection.they_are_waiting_for_100_continue:
                _require_small(int(dict(head.headers).get(b"content-length", 0)))
        elif isinstance(event, h11.Data):
            body += event.data
            _require_small(len(body))
        elif isinstance(event, h11.EndOfMessage) and head:
            return _read(head, body, who)
        else:
            return None


def _require_small(body_bytes: int) -> None:
    if body_bytes > BODY_MAX:
        raise h11.RemoteProtocolError(f"a body of more than {BODY_MAX} bytes", error_status_hint=413)


def _read(head: h11.Request, body: bytes, who: "Identity | None") -> Request:
    """Parse a request. Raises h11.RemoteProtocolError.

    A host in the request target takes precedence over the Host header (RFC 9112, section 3.2.2).
    """
    headers = {name.decode("ascii"): value.decode("latin-1") for name, value in head.headers}
    path, _, query_string = head.target.decode("ascii").partition("?")
    try:
        if not path.startswith("/") and (url := urlsplit(path)).netloc:
            headers["host"], path = url.netloc, url.path or "/"
        query = dict(parse_qsl(query_string, max_num_fields=FIELDS_MAX))
    except ValueError as error:
        raise h11.RemoteProtocolError(f"the target is malformed: {error}") from None
    return Request(head.method.decode("ascii"), path, query, headers, body, who)


async def _send(connection: h11.Connection, writer: asyncio.StreamWriter, answer: Response, whole: bool = True) -> None:
    """Send a response in pieces, waiting for the client to read each. Without `whole`, the body is left out."""
    pieces = answer.pieces
    headers = {
        **SECURITY_HEADERS,
        "date": formatdate(usegmt=True),
        "content-type": answer.kind,
        "content-length": str(sum(map(len, pieces))),
        **answer.headers,
    }
    head = h11.Response(status_code=answer.code, headers=list(headers.items()))
    async with asyncio.timeout(WRITE_S):
        write(writer, connection.send(head) or b"")
        for piece in pieces if whole else ():
            for begin in range(0, len(piece), PIECE):
                write(writer, connection.send(h11.Data(data=piece[begin : begin + PIECE])) or b"")
                await writer.drain()
        write(writer, connection.send(h11.EndOfMessage()) or b"")
        await writer.drain()


def _who(writer: asyncio.StreamWriter) -> "Identity | None":
    """Return the identity in the client's certificate, if any. Raises ValueError if it is not one of gale's."""
    tls = writer.get_extra_info("ssl_object")
    certificate = tls.getpeercert(binary_form=True) if tls else None
    if not certificate:
        return None
    from gale.net.tls import identity  # This import costs 10 MB, which a program without TLS can save.

    return identity(certificate)
