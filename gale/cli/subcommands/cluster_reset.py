"""Implements `gale-ctl cluster reset`, which takes gale off this machine so that it can be set up again."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import click

from gale.cli.command import Session
from gale.cli.confirm import Confirmation
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.preflight import STATE_DIRECTORY
from gale.cli.setup import unit
from gale.cli.setup.archive import ARCHIVE, move_away
from gale.cli.setup.files import LB, NODE, MachineFiles
from gale.cli.setup.steps import ask_local, require_root
from gale.config import load_lb
from gale.core.machine.readiness import REMOVED
from gale.core.text.host_port import host_of
from gale.dataplane.host.interface_lock import is_gale_lb_running
from gale.dataplane.host.records import attached_interfaces
from gale.errors import ConfigError, GaleError, HostError, RemoteError
from gale.installed.installation import installation
from gale.lb.cluster.removal import is_recorded
from gale.lb.floating.interface_addresses import ON_INTERFACE
from gale.lb.machine import programs
from gale.net.certificate_files import key_id, read_certificates
from gale.node import agent
from gale.node.load_balancers import state_directory
from gale.runtime.log import configure_for_cli


@click.command()
@click.option("--dry-run", is_flag=True, help="List the files that would be moved, but do not change anything.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation. This is required without a terminal.")
@debug_option
@one_line_errors("gale-ctl")
def reset(dry_run: bool, yes: bool, debug: bool) -> None:
    """Take gale off this machine, so that `cluster init`, `cluster join` or `node join` can start over.

    This stops gale-lb and gale-node, and removes their BPF programs, so this machine forwards nothing afterwards. It
    moves their configuration, certificates and state into a new directory in /var/lib/gale-old. On a load balancer that
    knows that it was removed, it deletes the authority's key instead. Without systemd, stop the daemons first.

    It changes only this machine. If other load balancers go on, first run `gale-ctl cluster remove` on one of them.

    \b
    Example:
      sudo gale-ctl cluster reset
    """
    require_root(ARCHIVE)
    configure_for_cli()
    roles = [files.role for files in (LB, NODE) if _paths(files) or (files is LB and attached_interfaces())]
    if not roles:
        click.echo("this machine has no configuration and no state of gale")
        return
    daemons = " and ".join(f"gale-{role}" for role in roles)
    warning = f"this stops {daemons} and all forwarding on this machine, and moves its keys and state to {ARCHIVE}"
    advice, later_advice = _removal_advice() if "lb" in roles else ([], [])
    if dry_run:
        click.echo("\n".join((f"warning: {warning}:", *map(str, (*_paths(LB), *_paths(NODE))), *advice)))
        click.echo("dry run: nothing was changed")
        return
    confirmation = Confirmation(dry_run=False, yes=yes)
    if not (yes or confirmation.asks):
        raise GaleError("; ".join((f"{warning}: add --yes to confirm", *advice)))
    confirmation.warn([warning, *advice])
    for role in roles if unit.has_systemd() else ():
        unit.stop(role)
    if "node" in roles and unit.is_agent_running():
        raise HostError("gale-node is running: stop it first")
    if "lb" in roles:
        _detach()
    if "node" in roles and not agent.undo():
        raise HostError("some changes of gale-node could not be undone: see the lines above")
    if _was_removed():  # The other load balancers have the key too.
        LB.ca_key.unlink(missing_ok=True)
    archive = move_away([*_paths(LB), *_paths(NODE)])
    click.echo(f"gale no longer runs on this machine, and the files of {daemons} are in {archive}")
    click.echo("They include private keys, so delete them once you are sure that you do not need them.")
    for key in (*sorted(ARCHIVE.rglob(LB.ca_key.name)), *sorted(LB.config.parent.rglob(LB.ca_key.name))):
        click.echo(f"{key}: is the key of a certificate authority, and gives control of every cluster that trusts it")
    for line in later_advice:
        click.echo(line)


def _was_removed() -> bool:
    """Return whether this load balancer has learned that it was removed from its cluster."""
    with suppress(GaleError):
        return is_recorded(STATE_DIRECTORY, key_id(read_certificates(LB.cert)[0].public_key()))
    return False


def _removal_advice() -> tuple[list[str], list[str]]:
    """Say what the other load balancers need in order to continue without this one, before and after the reset."""
    try:
        status = asyncio.run(ask_local(Session.cluster_status))
    except RemoteError:
        if not LB.directory.exists():  # It has no certificate, so it has never joined a cluster with a token.
            return [], []
        advice = ["if other load balancers still list this one, run gale-ctl cluster remove ADDRESS on one of them"]
        return advice, advice
    own, voters = status["asked"], status["voters"]
    is_removed = any(lb["address"] == own and REMOVED.code in lb["problems"] for lb in status["load_balancers"])
    if is_removed or own not in voters or len(voters) == 1:
        return [], []
    if any(lb["address"] == own and ON_INTERFACE.code in lb["problems"] for lb in status["load_balancers"]):
        order = ["to return to keepalived, reset the other load balancers first, or they will take its address"]
        return order if status["quorum"] else [], []
    remove, unless = f"gale-ctl cluster remove {host_of(own)}", "unless you are resetting all load balancers"
    if len(voters) == 2:
        reason = "the other load balancer has no quorum without this one"
        return [f"{reason}: {unless}, first run {remove}"], [f"{unless}, run gale-ctl cluster recover on the other one"]
    advice = [f"the cluster counts on this machine's vote: {unless}, run {remove} on another one"]
    return advice, advice


def _paths(files: MachineFiles) -> list[Path]:
    """Return what exists of one daemon's configuration, certificates and state."""
    state = (STATE_DIRECTORY if files is LB else state_directory()).glob("*")
    paths = (files.config, files.config.with_suffix(".toml.saved"), files.directory, *sorted(state))
    return [path for path in paths if os.path.lexists(path) and path.name != "lost+found"]


def _detach() -> None:
    """Remove the programs of gale-lb. Raises HostError, also if it is still running."""
    if is_gale_lb_running():
        how = f", with {installation().stop}" if installation().is_image else ""
        raise HostError(f"gale-lb is running: stop it first{how}")
    try:
        config = load_lb(LB.config)
    except ConfigError as error:
        if LB.config.exists():
            click.echo(f"warning: {error}; so a WireGuard interface would stay until a reboot", err=True)
    else:
        programs.remove(config)
        if config.state_directory != STATE_DIRECTORY:
            click.echo(f"warning: {config.state_directory}: is not the usual state directory, so it stays", err=True)
    for public, private in attached_interfaces():  # gale-lb may have run with another file, as in the quick start.
        programs.remove_programs(public, private)
