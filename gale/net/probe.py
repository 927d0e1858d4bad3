"""Runs one health check, as defined in core/config/check.py, for gale-node or for a load balancer.

A check must not cause errors in the server's log. A plain TCP check is reset before the server can accept it, and all
other checks close their connection cleanly.
"""

import asyncio
import errno
import os
import re
import secrets
import socket
import ssl
import struct
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from http import HTTPStatus
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

import h11
import structlog

from gale.config.text import printable
from gale.core.config.check import ADDRESS, Check, has_status, header_table
from gale.core.config.check_protocols import mysql
from gale.core.health.checks.causes import ALIVE, COMMAND_FAILED, NO_ANSWER, cause_of
from gale.core.text.redaction import REDACTED, program_of
from gale.net.dialogue import ANSWER_MAX, Dialogue, body_problem
from gale.net.ping import ping
from gale.net.source_ports import SourcePorts
from gale.net.streams import write
from gale.net.subprocesses import run_command

log = structlog.get_logger()

HERE = "127.0.0.1"
LINE_MAX, RESPONSE_MAX = 64 * 1024, 1 << 20
INTERIM_LINES_MAX = 1_000
SENT_AS_WRITTEN = "!$%&'()*+,/:;=?@[]~"
SECRET_MIN = 4  # Shorter values are not redacted, because they would also match ordinary words.
CLOSE_TIMEOUT_S = 0.25  # This limits reading the rest of a response, and the TLS shutdown.
ICMP_WAIT_S = 0.02  # A report of a closed UDP port may arrive this much later than the reply to a ping.
RESET_AT_CLOSE, ORDERLY_CLOSE = struct.pack("ii", 1, 0), struct.pack("ii", 0, 0)  # for SO_LINGER
# This header of PROXY protocol version 2 says that the connection has no client behind it.
PROXY_LOCAL = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"
SERVERS_MAX = 10_000  # gale remembers this many databases that need TLS, and as many that delay logins.
LOGIN_PATIENCE_S = 15.0  # A delayed login may take this much longer than expected.
LOGIN_DELAY_MIN_S = 1.0  # connection_control allows no shorter delay.
KEEPALIVE_S = 5
LOGIN_DELAYED = (
    "MySQL delays this user's login, as connection_control does after failed ones: it must work without a password"
)
LOCAL_ERRORS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EPERM}
    | {errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EAFNOSUPPORT}
)
"""With these errors, this machine has lacked a resource, a permission or an address, and has asked no server."""
NO_ROUTE_ERRORS = frozenset({errno.EINVAL, errno.EACCES, errno.ENETDOWN, errno.EHOSTDOWN})
"""These come from a route or a link, although their texts do not say "unreachable"."""

# These databases have refused a login without TLS and then accepted one with TLS. The keys are the source address, the
# server's address, and the check.
_tls_servers = set[tuple[str, str, Check]]()


@dataclass(frozen=True, slots=True)
class Result:
    """A Result is the outcome of one check."""

    problem: str = ""  # This is empty if the check has passed.
    drain: bool = False  # This is true if the HTTP status is listed in `drain_status`.
    error_number: int = field(default=0, compare=False)  # This is the errno of a failed system call, or ETIMEDOUT.
    skipped: bool = field(default=False, compare=False)  # This machine was in no position to run the check.
    refusal: str = field(default="", compare=False)  # The check has passed, although its login was refused.

    @property
    def has_run(self) -> bool:
        """Return whether the result says anything about the server."""
        return not self.skipped and self.error_number not in LOCAL_ERRORS

    @property
    def was_answered(self) -> bool:
        """Return whether the server is known to have responded, if only with a refusal or an error."""
        is_silence = bool(self.problem) and cause_of(self.problem) in (NO_ANSWER, COMMAND_FAILED)
        return self.has_run and not is_silence and self.error_number not in NO_ROUTE_ERRORS


@dataclass(slots=True)
class _DelayedLogin:
    """A _DelayedLogin is a login that has outlasted its check at a MySQL server that works."""

    task: asyncio.Task[Result]
    started_s: float
    took_s: float = 0.0
    was_answered: bool = False  # The delay has ended with the server's answer, and not with a timeout or a reset.


# The keys are the source address, the server's address, and the check.
_delayed_logins: dict[tuple[str, str, Check], _DelayedLogin] = {}


async def probe(
    check: Check, timeout_s: float, address: str = HERE, source: SourcePorts | None = None, proxy_version: int = 0
) -> Result:
    """Run a check against an address, and return its result. This function never raises.

    `timeout_s` applies unless the check has a timeout of its own. `source` provides a load balancer's source address
    and ports, and is None in gale-node. `proxy_version` is that of the PROXY header that the server expects, or 0.

    A database that asks for TLS gets a second attempt with it. It logs every refused login, so later checks begin
    with TLS for as long as that works.
    """

    async def attempt(dialogue: Dialogue) -> Result:
        run = _Probe(check, str(address), source, proxy_version, AsyncExitStack(), dialogue)
        result_of = _mysql_result_of if check.protocol == "mysql" else _result_of
        result = await result_of(run, check.timeout_ms / 1_000 or timeout_s)
        was_turned_away = result.problem and dialogue.was_turned_away(result.error_number == errno.ETIMEDOUT)
        if was_turned_away or result.problem == LOGIN_DELAYED:
            return replace(result, problem=f"{ALIVE}: {result.problem}")
        return result

    server = source.address if source else "", str(address), check
    with_tls = bool(check.protocol) and server in _tls_servers
    result = await attempt(first := Dialogue(check, with_tls))
    if with_tls and result.problem and LOGIN_DELAYED not in result.problem:
        _tls_servers.discard(server)
    elif first.wants_tls and not (with_tls or check.tls or (second := await attempt(Dialogue(check, True))).problem):
        if len(_tls_servers) >= SERVERS_MAX:
            _tls_servers.clear()
        _tls_servers.add(server)
        return second
    return result


async def _mysql_result_of(run: "_Probe", timeout_s: float) -> Result:
    """Run a MySQL check, and allow for connection_control, which delays each failed login of a user by a second more.

    The server keeps such a connection until the delay is over, even if the client has left. So the login stays open,
    and until it is answered, checks only test the port. They cannot read the greeting, because that counts as a failed
    login too. A server that hangs differs in that it does not answer the login of a new user either.
    """
    key = run.source.address if run.source else "", run.address, run.check
    while_delayed = Result(LOGIN_DELAYED if run.check.user else "")
    last = _delayed_logins.get(key)
    if last and not last.task.done():
        port = await probe(Check(tcp=run.check.probed_port), timeout_s, run.address, run.source)
        return port if port.problem else while_delayed
    _delayed_logins.pop(key, None)

    deadline = asyncio.timeout(None)
    login = _DelayedLogin(asyncio.create_task(_result_of(run, timeout_s, deadline)), time.monotonic())

    def expire_in(seconds: float) -> None:
        with suppress(RuntimeError):  # The login has ended already.
            deadline.reschedule(asyncio.get_running_loop().time() + seconds)

    def record(task: asyncio.Task[Result]) -> None:
        login.took_s = time.monotonic() - login.started_s
        if not (task.cancelled() or run.dialogue.may_be_delayed) and login.took_s >= LOGIN_DELAY_MIN_S:
            login.was_answered = bool(run.check.user) or not task.result().problem
        if run.dialogue.wants_tls and _delayed_logins.get(key) is login and not run.check.tls:
            _tls_servers.add(key)  # Only a login that succeeds ends the delays.

    login.task.add_done_callback(record)
    try:
        await asyncio.wait([login.task], timeout=timeout_s)
        is_late = run.dialogue.may_be_delayed and not login.task.done()
        is_delayed = is_late and ((last and last.was_answered) or await _answers_new_user(run, timeout_s))
        if not is_delayed:
            expire_in(0)
            return await login.task
    except asyncio.CancelledError:
        login.task.cancel()
        raise
    # After a start of gale, the delay may be hours already. Each login that is given up leaves a connection behind.
    expire_in(LOGIN_PATIENCE_S + (last.took_s * (1.25 if last.was_answered else 8) if last else 0))
    if len(_delayed_logins) >= SERVERS_MAX:
        _delayed_logins.pop(next(iter(_delayed_logins))).task.cancel()
    _delayed_logins[key] = login
    if not last and not run.check.user:
        log.warning(
            "MySQL delays the check's login, as connection_control does: gale notices late if it hangs or is full",
            address=run.address,
            remedy="set the check's user to an account without a password",
        )
    return while_delayed


async def _answers_new_user(run: "_Probe", timeout_s: float) -> bool:
    """Return whether MySQL answers a login in time if the user is new. It remembers each name, so this must be rare."""
    dialogue = Dialogue(run.check, steps=mysql("", False, f"gale-{secrets.token_hex(4)}"))
    return not (await _result_of(replace(run, cleanup=AsyncExitStack(), dialogue=dialogue), timeout_s)).problem


async def _result_of(run: "_Probe", timeout_s: float, deadline: asyncio.Timeout | None = None) -> Result:
    """Run a probe within its time, or until the caller's deadline, and word whatever goes wrong."""
    check, error_number = run.check, 0
    try:
        async with run.cleanup, deadline or asyncio.timeout(timeout_s):
            return await run.run()
    except TimeoutError:
        problem = run.dialogue.unfinished() or f"no answer within {timeout_s:.3g} s"
        error_number = errno.ETIMEDOUT
    except ssl.SSLCertVerificationError as error:
        problem = f"its certificate is refused: {error.verify_message}; verify = false takes any"
    except ssl.SSLError as error:
        problem = f"no TLS: {error.reason or error}"
    except OSError as error:
        error_number = error.errno or 0
        repeats_address = error.errno and str(error.strerror).startswith("Connect call")
        problem = os.strerror(error.errno or 0) if repeats_address else error.strerror or str(error)
        if check.command:
            problem = "no such command" if isinstance(error, FileNotFoundError) else problem
            return Result(printable(f"{program_of(check.command)}: {problem}"), skipped=True)
    except h11.LocalProtocolError:  # Its text would quote the value, which may be a secret.
        problem = "it cannot be asked: HTTP does not allow its URL or one of its headers"
    except Exception as error:  # No behaviour of a server or a library may stop the program.
        problem = f"it cannot be asked: {error}"
    return Result(printable(problem or "the connection was closed"), error_number=error_number)


@dataclass(frozen=True, slots=True)
class _Probe:
    """A _Probe is one run of a check."""

    check: Check
    address: str
    source: SourcePorts | None
    proxy_version: int
    cleanup: AsyncExitStack  # These callbacks run once the result is known, outside the timeout.
    dialogue: Dialogue

    async def run(self) -> Result:
        """Run the check by its kind. Network errors are raised, and `_result_of` turns them into results."""
        check = self.check
        if check.http:
            return await self._http_check(check.url(self.address))
        if check.command:
            code, _ = await run_command(tuple(word.replace(ADDRESS, self.address) for word in check.command))
            return Result(printable(f"{program_of(check.command)} ended with code {code}") if code else "")
        if check.ping:
            await ping(self.address, self.source.address if self.source else "")
        elif check.udp:
            return await self._udp_check()
        elif check.is_bare:
            (await self._connect(check.tcp, bare=True)).close()
        else:
            return await self._tcp_check()
        return Result()

    async def _tcp_check(self) -> Result:
        """Run the steps over TCP or TLS."""
        check = self.check
        reader, writer = await self._open(check.probed_port, self.address, secure=bool(check.tls))
        self.cleanup.push_async_callback(_with_close_timeout, partial(_close_in_order, reader, writer, self.dialogue))
        try:
            start_tls = partial(writer.start_tls, _unverified_context()) if check.protocol else None
            problem = await self.dialogue.run(partial(write, writer), reader.read, start_tls)
        except asyncio.CancelledError:
            if check.protocol == "mysql":
                writer.transport.abort()
            raise
        if check.protocol == "mysql" and not writer.is_closing():
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, ORDERLY_CLOSE)
        return Result(problem, refusal="" if problem else self.dialogue.refusal())

    async def _udp_check(self) -> Result:
        """Run the steps over UDP, where each `send` and each answer is one datagram.

        A check that expects nothing fails if the node reports the port as closed. A dead machine reports nothing, so a
        load balancer also requires a reply to a ping.
        """
        steps = self.check.dialogue
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as connection:
            if self.source:
                self.source.bind(connection)
            connection.connect((self.address, self.check.udp))
            if not steps:
                connection.send(b"")
            problem = await self.dialogue.run(
                connection.send, partial(asyncio.get_running_loop().sock_recv, connection)
            )
            if not any(step.expects for step in steps):
                if self.source:
                    await ping(self.address, self.source.address)
                await asyncio.sleep(ICMP_WAIT_S)
                if error_number := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(error_number, os.strerror(error_number))
        return Result(problem)

    async def _connect(self, port: int, bare: bool = False) -> socket.socket:
        """Open a TCP connection to the node.

        With `bare`, the kernel holds back the final ACK of the handshake, and sends a reset in its place on close.
        """
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        connection = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            if bare:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            # Once a stalled MySQL runs again, it counts each check that has given up as a broken handshake, and
            # blocks this address. It cannot learn the address of a connection that was reset.
            if bare or self.check.protocol == "mysql":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
            if self.check.protocol == "mysql":  # A delayed login must outlast firewalls, and notice a reboot.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                    connection.setsockopt(socket.IPPROTO_TCP, option, KEEPALIVE_S)
            if self.source:
                self.source.bind(connection)
            await _connect_socket(connection, self.address, port)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _open(self, port: int, host: str, secure: bool) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream, send the PROXY header if one is expected, and start TLS if `secure` is set.

        A load balancer always connects to the node's address. Only gale-node connects to the host in a URL.
        """
        check, context, name = self.check, None, None
        by_url = bool(check.http) and not check.has_path and not self.source
        if secure:
            verify = by_url if check.verify is None else check.verify
            context = await asyncio.to_thread(_verifying_context) if verify else _unverified_context()
            name = urlsplit(f"//{check.host}").hostname or host
        opening = partial(asyncio.open_connection, limit=LINE_MAX)
        reader, writer = await (opening(host, port) if by_url else opening(sock=await self._connect(port)))
        self.cleanup.callback(writer.transport.abort)
        self.dialogue.connected = True
        if self.proxy_version:
            write(writer, _text_header(writer) if self.proxy_version == 1 else PROXY_LOCAL)
        if context:
            await writer.start_tls(context, server_hostname=name)
        self.cleanup.push_async_callback(_with_close_timeout, writer.wait_closed)
        self.cleanup.callback(writer.close)
        return reader, writer

    async def _http_check(self, url: SplitResult) -> Result:
        """Send an HTTP request, and evaluate the response's status and body.

        The check uses no proxy and follows no redirect, because either could lead back through the load balancers.
        """
        secure, http = url.scheme == "https", h11.Connection(h11.CLIENT)
        reader, writer = await self._open(url.port or (443 if secure else 80), url.hostname or "", secure)
        request = self._request(url)
        write(writer, http.send(request) + http.send(h11.EndOfMessage()))
        interim_lines = 0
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
            while line.strip():
                if (interim_lines := interim_lines + 1) > INTERIM_LINES_MAX:
                    return Result(f"not an HTTP answer: its interim responses have more than {INTERIM_LINES_MAX} lines")
                line = await reader.readline()
        http.receive_data(line)
        self.cleanup.push_async_callback(_with_close_timeout, partial(_read_rest, http, reader))
        drain = has_status(self.check.drain_status, code)
        healthy = has_status(self.check.status, code) and not drain
        if healthy and self.check.body:
            return Result(await body_problem(self.check.body, await _read_body(http, reader, line)))
        return Result("" if healthy else f"the answer is {printable(status[1])}", drain)

    def _request(self, url: SplitResult) -> h11.Request:
        """Build the HTTP request. The check's own headers replace the default ones."""
        login, _, host = url.netloc.rpartition("@")
        defaults = {
            "Host": self.check.host or host.encode("idna").decode(),
            "User-Agent": "gale-lb" if self.source else "gale-node",
            "Accept": "*/*",
            "Connection": "close",
        }
        if login:
            credentials = login if ":" in login else f"{login}:"
            defaults["Authorization"] = f"Basic {b64encode(unquote_to_bytes(credentials)).decode()}"
        named = (defaults | header_table(self.check.headers)).items()
        headers = {name.lower(): (name.encode(), text.encode()) for name, text in named}
        target = quote((url.path or "/") + (url.query and f"?{url.query}"), safe=SENT_AS_WRITTEN)
        return h11.Request(method=self.check.method, target=target, headers=list(headers.values()))


def _without_echo(line: str, request: h11.Request) -> str:
    """Redact the query and the header values that a server repeats in its first line, because reasons are public."""
    query = request.target.partition(b"?")[2]
    sent = [query, unquote_to_bytes(query), *(value for name, value in request.headers if name != b"host")]
    start = len("HTTP/1.1 200") if line.startswith("HTTP/") else 0
    rest = line[start:]
    for value in sent:
        if len(value) >= SECRET_MIN:
            rest = rest.replace(value.decode("latin-1"), REDACTED)
    return line[:start] + rest


async def _read_body(http: h11.Connection, reader: asyncio.StreamReader, status_line: bytes) -> bytes:
    """Return the body of the response, or its first ANSWER_MAX + 1 bytes. Raises OSError if the body is broken."""
    raw = bytearray(status_line)
    body = bytearray()
    in_head = True
    try:
        while len(body) <= ANSWER_MAX and http.their_state in (h11.SEND_RESPONSE, h11.SEND_BODY):
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(data := await reader.read(LINE_MAX))
                raw += data
                if len(raw) > RESPONSE_MAX:
                    raise OSError(f"not an HTTP answer: it is longer than {RESPONSE_MAX >> 20} MiB")
            elif isinstance(event, h11.Data):
                body += event.data
                await asyncio.sleep(0)  # Thousands of small chunks must not block the event loop.
            else:
                in_head = False
    except h11.RemoteProtocolError:
        # Health pages made by shell scripts have headers that h11 refuses. Their body ends with the connection.
        while in_head and len(raw) <= LINE_MAX + ANSWER_MAX and (data := await reader.read(LINE_MAX)):
            raw += data
        end_of_head = re.search(rb"\n\r?\n", raw[:LINE_MAX])
        if not in_head or end_of_head is None:
            raise OSError("not an HTTP answer: its body is incomplete") from None
        body = raw[end_of_head.end() :]
    return bytes(body[: ANSWER_MAX + 1])


async def _close_in_order(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, dialogue: Dialogue) -> None:
    """Close this side, and read until the server closes too. Closing with unread data would reset the connection.

    TLS cannot close only one side. There, the check waits only if it has asked the server to close.
    """
    if writer.is_closing() or not (writer.can_write_eof() or dialogue.said_goodbye):
        return
    if writer.can_write_eof():
        writer.write_eof()
    size = 0
    while size < RESPONSE_MAX and (data := await reader.read(LINE_MAX)):
        size += len(data)


async def _read_rest(http: h11.Connection, reader: asyncio.StreamReader) -> None:
    """Read the rest of the response. Closing a connection with unread data resets it, and servers log that."""
    size = 0
    while size < RESPONSE_MAX and http.their_state in (h11.SEND_RESPONSE, h11.SEND_BODY):
        if http.next_event() is h11.NEED_DATA:
            http.receive_data(data := await reader.read(LINE_MAX))
            size += len(data)
        else:
            await asyncio.sleep(0)  # Thousands of small chunks must not block the event loop.


async def _connect_socket(connection: socket.socket, address: str, port: int) -> None:
    """Connect to an IP address. The event loop's `sock_connect` would first have another thread resolve it."""
    loop = asyncio.get_running_loop()
    error_number = connection.connect_ex((address, port))
    if error_number == errno.EINPROGRESS:
        writable = asyncio.Event()
        loop.add_writer(connection.fileno(), writable.set)
        try:
            await writable.wait()
        finally:
            loop.remove_writer(connection.fileno())
        error_number = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if error_number:
        raise OSError(error_number, os.strerror(error_number))


async def _with_close_timeout(work: Callable[[], Awaitable[None]]) -> None:
    with suppress(OSError, h11.ProtocolError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await work()


@cache
def _verifying_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    # These are curl's rules. Python 3.13 adds VERIFY_X509_STRICT, which refuses many private authorities.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


@cache
def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT")  # This is OpenSSL's default list, which clients use too. Python's is shorter.
    return context


def _text_header(writer: asyncio.StreamWriter) -> bytes:
    """Return a PROXY header of version 1 with the check's own addresses, as HAProxy sends it.

    That version has no command LOCAL, and not every server accepts its "PROXY UNKNOWN".
    """
    source, source_port, *_ = writer.get_extra_info("sockname")
    server, server_port, *_ = writer.get_extra_info("peername")
    return f"PROXY TCP{6 if ':' in source else 4} {source} {server} {source_port} {server_port}\r\n".encode()
