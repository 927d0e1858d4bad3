"""Runs one check (core/services/check.py), for gale-node and for load balancers.

A check leaves no error behind at the server: a bare connection never reaches the program, and others end in order.
"""

import asyncio
import os
import re
import socket
import ssl
import struct
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import cache, partial
from http import HTTPStatus
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

import h11

from gale.config.text import printable
from gale.core.redaction import REDACTED, program_of
from gale.core.services.check import ADDRESS, Check, has_status, header_table
from gale.net.ping import ping
from gale.net.source_ports import SourcePorts
from gale.net.subprocesses import run_command

HERE = "127.0.0.1"
LINE_MAX, RESPONSE_MAX = 64 * 1024, 1 << 20
SENT_AS_WRITTEN = "!$%&'()*+,/:;=?@[]~"
SECRET_MIN = 4  # characters; a shorter value would also match ordinary words
CLOSE_TIMEOUT_S = 0.25  # for the rest of an answer, and for the end of TLS
RESET_AT_CLOSE = struct.pack("ii", 1, 0)  # for SO_LINGER
PROXY_LOCAL = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"  # version 2: a connection without a client


@dataclass(frozen=True, slots=True)
class Result:
    problem: str = ""  # empty: the check has passed
    drain: bool = False  # the answer is one of `drain_status`


async def probe(
    check: Check, timeout_s: float, address: str = HERE, source: SourcePorts | None = None, proxied: bool = False
) -> Result:
    """Never raises. `timeout_s`: unless the check has its own. `source`: of a load balancer; gale-node has none.

    `proxied`: the server expects a PROXY header.
    """
    timeout_s = check.timeout_ms / 1_000 or timeout_s
    try:
        async with AsyncExitStack() as cleanup, asyncio.timeout(timeout_s):
            return await _Probe(check, str(address), source, proxied, cleanup).run()
    except TimeoutError:
        problem = f"no answer within {timeout_s:.3g} s"
    except ssl.SSLCertVerificationError as error:
        problem = f"its certificate is refused: {error.verify_message}; verify = false takes any"
    except ssl.SSLError as error:
        problem = f"no TLS: {error.reason or error}"
    except OSError as error:
        repeats_address = error.errno and str(error.strerror).startswith("Connect call")
        problem = os.strerror(error.errno or 0) if repeats_address else error.strerror or str(error)
        if check.command:
            problem = (
                f"{program_of(check.command)}: {'no such command' if isinstance(error, FileNotFoundError) else problem}"
            )
    except h11.LocalProtocolError:  # its text quotes the value
        problem = "it cannot be asked: HTTP does not allow its URL or one of its headers"
    except Exception as error:  # whatever a server or a library does, the program goes on
        problem = f"it cannot be asked: {error}"
    return Result(printable(problem or "the connection was closed"))


@dataclass(frozen=True, slots=True)
class _Probe:
    check: Check
    address: str
    source: SourcePorts | None
    proxied: bool
    cleanup: AsyncExitStack  # runs when the result is known, outside the timeout

    async def run(self) -> Result:
        check = self.check
        if check.http:
            return await self._http_check(check.url(self.address))
        if check.command:
            code, _ = await run_command(tuple(word.replace(ADDRESS, self.address) for word in check.command))
            return Result(printable(f"{program_of(check.command)} ended with code {code}") if code else "")
        if check.ping:
            await ping(self.address, self.source.address if self.source else "")
        elif check.tls:
            await self._open(check.tls, self.address, secure=True)
        else:
            (await self._connect(check.tcp, bare=True)).close()
        return Result()

    async def _connect(self, port: int, bare: bool = False) -> socket.socket:
        """`bare`: the kernel holds the handshake's last ACK back, and sends a reset in its place."""
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        connection = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            if bare:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
            if self.source:
                self.source.bind(connection)
            await asyncio.get_running_loop().sock_connect(connection, (self.address, port))
        except BaseException:
            connection.close()
            raise
        return connection

    async def _open(self, port: int, host: str, secure: bool) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Load balancers connect to the node, whatever the URL's host is."""
        check, context, name = self.check, None, None
        by_url = bool(check.http) and not check.has_path and not self.source
        if secure:
            verify = by_url if check.verify is None else check.verify
            context = await asyncio.to_thread(_verifying_context) if verify else _unverified_context()
            name = urlsplit(f"//{check.host}").hostname or host
        opening = partial(asyncio.open_connection, limit=LINE_MAX)
        reader, writer = await (opening(host, port) if by_url else opening(sock=await self._connect(port)))
        self.cleanup.callback(writer.transport.abort)
        if self.proxied:
            writer.write(PROXY_LOCAL)
        if context:
            await writer.start_tls(context, server_hostname=name)
        self.cleanup.push_async_callback(_with_close_timeout, writer.wait_closed)
        self.cleanup.callback(writer.close)
        return reader, writer

    async def _http_check(self, url: SplitResult) -> Result:
        """No proxy is asked, and no redirect followed: it may lead back here through the load balancers."""
        secure, http = url.scheme == "https", h11.Connection(h11.CLIENT)
        reader, writer = await self._open(url.port or (443 if secure else 80), url.hostname or "", secure)
        request = self._request(url)
        writer.write(http.send(request) + http.send(h11.EndOfMessage()))
        while True:
            try:
                line = await reader.readline()
            except ValueError:
                return Result("not an HTTP answer: a line without an end")
            # The status line alone decides: health pages made by shell scripts have headers that h11 refuses.
            text = _without_echo(line.decode("latin-1"), request)[:100].rstrip()
            status = re.match(r"HTTP/\d(?:\.\d)? (([1-9]\d\d)\b.*)", text)
            if status is None:
                return Result(f"not an HTTP answer: {text!r}")
            if (code := int(status[2])) >= HTTPStatus.OK:
                break
            while (await reader.readline()).strip():
                pass
        http.receive_data(line)
        self.cleanup.push_async_callback(_with_close_timeout, partial(_read_rest, http, reader))
        drain = has_status(self.check.drain_status, code)
        well = has_status(self.check.status, code) and not drain
        return Result("" if well else f"the answer is {printable(status[1])}", drain)

    def _request(self, url: SplitResult) -> h11.Request:
        login, _, host = url.netloc.rpartition("@")
        usual = {
            "Host": self.check.host or host.encode("idna").decode(),
            "User-Agent": "gale-lb" if self.source else "gale-node",
            "Accept": "*/*",
            "Connection": "close",
        }
        if login:
            usual["Authorization"] = f"Basic {b64encode(unquote_to_bytes(login + ':' * (':' not in login))).decode()}"
        named = (usual | header_table(self.check.headers)).items()
        headers = {name.lower(): (name.encode(), text.encode()) for name, text in named}
        target = quote((url.path or "/") + (url.query and f"?{url.query}"), safe=SENT_AS_WRITTEN)
        return h11.Request(method=self.check.method, target=target, headers=list(headers.values()))


def _without_echo(line: str, request: h11.Request) -> str:
    """Return a server's first line without the query or a header that it repeats, because reasons are public."""
    query = request.target.partition(b"?")[2]
    sent = [query, unquote_to_bytes(query), *(value for name, value in request.headers if name != b"host")]
    start = len("HTTP/1.1 200") if line.startswith("HTTP/") else 0
    rest = line[start:]
    for value in sent:
        if len(value) >= SECRET_MIN:
            rest = rest.replace(value.decode("latin-1"), REDACTED)
    return line[:start] + rest


async def _read_rest(http: h11.Connection, reader: asyncio.StreamReader) -> None:
    """A connection that is closed with unread data is reset, and servers log that."""
    size = 0
    while size < RESPONSE_MAX and http.their_state in (h11.SEND_RESPONSE, h11.SEND_BODY):
        if http.next_event() is h11.NEED_DATA:
            http.receive_data(data := await reader.read(LINE_MAX))
            size += len(data)
        else:
            await asyncio.sleep(0)  # thousands of small chunks must not hold the loop


async def _with_close_timeout(work: Callable[[], Awaitable[None]]) -> None:
    with suppress(OSError, h11.ProtocolError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await work()


@cache
def _verifying_context() -> ssl.SSLContext:
    return ssl.create_default_context()


@cache
def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT")  # OpenSSL's, as clients have them; Python offers fewer
    return context
