"""Implements `gale-ctl cluster init`, `cluster join` and `node join`, which set up this machine and start gale."""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path
from typing import TypeVar

import click

from gale.cli.command import SOCKET, TIMEOUT_S, Session, is_port, user
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.preflight import STATE_DIRECTORY
from gale.cli.setup import network, unit
from gale.cli.setup.files import LB, NODE, MachineFiles, lb_toml, node_toml
from gale.cli.subcommands.tokens import LIFETIME_MS, create_token, instructions
from gale.config import load_lb, load_node
from gale.config.lb import PrivateInterface, parse_lb
from gale.config.reading import JOIN_PORT
from gale.errors import ConfigError, HostError, RemoteError
from gale.lb.founding import allow_founding
from gale.linux.bpf.capabilities import require_capabilities
from gale.net.certificate_files import CERTIFICATE_ERRORS, read_certificates, read_pem
from gale.net.certificates import fingerprint, issue, make_ca, make_key, public_key_of
from gale.net.joining import JoinRequest, Reply, Token, ask, pinned_context
from gale.net.tls import Identity, Role
from gale.rpc.client import Server, operator_link

T = TypeVar("T")
READY_WITHIN_S = 120.0
POLL_S = 0.2


def _ipv4(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    try:
        return value and str(IPv4Address(value))
    except ValueError:
        raise click.BadParameter(
            f"{value!r}: write an IPv4 address without a prefix length, e.g. 192.168.1.50"
        ) from None


def _join_address(context: click.Context, parameter: click.Parameter, value: str) -> str:
    """Return the "IP:PORT" of a load balancer's join port."""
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


@click.command()
@click.option(
    "--address",
    required=True,
    metavar="IP",
    callback=_ipv4,
    help="Unused IPv4 address that clients will connect to. It moves to another load balancer when its holder fails.",
)
@click.option(
    "--source",
    metavar="IP",
    callback=_ipv4,
    help="Unused address in the nodes' network, which they see as the client. It is needed if nodes are behind another"
    " interface, and for the modes l2 and l3. By default it is the same as --address.",
)
@interface_option
@click.option(
    "--private-interface",
    metavar="NAME",
    help="Interface towards nodes and other load balancers. By default it is the one whose network has --source.",
)
@debug_option
@one_line_errors("gale-ctl")
def init(address: str, source: str | None, interface: str | None, private_interface: str | None, debug: bool) -> None:
    """Make this machine the first load balancer of a new cluster.

    This creates a certificate authority in /etc/gale/tls/lb, writes /etc/gale/lb.toml, and starts gale-lb under
    systemd. It then prints the command that adds further load balancers. Without systemd, it prints the command that
    starts gale-lb. It never overwrites a file.

    \b
    Examples:
      sudo gale-ctl cluster init --address 192.168.1.50
      sudo gale-ctl cluster init --address 203.0.113.10 --source 192.168.1.110
    """
    _require_root()
    require_capabilities()
    remedy = (
        "gale-ctl cluster init overwrites nothing; in a running cluster, gale-ctl cluster token create adds machines"
    )
    _require_absent((LB.config, LB.ca, LB.ca_key, LB.cert, LB.key, *_state_files()), remedy)
    public, own_ip = network.place_of(address, interface, "--interface")
    private = private_interface or public
    if source:
        private, own_ip = network.place_of(source, private_interface, "--private-interface")
    if private != public and source in (None, address):
        raise ConfigError(f"--source: give an unused address in the network of {private}, to which nodes can reply")
    for floating, name in {address: public, source or address: private}.items():
        network.require_unused(floating, name)
    shared = {"floating_address": [{"public": [address], "source": [source or address]}]}
    text = lb_toml(public, private, [f"{own_ip}:{PrivateInterface().load_balancer_port}"], shared, {})
    parse_lb(LB.config, text)
    if unit.has_systemd():
        unit.install(LB.role)  # If this fails, no file stands in the way of a second attempt.

    now = datetime.now(UTC)
    ca = make_ca(now)
    own = issue(ca, Identity(Role.LOAD_BALANCER, own_ip), now)
    for path, pem in ((LB.ca_key, ca.key), (LB.ca, ca.certificate), (LB.key, own.key), (LB.cert, own.certificate)):
        LB.write(path, pem)
    allow_founding(STATE_DIRECTORY)
    LB.write(LB.config, text.encode())
    click.echo(f"{LB.config}: load balancer {own_ip} on {private}, with the floating address {address} on {public}")
    click.echo(f"{LB.directory}: its certificate, and the authority's key, which every load balancer will get")
    if not _start(LB):
        click.echo("Then run `sudo gale-ctl cluster token create`, which prints the command that adds load balancers.")
        return
    created = _once_ready(lambda session: create_token(session, "lb", LIFETIME_MS, "cluster init"))
    click.echo(f"gale-lb is running. {instructions(created)}")
    click.echo("To add a service, run e.g.:\n\n  sudo gale-ctl service set web --port 443 --node SERVER --node SERVER")


@click.command()
@load_balancer_argument
@token_option
@interface_option
@debug_option
@one_line_errors("gale-ctl")
def join(address: str, token_text: str, interface: str | None, debug: bool) -> None:
    """Add this machine to a cluster as a load balancer.

    LOAD_BALANCER is the private address of any load balancer in the cluster. This gets a certificate there, writes
    /etc/gale/lb.toml, starts gale-lb under systemd, and waits until it takes part in the cluster. Without systemd, it
    prints the command that starts gale-lb. The other machines need no change, and no connection breaks.

    If the command is interrupted, run it again. It keeps the key and the lb.toml that it has written.

    \b
    Example:
      sudo gale-ctl cluster join 192.168.1.2 --token TOKEN
    """
    token = Token.parse(token_text)
    _require_root()
    require_capabilities()
    private, own_ip = network.place_towards(address.rpartition(":")[0])
    if not LB.config.exists():
        _require_absent(
            _state_files(), f"gale-lb has run here before: move {STATE_DIRECTORY} away to join as a new one"
        )
    elif not ((tls := load_lb(LB.config).tls) and tls.cert == LB.cert):
        _require_absent([LB.config], "gale-ctl cluster join has not written it: move it away to join")
    if interface:
        network.place_of(own_ip, interface, "--interface")  # A typing error is reported before the cluster changes.
    reply = _obtain_certificate(LB, address, token, own_ip, own_ip)
    if not LB.config.exists():
        public = interface or _public_interface(reply, private)
        members = dict.fromkeys((*reply.load_balancers, f"{own_ip}:{reply.ports['load_balancer_port']}"))
        text = lb_toml(public, private, list(members), reply.shared, reply.ports, _port(address))
        parse_lb(LB.config, text)
        LB.write(LB.config, text.encode())
    click.echo(f"{LB.config}: load balancer {own_ip} on {private}")
    if _start(LB):
        count = _once_ready(lambda session: _count_voters(session, own_ip))
        advice = " Add a third one: two cannot survive the failure of either." if count == 2 else ""
        click.echo(f"This machine has joined. The cluster has {count} load balancers.{advice}")


@click.command("join")
@load_balancer_argument
@token_option
@click.option("--name", metavar="NAME", help="Name of the node. By default it is this machine's host name.")
@debug_option
@one_line_errors("gale-ctl")
def node_join(address: str, token_text: str, name: str | None, debug: bool) -> None:
    """Add this machine to a cluster as a node that runs gale-node.

    LOAD_BALANCER is the private address of any load balancer, and `gale-ctl cluster token create --role node` makes the
    token. This gets a certificate, writes /etc/gale/node.toml, and starts gale-node under systemd. Without systemd, it
    prints the command that starts gale-node.

    Run it again if it was interrupted, or if the certificate has expired while the machine was off.

    \b
    Example:
      sudo gale-ctl node join 192.168.1.2 --token TOKEN
    """
    token = Token.parse(token_text)
    _require_root()
    if NODE.config.exists():
        existing = load_node(NODE.config)
        if not (existing.tls and existing.tls.cert == NODE.cert) or name not in (None, existing.name):
            _require_absent([NODE.config], "it was written by hand or for another name: move it away to join")
        name = existing.name
    try:
        name = Identity(Role.NODE, name or socket.gethostname()).name
    except ValueError as error:
        raise ConfigError(f"--name {error}") from error
    reply = _obtain_certificate(NODE, address, token, name, "")
    NODE.write(NODE.config, node_toml(name, reply.load_balancers, reply.ports["node_port"], _port(address)).encode())
    click.echo(f"{NODE.config}: node {name}; add a table [health] to have gale-node check your server")
    if _start(NODE):
        click.echo("gale-node is running. On a load balancer, `gale-ctl node list` shows when the node gets traffic.")


def _require_root() -> None:
    if os.geteuid() != 0:
        raise HostError("this command writes to /etc/gale and starts a daemon: run it with sudo")


def _require_absent(paths: Iterable[Path], remedy: str) -> None:
    for path in paths:
        if os.path.lexists(path):
            raise HostError(f"{path}: exists already", remedy=remedy)


def _state_files() -> list[Path]:
    return sorted(STATE_DIRECTORY.glob("*"))


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _obtain_certificate(files: MachineFiles, address: str, token: Token, name: str, source: str) -> Reply:
    """Exchange the token for a certificate of this machine's key, and store it. Raises GaleError.

    The key is stored before it is certified, so that a second attempt presents the same one.
    """
    if files.ca.exists() and token.authority not in map(fingerprint, read_certificates(files.ca)):
        raise HostError(
            f"{files.ca}: is not the authority in the token: check the token, or move {files.directory} and"
            f" {files.config} away to join another cluster"
        )
    context = asyncio.run(pinned_context(address, token))
    files.write(files.key, make_key())
    try:
        public_key = public_key_of(read_pem(files.key))
    except (TypeError, *CERTIFICATE_ERRORS) as error:
        raise HostError(f"{files.key}: not a private key in PEM form: move it away") from error
    request = JoinRequest(files.role, name, token.id, token.secret, public_key.decode())
    reply = asyncio.run(ask(address, context, request, source))
    files.write(files.ca, reply.authority.encode(), replace=True)
    files.write(files.cert, reply.certificate.encode(), replace=True)
    if reply.authority_key:
        files.write(files.ca_key, reply.authority_key.encode())
    return reply


def _public_interface(reply: Reply, private: str) -> str:
    """Return the interface on which this machine meets the cluster's clients. Raises ConfigError."""
    if reply.one_interface:
        return private
    for floating in reply.shared.get("floating_address", ()):
        for address in floating.get("public", ()):
            if ":" not in address:
                return network.place_of(address, None, "--interface")[0]
    raise ConfigError("--interface: name the interface on which clients arrive, and run the command again")


def _start(files: MachineFiles) -> bool:
    """Start the daemon under systemd and return True, or else print how to start it. Raises HostError."""
    if not unit.has_systemd():
        click.echo(f"This machine runs no systemd. Start gale-{files.role} with this command, also at every boot:\n")
        click.echo(f"  sudo {unit.start_command(files.role)}\n")
        return False
    unit.install(files.role)
    files.hand_to_daemon()
    unit.start(files.role)
    return True


async def _count_voters(session: Session, own_ip: str) -> int:
    """Return how many load balancers vote. Raises RemoteError while this one is not among them."""
    voters = (await session.cluster_status())["voters"]
    if not any(voter.startswith(f"{own_ip}:") for voter in voters):
        raise RemoteError("it has not caught up with the others: can the load balancers reach each other's ports?")
    return len(voters)


def _once_ready(call: Callable[[Session], Awaitable[T]]) -> T:
    """Repeat a call to the gale-lb that has just been started until it succeeds. Raises HostError if it does not."""

    async def attempt() -> T:
        async with operator_link(Server(f"unix:{SOCKET}", user=user())) as link:
            return await call(Session(link, TIMEOUT_S))

    end_s = time.monotonic() + READY_WITHIN_S
    while True:
        try:
            return asyncio.run(attempt())
        except RemoteError as error:
            if time.monotonic() > end_s:
                remedy = "see gale-ctl status and journalctl -u gale-lb"
                raise HostError(f"gale-lb is not ready after {READY_WITHIN_S:g} s ({error})", remedy=remedy) from error
            time.sleep(POLL_S)
