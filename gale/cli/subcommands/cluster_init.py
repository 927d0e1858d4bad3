"""Implements `gale-ctl cluster init`, which makes this machine the first load balancer of a cluster."""

from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path

import click

from gale.cli.command import Session
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.preflight import STATE_DIRECTORY
from gale.cli.setup import network, unit
from gale.cli.setup.files import LB, allow_founding, lb_toml
from gale.cli.setup.saved import Saved
from gale.cli.setup.steps import interface_option, leftovers, once_ready, require_root, start
from gale.cli.subcommands.tokens import LIFETIME_MS, create_token, instructions
from gale.codec.backup import pack_backup
from gale.config.lb import PrivateInterface, parse_lb
from gale.core.backup import main_floating, readdressed
from gale.core.steps import at_once
from gale.errors import ConfigError, GaleError, HostError, RemoteError
from gale.installed.installation import installation
from gale.lb.cluster.founding import START_BACKUP
from gale.linux.bpf.capabilities import require_capabilities
from gale.linux.bpf.features import require_global_functions
from gale.net.certificates import Pair, issue, make_ca
from gale.net.identities import Identity, Role


def _ipv4(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    try:
        return value and str(IPv4Address(value))
    except ValueError:
        raise click.BadParameter(
            f"{value!r}: write an IPv4 address without a prefix length, e.g. 192.168.1.50"
        ) from None


@click.command()
@click.option(
    "--address",
    metavar="IP",
    callback=_ipv4,
    help="IPv4 address that clients will connect to: an unused one, or one that keepalived has on this machine. It"
    " moves to another load balancer when the active one fails. It is required, unless it comes from the backup.",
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
@click.option(
    "--from-backup",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Start with the state in this file from `gale-ctl backup`. If you have put a saved /etc/gale back, its"
    " authority and settings are kept, and its lb.toml becomes lb.toml.saved.",
)
@debug_option
@one_line_errors("gale-ctl")
def init(
    address: str | None,
    source: str | None,
    interface: str | None,
    private_interface: str | None,
    from_backup: Path | None,
    debug: bool,
) -> None:
    """Make this machine the first load balancer of a new cluster.

    This creates a certificate authority in /etc/gale/tls/lb, writes /etc/gale/lb.toml, and starts gale-lb under
    systemd. It then prints the command that adds further load balancers. Without systemd, as in a container, it prints
    the command that starts gale-lb. To correct a mistake, run `gale-ctl cluster reset` and then this command again.

    \b
    Examples:
      sudo gale-ctl cluster init --address 192.168.1.50
      sudo gale-ctl cluster init --address 203.0.113.10 --source 192.168.1.110
      sudo gale-ctl cluster init --from-backup /root/gale.backup
    """
    if not address and not from_backup:
        raise click.UsageError("Missing option '--address'.")
    require_root()
    require_capabilities()
    require_global_functions()
    saved, backup = Saved.read(from_backup) if from_backup else None, b""
    if saved:
        state, origin = saved.backup.state, saved.backup.origin
        if not (old := main_floating(state, address)):
            raise ConfigError(
                f"{from_backup}: has no floating IPv4 address: leave it out, and use gale-ctl restore FILE"
            )
        address = address or old.public[0]
        source = source or (address if old.source[0] == old.public[0] else old.source[0])
        state = readdressed(state, old, address, source, origin.time_ms)
        shared, backup = state.file.tables(), at_once(pack_backup(state, origin))
    else:
        shared = {"floating_address": [{"public": [address], "source": [source or address]}]}
    assert address
    public, private, own_ip = _place(address, source, interface, private_interface, saved)
    raft_port = saved.config.raft_port if saved and saved.config else PrivateInterface().load_balancer_port
    text = lb_toml(public, private, [f"{own_ip}:{raft_port}"], shared, {"load_balancer_port": raft_port})
    text = saved.with_own_keys(text) if saved else text
    directory = parse_lb(LB.config, text).state_directory
    if unit.has_systemd():
        unit.install(LB.role)  # If this fails, no file stands in the way of a second attempt.

    _write_certificates(own_ip, saved.authority if saved else None)
    if saved and saved.config:
        LB.write(LB.config.with_suffix(".toml.saved"), LB.config.read_bytes(), replace=True)
    allow_founding(directory, backup)
    LB.write(LB.config, text.encode(), replace=True)
    click.echo(f"{LB.config}: load balancer {own_ip} on {private}, with the floating address {address} on {public}")
    click.echo(f"{LB.directory}: its certificate, and the authority's key, which every load balancer will get")
    if network.is_further_address(address):
        click.echo(f"{address}: is on this machine already, and stays here until you stop keepalived or remove it")
        for other in sorted({str(own.ip) for _, own in network.own_addresses()} - {address, source}):
            if network.is_further_address(other):
                click.echo(f"warning: if keepalived moves {other} too, add a [[floating_address]] for it", err=True)
    if saved:
        click.echo(saved.advice(own_ip))
        click.echo(f"{directory / START_BACKUP}: gale-lb restores it before it answers for any address")
    if not start(LB):
        create = installation().while_running("gale-ctl cluster token create")
        click.echo(f"Then run `{create}`, which prints the command that adds load balancers.")
        return
    if saved:
        once_ready(_require_restored)
    created = once_ready(lambda session: create_token(session, "lb", LIFETIME_MS, "cluster init"))
    click.echo(f"gale-lb is running{', and has restored the backup' if saved else ''}. {instructions(created)}")
    if not saved:
        click.echo("To add a service, run e.g.:\n")
        add = installation().while_running("gale-ctl service set web --port 443 --node SERVER --node SERVER")
        click.echo(f"  {add}")


def _place(
    address: str, source: str | None, interface: str | None, private_interface: str | None, saved: Saved | None
) -> tuple[str, str, str]:
    """Return the public interface, the private one, and this machine's address on that.

    Raises a GaleError that names all obstacles, so that one correction is enough.
    """
    obstacles: list[GaleError] = []
    files = () if saved else (LB.config, LB.ca, LB.ca_key, LB.cert, LB.key)
    directory = saved.config.state_directory if saved and saved.config else STATE_DIRECTORY
    if found := leftovers(files, directory):
        obstacles.append(
            HostError(
                f"a set-up exists already ({found}): gale-ctl cluster reset starts over, and gale-ctl cluster"
                " token create adds machines to a running cluster"
            )
        )
    try:
        public, own_ip = network.place_of(address, interface, "--interface")
        private = private_interface or public
        if source:
            private, own_ip = network.place_of(source, private_interface, "--private-interface")
        if private != public and source in (None, address):
            raise ConfigError(f"--source: give an unused address in the network of {private}, to which nodes can reply")
    except ConfigError as error:
        raise _combined([*obstacles, error]) from None
    if not source and not private_interface and (others := network.other_networks(public)):
        if network.is_internal(own_ip):
            click.echo(
                f"warning: gale expects your servers and the other load balancers on {public}. If they are in"
                f" {others} instead, run gale-ctl cluster reset, and add an unused address of that network as --source",
                err=True,
            )
        else:
            doubt = (
                f"this machine is also in {others}, but without --source, gale opens its control ports at {own_ip} and"
                " checks nodes from there: if the nodes are in the other network, give an unused address of it as"
                f" --source, and otherwise add --source {address}"
            )
            obstacles.append(ConfigError(doubt))
    for floating, name in {address: public, source or address: private}.items():
        try:
            network.require_unused(floating, name)
        except HostError as error:
            obstacles.append(error)
    if obstacles:
        raise _combined(obstacles)
    return public, private, own_ip


def _combined(errors: list[GaleError]) -> GaleError:
    """Return an error with the exit code of the first one, and the texts of all."""
    return type(errors[0])("; also, ".join(map(str, errors)))


def _write_certificates(own_ip: str, authority: Pair | None) -> None:
    """Write a new key and certificate for this machine, and a new authority unless one was saved. Raises HostError."""
    now = datetime.now(UTC)
    ca = authority or make_ca(now)
    try:
        own = issue(ca, Identity(Role.LOAD_BALANCER, own_ip), now)
    except ValueError as error:
        raise HostError(f"{LB.ca}: {error}") from error
    LB.write(LB.ca_key, ca.key)
    LB.write(LB.ca, ca.certificate)
    LB.write(LB.key, own.key, replace=True)
    LB.write(LB.cert, own.certificate, replace=True)


async def _require_restored(session: Session) -> None:
    """Raise RemoteError until gale-lb holds its floating addresses, which it takes only after the restore."""
    load_balancers = (await session.cluster_status())["load_balancers"]
    if not any(lb["addresses"] for lb in load_balancers):
        raise RemoteError(load_balancers[0]["problems"].get("backup") or "it holds no floating address yet")
