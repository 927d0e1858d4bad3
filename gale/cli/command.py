"""Provides the decorators that turn a coroutine into a gale-ctl command, and the options that commands share."""

import asyncio
import functools
import os
import pwd
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource
from google.protobuf.message import Message

from gale.cli.errors import debug_option, one_line_errors, print_error
from gale.cli.output import EXIT_UNHEALTHY, CommandResult, output_option, print_result, with_options
from gale.cli.progress import progress
from gale.cli.wording import Wording
from gale.core.status.names import RAFT_ADDRESS, short_names
from gale.core.text.host_port import host_of
from gale.core.text.names import is_name
from gale.dataplane.host.interface_lock import is_gale_lb_running
from gale.errors import ConfigError, ErrorKind, GaleError, NotUpError, RemoteError
from gale.installed.installation import installation
from gale.linux.container import has_just_started_gale_lb
from gale.rpc.client import OperatorLink, Server, operator_link
from gale.rpc.patience import PATIENCE_S, patiently
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

if TYPE_CHECKING:
    from gale.net.tls import Credentials

SOCKET = Path("/run/gale/lb.sock")
API_PORT = 5555
TIMEOUT_S = 3.0
WATCH_S = 2.0
_COMPLETE_WITHIN_S = 1.0
NOT_REPEATABLE = frozenset({"HandOver", "RemoveLoadBalancer", "RenewKey", "RestoreBackup", "UndoConfig"})
"""These calls would have another effect the second time. They are repeated only if they are known to have had none."""

Part = Mapping[str, Any]
"""A Part is one load balancer's share of a response. It has an "address", and an "error" if it did not answer."""


class Session:
    """A Session is one command's connection to a load balancer.

    It repeats a call that fails for a temporary reason, for up to `patience_s`. With `is_local`, that includes a
    gale-lb that runs on this machine but does not answer yet.
    """

    def __init__(
        self,
        link: OperatorLink,
        timeout_s: float,
        watched: bool = False,
        output: str = "json",
        patience_s: float = 0.0,
        is_local: bool = False,
    ) -> None:
        self._link = link
        self._output = output
        self._is_local = is_local
        self.timeout_s = timeout_s
        self.patience_s = patience_s
        # This is true if --watch repeats the command.
        self.watched = watched
        # A repeated command can store a reading here, to compare it with the next one.
        self.last_reading: Any = None
        # If this is set, it is shown the next request before that is sent (confirm.py).
        self.review: Callable[[Any], Awaitable[None]] | None = None

    async def ask(self, method: str, request: Message | Iterator[Message]) -> Any:
        """Call a method of the management API. Raises RemoteError."""
        if review := self.review:
            self.review = None
            await review(request)
        pieces = [] if isinstance(request, Message) else list(request)
        attempts = 0

        def call() -> Awaitable[Any]:
            nonlocal attempts
            attempts += 1
            return self._link.ask(method, request if isinstance(request, Message) else iter(pieces), self.timeout_s)

        def may_repeat(error: GaleError) -> bool:
            if error.kind is ErrorKind.NO_QUORUM:
                return attempts > 1  # The first attempt may take effect, so only a success would tell the outcome.
            return error.kind is ErrorKind.TRY_AGAIN if method in NOT_REPEATABLE else self._is_temporary(error)

        if method in NOT_REPEATABLE:
            await self.cluster_status(strong=True)  # This waits for the end of an election.
        try:
            with nullcontext() if self.watched else progress("waiting for gale-lb to answer"):
                return await patiently(call, self.patience_s, may_repeat)
        except RemoteError as error:
            was_repeated = bool(self.patience_s) and may_repeat(error)
            needs_advice = was_repeated or error.kind is ErrorKind.NO_QUORUM
            if needs_advice and (advice := await self._quorum_advice(method, error, was_repeated)):
                raise type(error)(advice, temporary=True, kind=error.kind) from error
            raise

    async def _quorum_advice(self, method: str, error: RemoteError, was_repeated: bool) -> str:
        """Say what to do if a call has failed because the cluster cannot commit. Otherwise return an empty string."""
        if (
            method == "RecoverCluster"
            or error.kind not in (ErrorKind.OTHER, ErrorKind.NO_QUORUM)
            or not error.temporary
        ):
            return ""
        own = await self._local_status()
        if own and "removed" in own.problems:
            return "this load balancer was removed from the cluster: run the command on another one"
        advice = await self._why_no_commit() if own else ""
        lacks_quorum = error.kind is ErrorKind.NO_QUORUM or (own is not None and not own.quorum)
        if not (lacks_quorum or advice):
            return ""
        late = "" if method.startswith(("Get", "Preview")) else ", but a change may still take effect later"
        outcome = late if was_repeated else ", so nothing was changed"  # Some changes begin with a query.
        fault = "there is no quorum" if lacks_quorum else "the cluster cannot commit"
        return f"{fault}{outcome}. {advice or 'See gale-ctl status.'}"

    async def _why_no_commit(self) -> str:
        """Ask once for the cluster's status, and return its explanation of a failed commit, if it has one."""
        from gale.core.status.verdict import why_no_commit  # Most commands need not spend the time to import these.
        from gale.rpc.verdict import facts_of

        try:
            cluster, listed = await asyncio.gather(
                self._link.ask("GetClusterStatus", pb.GetClusterStatusRequest(), self.timeout_s),
                self._link.ask("GetAddresses", pb.GetAddressesRequest(), self.timeout_s),
            )
        except RemoteError:
            return ""
        return why_no_commit(facts_of(to_dict(cluster), (), [to_dict(address) for address in listed.addresses]))

    async def _local_status(self) -> pb.LocalStatus | None:
        """Ask once for the load balancer's own status, and return None if it does not answer."""
        timeout_s = min(self.timeout_s, TIMEOUT_S)
        try:
            own: pb.LocalStatus = await self._link.ask("GetLocalStatus", pb.GetLocalStatusRequest(), timeout_s)
        except RemoteError:
            return None
        return own

    async def cluster_status(self, strong: bool = False) -> dict[str, Any]:
        """Return the cluster's status, as a linearizable read if `strong` is set. Raises RemoteError."""
        return to_dict(await self.ask("GetClusterStatus", pb.GetClusterStatusRequest(strong=strong)))

    @property
    def is_for_people(self) -> bool:
        return self._output == "table"

    async def names(self) -> dict[str, str]:
        """Return the load balancers' names by Raft address. Without an answer there are none, which is no error."""
        own = await self._local_status()
        return short_names(own.host_names) if own else {}

    async def wording(self) -> Wording:
        """Return the Wording for this command's tables and lines. JSON and YAML need no names."""
        return Wording(await self.names() if self.is_for_people else {})

    async def named(self, parts: Iterable[Part]) -> list[dict[str, Any]]:
        """Return the parts of a response for a table, with each load balancer's name as its "address"."""
        return (await self.wording()).parts(parts)

    async def worded(self, lines: Sequence[str]) -> list[str]:
        """Reword gale's own lines for people. The names are fetched only if a line may need them."""
        wording = await self.wording() if any(map(RAFT_ADDRESS.search, lines)) else Wording({})
        return [wording(line) for line in lines]

    def _is_temporary(self, error: GaleError) -> bool:
        return error.temporary or (isinstance(error, NotUpError) and self._is_local and _is_gale_lb_here())

    def print(self, result: CommandResult) -> None:
        """Print one result of a series, below the previous one."""
        print_result(result, self._output, again=self._output != "table")


Command = Callable[..., Awaitable[CommandResult]]
ClickFunction = Callable[..., None]


def query(*, timeout_s: float = TIMEOUT_S, watch: bool = True) -> Callable[[Command], ClickFunction]:
    """Decorate a command that reads from a load balancer.

    The decorator adds the shared options, including --watch if `watch` is set. It connects, passes the command's own
    options on, prints the result and sets the exit code:

        @click.command("list")
        @query()
        async def node_list(session: Session) -> CommandResult: ...
    """
    options = (output_option, *([watch_option] if watch else []), *_connection_options(timeout_s), debug_option)

    def decorate(command: Command) -> ClickFunction:
        @one_line_errors("gale-ctl")
        @functools.wraps(command)
        def run(
            *,
            server: str,
            ca: Path | None,
            cert: Path | None,
            key: Path | None,
            timeout: float,
            output: str,
            debug: bool,
            watch: float | None = None,
            **own_options: Any,
        ) -> None:
            def call(session: Session) -> Awaitable[CommandResult]:
                return command(session, **own_options)

            try:
                result = asyncio.run(_run(call, api_server(server, ca, cert, key), output, timeout, watch))
            except KeyboardInterrupt:
                if watch is None and not own_options.get("follow"):
                    raise
                return  # Ctrl-C is the normal end of --watch and --follow
            except NotUpError as error:
                if server == local_api() and _is_gale_lb_here():
                    starting = f"gale-lb is running but does not answer yet: see {installation().progress}"
                    raise NotUpError(f"{server}: {starting}") from error
                raise
            if result.failed:
                sys.exit(EXIT_UNHEALTHY)

        return with_options(run, options)

    return decorate


def action(*, timeout_s: float = TIMEOUT_S) -> Callable[[Command], ClickFunction]:
    """Decorate a command that changes something. It is like `query`, but has no --watch."""
    return query(timeout_s=timeout_s, watch=False)


def interactive(command: Callable[..., Awaitable[None]]) -> ClickFunction:
    """Decorate a command that draws on the terminal itself until the user leaves it."""

    @one_line_errors("gale-ctl")
    @functools.wraps(command)
    def run(
        *,
        server: str,
        ca: Path | None,
        cert: Path | None,
        key: Path | None,
        timeout: float,
        debug: bool,
        **own_options: Any,
    ) -> None:
        async def run_connected() -> None:
            async with operator_link(api_server(server, ca, cert, key)) as link:
                await command(Session(link, timeout, watched=True), **own_options)

        asyncio.run(run_connected())

    return with_options(run, (*_connection_options(TIMEOUT_S), debug_option))


async def _run(
    call: Callable[[Session], Awaitable[CommandResult]],
    server: Server,
    output: str,
    timeout_s: float,
    watch_s: float | None,
) -> CommandResult:
    """Run a command and print its result.

    With `watch_s`, repeat it until it is interrupted. A RemoteError ends the command only in the first run; later ones
    are printed.
    """
    is_default = click.get_current_context().get_parameter_source("timeout") is ParameterSource.DEFAULT
    patience_s = PATIENCE_S if is_default else timeout_s
    async with operator_link(server) as link:
        session = Session(link, timeout_s, watch_s is not None, output, patience_s, server.address == local_api())
        result = await call(session)
        print_result(result, output, session.watched)
        session.patience_s = 0.0
        while watch_s is not None:
            await asyncio.sleep(watch_s)
            try:
                print_result(await call(session), output, again=True)
            except RemoteError as error:
                print_error("gale-ctl", str(error), error.exit_code, output)
    return result


def local_api() -> str:
    """Return the address of this machine's gale-lb.

    That is its socket if the user may write to it. Otherwise it is loopback, where any user can still run queries.
    A container engine does not wait until gale-lb is ready, so in a new container the socket is yet to come.
    """
    has_socket = (SOCKET.is_socket() and os.access(SOCKET, os.W_OK)) or has_just_started_gale_lb(PATIENCE_S)
    return f"unix:{SOCKET}" if has_socket else f"127.0.0.1:{API_PORT}"


def _is_gale_lb_here() -> bool:
    """Return whether gale-lb runs on this machine, even if it has not yet locked its interfaces."""
    return is_gale_lb_running() or has_just_started_gale_lb(PATIENCE_S)


def host_and_port(context: click.Context, parameter: click.Parameter, value: str) -> str:
    """Validate the value of --server, and add the default port if it has none."""
    if value.startswith("unix:/"):
        return value
    host, _, port = (value if ":" in value else f"{value}:{API_PORT}").rpartition(":")
    if not re.fullmatch(r"[A-Za-z0-9._-]+", host) or host.isdecimal() or not is_port(port):
        raise click.BadParameter(f"{value!r}: write e.g. 192.168.1.2, 192.168.1.2:{API_PORT} or unix:{SOCKET}")
    return f"{host}:{port}"


def is_port(text: str) -> bool:
    return text.isascii() and text.isdecimal() and 1 <= int(text) <= 65_535


def _file_option(name: str, variable: str, help_text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(name, type=click.Path(path_type=Path), envvar=variable, show_envvar=True, help=help_text)


TLS_OPTIONS = (
    _file_option("--ca", "GALE_CA", "CA certificate to verify the load balancer with, if the cluster uses TLS."),
    _file_option("--cert", "GALE_CERT", "Your client certificate, if the cluster uses TLS."),
    _file_option("--key", "GALE_KEY", "Private key of your client certificate."),
)


def api_server(address: str, ca: Path | None, cert: Path | None, key: Path | None) -> Server:
    """Return the server that --server, --ca, --cert and --key describe. Raises ConfigError."""
    if ca and cert and key:
        return Server(address, _credentials(ca, cert, key), user())
    if ca or cert or key:
        raise ConfigError("--ca, --cert and --key (or GALE_CA, GALE_CERT and GALE_KEY) go together: give all three")
    if address == f"127.0.0.1:{API_PORT}":
        _refuse_impostor()
    return Server(address, None, user())


def _refuse_impostor() -> None:
    """Raise RemoteError if another user listens on the API's port, which anybody can do while gale-lb is stopped."""
    from gale.linux.netlink.socket_owner import listening_users  # Most commands use the socket, and save this import.

    users, trusted = listening_users(API_PORT), {0, os.geteuid()}
    with suppress(KeyError):
        trusted.add(pwd.getpwnam("gale").pw_uid)
    if users and users.isdisjoint(trusted):
        raise RemoteError(
            f"127.0.0.1:{API_PORT}: a program of the user {min(users)} listens there, and not root's or gale's: if that"
            " is gale-lb, give --server localhost"
        )


def _credentials(ca: Path, cert: Path, key: Path) -> "Credentials":
    from gale.net.tls import Credentials  # slower to import than the rest of gale-ctl
    from gale.runtime.log import configure_for_cli

    configure_for_cli()
    return Credentials(ca, cert, key)


def user() -> str:
    """Return the name of the user who runs gale-ctl, or who ran sudo. Use the user ID if gRPC cannot carry the name."""
    uid = os.environ.get("SUDO_UID", "")
    try:
        name = os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        name = ""
    return name if is_name(name) else f"uid-{uid if uid.isdecimal() and uid.isascii() else os.getuid()}"


def _connection_options(timeout_s: float) -> Iterable[Callable[..., Any]]:
    """Yield the options that say which load balancer to connect to, and how."""
    yield click.option(
        "--server",
        default=local_api,
        metavar="ADDRESS",
        envvar="GALE_SERVER",
        show_envvar=True,
        callback=host_and_port,
        help=f"Load balancer to connect to: HOST, HOST:PORT or unix:PATH. The default port is {API_PORT}. Without this"
        f" option, gale-ctl uses unix:{SOCKET} if you may write to it, and otherwise 127.0.0.1.",
    )
    yield click.option(
        "--timeout",
        metavar="SECONDS",
        type=click.FloatRange(0.1),
        default=timeout_s,
        show_default=True,
        help="How long to wait for an answer. During an election or a start of gale-lb, the request is repeated for"
        f" this long, or for {PATIENCE_S:g} seconds without this option.",
    )
    yield from TLS_OPTIONS


watch_option = click.option(
    "--watch",
    type=click.FloatRange(0.1, 3_600),
    is_flag=False,
    flag_value=WATCH_S,
    metavar="[SECONDS]",
    help=f"Repeat the query every SECONDS (default: {WATCH_S:g}) until you press Ctrl-C. With -o json, each result is"
    " one line.",
)


def require_answer(parts: Iterable[Part]) -> None:
    """Raise RemoteError if none of the load balancers answered."""
    if all(part["error"] for part in parts):
        raise RemoteError("; ".join(f"{part['address']}: {part['error']}" for part in parts))


def error_lines(parts: Iterable[Part]) -> list[str]:
    """Return one line for each load balancer that did not answer."""
    return [f"{part['address']}: {part['error']}" for part in parts if part["error"]]


def _completion(fetch_names: Callable[[Session], Awaitable[Iterable[str]]]) -> Callable[..., list[str]]:
    """Return a shell completion callback that offers the names that `fetch_names` gets from a load balancer."""

    def complete(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
        async def fetch() -> Iterable[str]:
            async with operator_link(Server(context.params.get("server") or local_api())) as link:
                return await fetch_names(Session(link, _COMPLETE_WITHIN_S))

        with suppress(Exception):  # a shell cannot show errors of completion
            return [name for name in asyncio.run(fetch()) if name.startswith(incomplete)]
        return []

    return complete


async def _nodes(session: Session) -> Iterable[str]:
    return [node["id"] for node in (await session.cluster_status())["nodes"]]


async def _services(session: Session) -> Iterable[str]:
    return [service.name for service in (await session.ask("GetServices", pb.GetServicesRequest())).services]


async def _load_balancers(session: Session) -> Iterable[str]:
    names = short_names({lb["address"]: lb["host_name"] for lb in (await session.cluster_status())["load_balancers"]})
    return [*(name for address, name in names.items() if name != address), *map(host_of, names)]


async def _addresses(session: Session) -> Iterable[str]:
    return [floating.address for floating in (await session.ask("GetAddresses", pb.GetAddressesRequest())).addresses]


complete_address = _completion(_addresses)
complete_node = _completion(_nodes)
complete_service = _completion(_services)
complete_load_balancer = _completion(_load_balancers)
node_argument = click.argument("name", metavar="NODE", shell_complete=complete_node)
