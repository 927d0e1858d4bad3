"""Provides the options and steps that `gale-ctl cluster init`, `cluster join` and `node join` have in common."""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

import click

from gale.cli.command import SOCKET, TIMEOUT_S, Session, is_port, user
from gale.cli.firewall_check import firewalld_warnings
from gale.cli.preflight import STATE_DIRECTORY
from gale.cli.progress import progress
from gale.cli.setup import unit
from gale.cli.setup.archive import lost_settings_warning
from gale.cli.setup.files import ETC, LB, MachineFiles
from gale.config import load_lb
from gale.config.reading import JOIN_PORT
from gale.errors import HostError, RemoteError
from gale.installed.installation import installation
from gale.linux.bpf.capabilities import require_capabilities
from gale.net.certificate_files import CERTIFICATE_ERRORS, read_certificates, read_pem, why_unusable
from gale.net.certificates import fingerprint, make_key, public_key_of
from gale.net.joining import AuthorityRequest, JoinRequest, Reply, Token, ask, pinned_context
from gale.rpc.client import Server, operator_link
from gale.rpc.patience import PATIENCE_S, patiently

T = TypeVar("T")
READY_WITHIN_S = 120.0


def _join_address(context: click.Context, parameter: click.Parameter, value: str) -> str:
    """Return the "IP:PORT" of a load balancer's join port."""
    if Token.resembles(value):  # It must not be sent to a name server.
        raise click.BadParameter("this is a token: write a load balancer's private address, and then --token TOKEN")
    host, _, port = (value if ":" in value else f"{value}:{JOIN_PORT}").rpartition(":")
    if not host or not is_port(port):
        raise click.BadParameter(f"{value!r}: write a load balancer's private address, e.g. 192.168.1.2")
    try:
        return f"{socket.gethostbyname(host)}:{port}"
    except (OSError, UnicodeError):
        raise click.BadParameter(f"{value!r}: the host name cannot be resolved") from None


load_balancer_argument = click.argument("address", metavar="LOAD_BALANCER", callback=_join_address)
token_option = click.option(
    "--token",
    "token_text",
    required=True,
    metavar="TOKEN",
    envvar="GALE_TOKEN",
    show_envvar=True,
    help="Token from `gale-ctl cluster init` or `gale-ctl cluster token create`.",
)
interface_option = click.option(
    "--interface",
    metavar="NAME",
    help="Interface on which clients arrive. By default it is the one whose network has the floating address.",
)


def require_root(*more_folders: Path) -> None:
    """Raise HostError unless this process can set the machine up. In the image, that takes the right options.

    The command will write to gale's usual folders, and to `more_folders`.
    """
    if installation().is_image:
        require_capabilities(folders=[ETC, STATE_DIRECTORY, *more_folders])
    elif os.geteuid() != 0:
        raise HostError("this command writes to /etc/gale and starts a daemon: run it with sudo")


def require_absent(paths: Iterable[Path], remedy: str) -> None:
    for path in paths:
        if os.path.lexists(path):
            raise HostError(f"{path}: exists already", remedy=remedy)


def leftovers(files: Iterable[Path], state_directory: Path) -> str:
    """Name those of the files that exist, and the state directory unless it is empty."""
    in_use = [state_directory] if any(path.name != "lost+found" for path in state_directory.glob("*")) else []
    return ", ".join(str(path) for path in (*files, *in_use) if os.path.lexists(path))


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def _has_authority(files: MachineFiles, token: Token) -> bool:
    """Return whether this machine trusts the token's authority already."""
    try:
        return token.authority in map(fingerprint, read_certificates(files.ca))
    except HostError:
        return False


def _trust_cluster(files: MachineFiles, address: str, token: Token) -> ssl.SSLContext:
    """Return a context that trusts only the token's authority. Raises GaleError.

    A node may change to another authority, because it has nothing to lose. A load balancer has the log and the key of
    its cluster.
    """
    if files is LB and files.ca.exists() and not _has_authority(files, token):
        raise HostError(
            f"{files.ca}: is not the authority in the token: check the token, or run gale-ctl cluster reset to join"
            " another cluster"
        )
    with progress(f"connecting to {address}"):
        return asyncio.run(patiently(lambda: pinned_context(address, token), PATIENCE_S))


def ask_for_networks(address: str, token: Token, source: str) -> Reply:
    """Ask a cluster for its floating addresses, and change nothing there or here. Raises GaleError."""
    context, request = _trust_cluster(LB, address, token), AuthorityRequest(token.id, token.secret)
    return asyncio.run(patiently(lambda: ask(address, context, request, source), PATIENCE_S))


def obtain_certificate(files: MachineFiles, address: str, token: Token, name: str, source: str) -> Reply:
    """Exchange the token for a certificate of this machine's key, and store it. Raises GaleError.

    A first key is stored before it is certified, so that a second attempt presents the same one. A node that changes to
    another authority gets a new key, because a stolen key is a reason to replace the authority. No file is replaced
    unless the new certificate is usable.
    """
    context = _trust_cluster(files, address, token)
    if unit.has_systemd():
        unit.install(files.role)  # This creates the user who will own the files.
    needs_new_key = files.ca.exists() and not _has_authority(files, token)
    files.write(files.key, make_key())
    key = make_key() if needs_new_key else read_pem(files.key)
    try:
        public_key = public_key_of(key)
    except (TypeError, *CERTIFICATE_ERRORS) as error:
        raise HostError(f"{files.key}: not a private key in PEM form: move it away") from error
    request = JoinRequest(files.role, name, token.id, token.secret, public_key.decode())
    reply = asyncio.run(patiently(lambda: ask(address, context, request, source), PATIENCE_S))
    if reason := why_unusable(reply.authority.encode(), reply.certificate.encode(), key, datetime.now(UTC)):
        raise RemoteError(f"{address}: its certificate for this machine was not stored, because {reason}")
    files.write(files.key, key, replace=needs_new_key)
    files.write(files.cert, reply.certificate.encode(), replace=True)
    files.write(files.ca, reply.authority.encode(), replace=True)
    if reply.authority_key:
        files.write(files.ca_key, reply.authority_key.encode())
    return reply


def start(files: MachineFiles, restart: bool = False) -> bool:
    """Start the daemon under systemd and return True, or else print how to start it. Raises HostError."""
    closed = firewalld_warnings(load_lb(LB.config)) if files is LB else ()
    for warning in filter(None, [lost_settings_warning(files), *closed]):
        click.echo(f"warning: {warning}", err=True)
    if installation().is_image:
        where = "" if installation().is_pod else ", in the folder of compose.yaml"
        click.echo(f"Start gale-lb with this command{where}:\n")
        click.echo(f"  {installation().start}\n")
        return False
    if not unit.has_systemd():
        click.echo(f"This machine runs no systemd. Start gale-{files.role} with this command, also at every boot:\n")
        click.echo(f"  {installation().sudo}{unit.start_command(files.role)}\n")
        return False
    unit.start(files.role, restart)
    return True


async def ask_local(call: Callable[[Session], Awaitable[T]]) -> T:
    """Make one call to this machine's gale-lb. Raises RemoteError."""
    async with operator_link(Server(f"unix:{SOCKET}", user=user())) as link:
        return await call(Session(link, TIMEOUT_S))


def once_ready(call: Callable[[Session], Awaitable[T]], within_s: float = READY_WITHIN_S) -> T:
    """Repeat a call to the gale-lb that has just been started until it succeeds. Raises HostError if it does not."""
    try:
        with progress(f"waiting up to {within_s:g} s for gale-lb to be ready"):
            return asyncio.run(patiently(lambda: ask_local(call), within_s, lambda why: isinstance(why, RemoteError)))
    except RemoteError as error:
        remedy = f"see gale-ctl status and {installation().log}"
        raise HostError(f"gale-lb is not ready after {within_s:g} s ({error})", remedy=remedy) from error
