"""Opens gale's HTTP ports, and provides the read-only handlers that all daemons share.

The loopback address always uses plain HTTP, so that local programs need no certificate.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Generic, TypeVar
from urllib.parse import urlsplit

from gale.errors import HostError
from gale.net.listener import LimitedListener
from gale.runtime.log import Refusals
from gale.web.http import BOUNDS, Handler, Http, Request, Response

if TYPE_CHECKING:
    from gale.net.tls import Credentials

LOOPBACK = "127.0.0.1"
FRESH_S = 1.0
READS = ("GET", "HEAD")

T = TypeVar("T")


class CachedResult(Generic[T]):
    """A CachedResult is computed at most once a second, and shared between all requests."""

    def __init__(self, make: Callable[[], Awaitable[T]]) -> None:
        self._make = make
        self._made: asyncio.Future[T] | None = None
        self._begun_s = float("-inf")

    async def get(self) -> T:
        now_s = asyncio.get_running_loop().time()
        if self._made is None or (self._made.done() and now_s - self._begun_s >= FRESH_S):
            self._begun_s, self._made = now_s, asyncio.ensure_future(self._make())
        return await asyncio.shield(self._made)


async def read(request: Request, paths: Mapping[str, Handler]) -> Response:
    """Answer a GET or HEAD request."""
    handler = paths.get(request.path)
    if handler is None:
        return Response(f"no such path; the paths are {', '.join(paths)}\n", 404)
    if request.method not in READS:
        return Response("this path accepts only GET and HEAD\n", 405, headers={"allow": ", ".join(READS)})
    return await handler(request)


async def alive(request: Request) -> Response:
    """Answer /healthz. Any response proves that the event loop runs."""
    return Response("ok\n")


def readiness(reasons: Sequence[str], ready: str) -> Response:
    """Return the response of /readyz: 503 with a line for each reason, or 200 with the line `ready`."""
    if reasons:
        return Response("".join(f"{reason}\n" for reason in reasons), 503)
    return Response(f"{ready}\n")


def resolve_web_addresses(address: str, private: str) -> tuple[str, ...]:
    """Return the addresses that `web.address` stands for. `private` is this machine's private address."""
    if address == "off":
        return ()
    if address == "loopback":
        return (LOOPBACK,)
    return tuple(dict.fromkeys((LOOPBACK, private if address == "private" else address)))


def create_listeners(
    at: Iterable[str], port: int, refusals: Refusals, credentials: "Credentials | None"
) -> Iterator[LimitedListener]:
    """Bind one listener for each address, without serving yet. Raises HostError."""
    for address in at:
        try:
            listener = socket.create_server((address, port), backlog=128)
        except OSError as error:
            raise HostError(f"web.address: cannot listen on {address}:{port}: {error.strerror}") from error
        context = credentials.optional_client_auth_context if credentials and address != LOOPBACK else None
        yield LimitedListener(
            listener, BOUNDS, refusals, context, tls_optional=bool(credentials and credentials.optional)
        )


def start_listeners(listeners: Iterable[LimitedListener], handler: Handler, names: Iterable[str] = ()) -> None:
    """Start serving. Without TLS, requests must name this machine by an address, its host name or one of `names`."""
    plain = require_known_host(handler, own_names(socket.gethostname(), names))
    for listener in listeners:
        listener.open(partial(_serve, Http(handler), Http(plain)))


async def _serve(
    secure: Http, plain: Http, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str
) -> None:
    await (secure if writer.get_extra_info("ssl_object") else plain).serve(reader, writer, source)


def own_names(host: str, more: Iterable[str] = ()) -> frozenset[str]:
    """Return this machine's names in lower case. Its mDNS name is the first part of its host name with ".local"."""
    return frozenset(name.lower() for name in ("localhost", host, f"{host.partition('.')[0]}.local", *more))


def require_known_host(handler: Handler, names: Container[str]) -> Handler:
    """Wrap a handler so that it refuses unknown host names.

    Otherwise another site could read gale's pages through a visitor's browser, by DNS rebinding. A request without a
    Host header does not come from a browser, and is accepted.
    """

    async def answer(request: Request) -> Response:
        host = request.headers.get("host")
        if host is None or is_known_host(host, names):
            return await handler(request)
        what = "the Host header must be this machine's address, its host name or a name in web.names"
        return Response(f"{what}, and not {host[:80]!r}\n", 421)

    return answer


def is_known_host(host: str, names: Container[str]) -> bool:
    """Return whether a Host header, which may include a port, is an IP address or one of `names`."""
    try:
        name = (urlsplit(f"//{host}").hostname or "").removesuffix(".")
        return name in names or bool(ipaddress.ip_address(name))
    except ValueError:
        return False
