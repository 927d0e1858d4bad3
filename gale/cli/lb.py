"""Defines gale-lb, the daemon that makes this machine a load balancer."""

import faulthandler
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

import gale
from gale.cli.errors import OneLineCommand, debug_option, one_line_errors
from gale.cli.log_options import log_format_option
from gale.errors import ConfigError, GaleError, HostError
from gale.installed.installation import installation
from gale.runtime.hangup import hangup_deferred
from gale.runtime.imports import hidden

if TYPE_CHECKING:
    from gale.config import LbConfig

DEFAULT_CONFIG = Path("/etc/gale/lb.toml")


@click.command(cls=OneLineCommand, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    default=lambda: DEFAULT_CONFIG,
    help=f"Configuration file. Default: {DEFAULT_CONFIG}.",
)
@click.option(
    "--check",
    is_flag=True,
    help="Check the configuration and this machine, then exit. As root, also try whether the kernel accepts the BPF"
    " programs, without attaching them. If gale-lb is running, also show what a reload would change.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Remove gale's BPF programs and undo its changes to this machine, then exit. This stops forwarding. Stop the"
    " daemon first.",
)
@click.option(
    "--compile",
    "ahead",
    is_flag=True,
    help="Compile the BPF programs now so that the first start is quick, then exit. Only a clone needs this, because"
    " packages contain the compiled programs.",
)
@log_format_option
@debug_option
@click.version_option(gale.__version__, prog_name="gale-lb")
@one_line_errors("gale-lb")
@hangup_deferred()
def main(config: Path, check: bool, detach: bool, ahead: bool, log_format: str, debug: bool) -> None:
    """Run a gale load balancer on this machine.

    gale-lb loads the BPF programs that forward clients' traffic to the nodes. It agrees with the other load balancers
    on which nodes are healthy, and keeps the kernel up to date. Send SIGHUP to reload the configuration.

    When gale-lb stops, its programs stay attached and continue to forward, but floating addresses need a running
    gale-lb on at least one load balancer. Use --detach to remove the programs.

    \b
    Exit codes:
      0  gale-lb finished, or was asked to stop.
      1  Something is missing on this machine, the kernel refused,
         or the certificates are unusable.
      2  The configuration or an option is wrong. Nothing was started.
    """
    # These imports take a second, so they come after SIGHUP is deferred.
    import uvloop

    with hidden("rich"):  # structlog would load it for a style of tracebacks that gale does not use.
        from gale.runtime.log import configure, logging_in_background
    from gale.config import load_lb
    from gale.lb.machine.findings import await_interfaces, validate_placement
    from gale.linux.bpf.capabilities import require_capabilities
    from gale.linux.memory import use_one_heap
    from gale.runtime.systemd import ServiceManager

    if check:
        _check(config)
        return
    if installation().is_image and config == DEFAULT_CONFIG and not os.path.exists(config):
        _explain_missing_file()
    settings = load_lb(config)
    try:
        if not ahead:
            require_capabilities(folders=[] if detach else [settings.state_directory])
    except HostError as error:
        if detach or debug or installation().is_image:  # A container's missing options cause most other obstacles.
            raise
        _explain_failed_start(settings, error, lacks_capabilities=True)
    use_one_heap()
    configure("debug" if debug else "info", log_format)
    from gale.lb import load_balancer  # loads Raft and gRPC, which only a running load balancer needs
    from gale.lb.machine import programs
    from gale.lb.network.addresses import NewAddressError

    if ahead:
        programs.compile_for(settings)
        return
    if detach:
        programs.remove(settings)
        public, private = settings.public_interface, settings.private_interface
        subject = f"{public} no longer runs" if public == private else f"{public} and {private} no longer run"
        click.echo(f"{subject} gale's programs")
        return
    faulthandler.enable()  # prints a traceback when the watchdog ends a stuck process with SIGABRT
    manager = ServiceManager.of(os.environ)
    if "NOTIFY_SOCKET" in os.environ:
        await_interfaces(settings, manager)
    running = load_balancer.LoadBalancerDaemon(settings, lambda: validate_placement(load_lb(config)), manager)
    try:
        validate_placement(settings)
        with logging_in_background():
            uvloop.run(running.run())
    except NewAddressError:
        with hangup_deferred():
            os.execv(sys.executable, sys.orig_argv)
    except GaleError as error:
        if debug:
            raise
        _explain_failed_start(settings, error, with_ports=not running.found_ports_free)


def _explain_failed_start(
    settings: "LbConfig", error: GaleError, with_ports: bool = True, lacks_capabilities: bool = False
) -> NoReturn:
    """List all the obstacles that --check lists, if one of them has stopped the start. Raise any other error as it is.

    A lack of capabilities counts too, although --check accepts it from users other than root.
    """
    with suppress(Exception):  # A failure to examine the machine must not hide the error.
        from gale.cli.first_start import single_load_balancer_advice
        from gale.cli.kernel_check import check_kernel
        from gale.cli.preflight import exit_with_obstacles, lb_obstacles, missing_interfaces
        from gale.linux.netlink.interfaces import NoInterfaceError

        obstacles = list(lb_obstacles(settings, check_kernel(settings, may_compile=False).obstacles, with_ports))
        if lacks_capabilities and str(error) not in obstacles:
            obstacles.append(str(error))
        if str(error) in obstacles or (isinstance(error, NoInterfaceError) and missing_interfaces(settings)):
            # systemctl status shows only the last ten lines, which must be the obstacles.
            advice = "" if "NOTIFY_SOCKET" in os.environ else single_load_balancer_advice(settings)
            exit_with_obstacles("gale-lb", error, obstacles, advice)
    raise error


def _explain_missing_file() -> NoReturn:
    """Raise the reason why a container has no lb.toml: an option is missing, or nobody has written the file yet."""
    from gale.cli.preflight import STATE_DIRECTORY
    from gale.linux.bpf.capabilities import require_capabilities

    require_capabilities(folders=[DEFAULT_CONFIG.parent, STATE_DIRECTORY])
    init = installation().while_stopped("gale-ctl cluster init --address IP")
    raise ConfigError(f"{DEFAULT_CONFIG}: does not exist: write it on the host, or run {init}")


def _check(file: Path) -> None:
    """Print the result of --check. Raises ConfigError also for an edit that the running gale-lb would refuse."""
    from gale.cli.config_check import check_lb_config
    from gale.cli.first_start import single_load_balancer_advice
    from gale.cli.kernel_check import check_kernel
    from gale.cli.preflight import check_summary, lb_cautions, lb_obstacles, print_warnings
    from gale.cli.reload_preview import preview_here, preview_lines
    from gale.lb.machine.findings import describe_cards

    if not os.path.exists(file):  # Whoever has just installed gale still learns whether it can work here.
        kernel = check_kernel(None)
        print_warnings(kernel.obstacles)
        click.echo(kernel.summary, err=True)
    settings = check_lb_config(file)
    preview = preview_here(file, settings)
    if preview and "error" not in preview:
        keys = ", ".join(preview["needs_restart"])
        if preview["refusal"] and not keys:
            raise ConfigError(f"{file}: a reload would be refused: {preview['refusal']}")
        # Any other file that differs in the machine's own keys may be meant for a restart, or for another machine.
        if keys and file.resolve() == Path(preview["file"] or DEFAULT_CONFIG).resolve():
            then = f"a restart would not apply it either: {preview['refusal']}" if preview["refusal"] else "restart it"
            raise ConfigError(
                f"{file}: is valid, but gale-lb would refuse a reload, which cannot change {keys}: {then}"
            )
    kernel = check_kernel(settings)
    obstacles = list(lb_obstacles(settings, kernel.obstacles))
    click.echo(f"{check_summary(file, obstacles)}; hash of the shared keys: {settings.shared.hash}")
    for warning in settings.warnings:
        click.echo(f"{file}: warning: {warning}", err=True)
    print_warnings(obstacles, lb_cautions(settings))
    for line in (*describe_cards(settings), kernel.summary):
        click.echo(line, err=True)
    for line in preview_lines(preview) if preview else ():
        click.echo(line)
    if obstacles and (advice := single_load_balancer_advice(settings)):
        click.echo(advice, err=True)


if __name__ == "__main__":
    main()
