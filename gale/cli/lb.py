"""gale-lb: run a load balancer on this machine."""

import faulthandler
import os
import sys
from pathlib import Path

import click

import gale
from gale.cli.errors import OneLineCommand, debug_option, one_line_errors
from gale.cli.log_options import log_format_option
from gale.hangup import hangup_deferred


@click.command(cls=OneLineCommand, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--config", type=click.Path(path_type=Path), required=True, help="Configuration file, e.g. /etc/gale/lb.toml."
)
@click.option("--check", is_flag=True, help="Check the configuration and this machine, then exit.")
@click.option(
    "--detach", is_flag=True, help="Remove gale from the interfaces, then exit. This machine stops forwarding."
)
@click.option("--compile", "ahead", is_flag=True, help="Compile the BPF programs for the first start, then exit.")
@log_format_option
@debug_option
@click.version_option(gale.__version__, prog_name="gale-lb")
@one_line_errors("gale-lb")
@hangup_deferred()
def main(config: Path, check: bool, detach: bool, ahead: bool, log_format: str, debug: bool) -> None:
    """Forward clients' traffic to the nodes.

    All load balancers of a cluster agree on the nodes that get traffic."""
    # These imports take a second, so they come after SIGHUP is deferred.
    import uvloop

    from gale.cli.config_check import check_lb_config
    from gale.cli.preflight import lb_cautions, lb_obstacles, warn_of
    from gale.config import load_lb
    from gale.lb.machine.boot import await_interfaces
    from gale.lb.machine.findings import require_possible_places
    from gale.linux.bpf.capabilities import require_rights
    from gale.log import configure
    from gale.systemd import ServiceManager

    settings = check_lb_config(config) if check else load_lb(config)
    if check:
        click.echo(f"{config}: valid; hash of the keys that must agree: {settings.shared.hash}")
        for warning in settings.warnings:
            click.echo(f"{config}: warning: {warning}", err=True)
        warn_of(lb_obstacles(settings), lb_cautions(settings))
        return
    if not ahead:
        require_rights()
    configure("debug" if debug else "info", log_format)
    from gale.lb import load_balancer  # loads Raft and gRPC, which only a running load balancer needs
    from gale.lb.new_address import NewAddressError

    if ahead:
        load_balancer.compile_for(settings)
        return
    if detach:
        load_balancer.remove(settings)
        public, private = settings.public_interface, settings.private_interface
        subject = f"{public} no longer runs" if public == private else f"{public} and {private} no longer run"
        click.echo(f"{subject} gale's programs")
        return
    faulthandler.enable()  # prints a traceback when the watchdog ends a stuck process with SIGABRT
    manager = ServiceManager.of(os.environ)
    if "NOTIFY_SOCKET" in os.environ:
        await_interfaces(settings, manager)
    require_possible_places(settings)
    running = load_balancer.LoadBalancerDaemon(settings, lambda: require_possible_places(load_lb(config)), manager)
    try:
        uvloop.run(running.run())
    except NewAddressError:
        with hangup_deferred():
            os.execv(sys.executable, sys.orig_argv)


if __name__ == "__main__":
    main()
