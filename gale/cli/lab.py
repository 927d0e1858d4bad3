"""Defines gale-lab, the program that runs a gale cluster in network namespaces on one machine."""

import json
import os
import re
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, astuple
from functools import wraps
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from gale import __version__
from gale.cli.errors import OneLineGroup, debug_option, one_line_errors
from gale.cli.lab_screen import open_screen, print_report
from gale.errors import LabError
from gale.linux.bpf.syscall import IN_USER_NAMESPACE, has_user_namespace, require_bpf
from gale_lab.cluster import InstanceStatus, Lab
from gale_lab.demo.demo import OPTIONS, STARTS_WITHIN_S, WATCHED_S, Pace, play
from gale_lab.faults import Faults
from gale_lab.options import MODES, TUNNELS, LabOptions
from gale_lab.site import switch

PREFIX = "gale"


class InterruptedByError(LabError):
    """This error is raised when Ctrl-C, SIGTERM or a closed terminal stops gale-lab."""

    def __init__(self, number: int) -> None:
        super().__init__(f"stopped by {signal.Signals(number).name}; the lab is removed")
        self.exit_code = 128 + number


class StopSignals:
    """StopSignals records a signal that stops gale-lab. Call `check` wherever the work can safely be interrupted."""

    def __init__(self) -> None:
        self._number: int | None = None
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # Under nohup, SIGHUP stays ignored.
            if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._note)

    def _note(self, number: int, frame: object) -> None:
        self._number = self._number or number

    def check(self) -> None:
        if self._number is not None:
            raise InterruptedByError(self._number)


def with_prefix(text: str, prefix: str) -> str:
    """Add --prefix to the commands that a hint names, so that they reach the same lab."""
    commands = "|".join(map(re.escape, main.commands))
    return text if prefix == PREFIX else re.sub(rf"\bgale-lab (?=({commands})\b)", f"gale-lab --prefix {prefix} ", text)


def command(name: str | None = None, **settings: Any) -> Callable[[Callable[..., None]], click.Command]:
    """Decorate a command of gale-lab. It gets the lab, and its errors are printed as one line."""

    def decorate(function: Callable[..., None]) -> click.Command:
        @wraps(function)
        def run(lab: Lab, /, **options: Any) -> None:
            if has_user_namespace():
                raise LabError(f"{IN_USER_NAMESPACE}; scripts/demo works here too")
            if os.geteuid() != 0:
                raise LabError("network namespaces need root: sudo gale-lab …")
            try:
                function(lab, **options)
            except LabError as error:
                error.args = (with_prefix(str(error), lab.prefix),)
                raise

        guarded = one_line_errors("gale-lab")(run)
        return main.command(name, **settings)(debug_option(click.pass_obj(guarded)))

    return decorate


interface_option = click.option(
    "--interface",
    type=click.Choice(["private", "public", "management"]),
    default="private",
    show_default=True,
    help="Interface of the machine. Only the load balancers of a --site have a management interface.",
)


@click.group(cls=OneLineGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="gale-lab")
@click.option(
    "--prefix",
    default=PREFIX,
    show_default=True,
    help="Prefix of the namespaces' names. Use different prefixes to run several labs at once.",
)
@click.pass_context
@one_line_errors("gale-lab")
def main(context: click.Context, prefix: str) -> None:
    """Run a gale cluster in network namespaces on this machine.

    A lab runs the real programs, so you can try gale and its failover without other machines. Its machines are called
    lb-0, node-0, client and so on, and live in the namespaces gale-lb-0, gale-node-0 and gale-client. All commands need
    root.

    \b
    Example:
      sudo gale-lab up
      sudo gale-lab exec client -- curl http://10.77.1.10:8080/
      sudo gale-lab exec lb-0 -- gale-ctl cluster status
      sudo gale-lab down
    """
    context.obj = Lab(prefix)


@command()
@click.option("--load-balancers", default=3, show_default=True, help="Number of load balancers, 1 to 7.")
@click.option("--nodes", default=3, show_default=True, help="Number of nodes, 1 to 100.")
@click.option(
    "--mode",
    "modes",
    type=click.Choice(MODES),
    multiple=True,
    default=("l4",),
    show_default=True,
    help="Forwarding mode of the service, on port 8080. Repeat the option to add services: l2 on port 8082, l3 on"
    " 8083 and l4 on 8084.",
)
@click.option(
    "--tunnel",
    type=click.Choice(TUNNELS),
    default="ipv4",
    show_default=True,
    help="IP version of the tunnel in mode l3.",
)
@click.option(
    "--site",
    is_flag=True,
    help="Add what surrounds load balancers in production: two routers with the clients east and west behind them,"
    " firewalls, a strict switch and IPv6. Needs nftables.",
)
@click.option("--colocated", default=0, metavar="N", help="Make N load balancers also act as nodes of the l4 service.")
@click.option("--ipv6", is_flag=True, help="Add an IPv6 address for each IPv4 address: 10.77.1.10 is also fd77:1::10.")
@click.option("--udp", is_flag=True, help="Serve UDP too. Nodes reply with their name and the datagram.")
@click.option(
    "--one-arm",
    is_flag=True,
    help="Put all machines on the private network. Modes l2 and l3 then need --virtual or --floating.",
)
@click.option("--subnets", is_flag=True, help="Put the nodes in their own network behind a router (modes l3 and l4).")
@click.option(
    "--virtual",
    is_flag=True,
    help="Let every load balancer serve virtual addresses, from 10.77.9.10 on, which clients reach through routes.",
)
@click.option(
    "--floating",
    is_flag=True,
    help="Serve the floating address 10.77.1.50. In mode l4, nodes see traffic from its source address, 10.77.2.51.",
)
@click.option("--iperf", is_flag=True, help="Run iperf3 on node-0: on port 5202 for l2, 5203 for l3 and 5204 for l4.")
@click.option(
    "--far-mtu",
    default=0,
    metavar="MTU",
    help="Add a second client, far, behind two routers that are joined by a link with this MTU (1280 to 1500).",
)
@click.option(
    "--checks-before-routing",
    default=3,
    show_default=True,
    help="Number of health checks that a node must pass before it gets traffic.",
)
@click.option(
    "--checks-timeout", default="1s", show_default=True, help="Time without a health check after which a node fails."
)
@click.option(
    "--black-list-after-fails",
    default=-1,
    show_default=True,
    help="Number of failures after which a node is banned; -1 never bans.",
)
@click.option("--black-list-expiry", default="60s", show_default=True, help="How long such a ban lasts.")
@click.option("--enforce-single-configuration", is_flag=True, help="Set enforce_single_configuration in every lb.toml.")
@click.option("--tls", is_flag=True, help="Use TLS, and create a certificate for every machine.")
@click.option(
    "--wireguard",
    is_flag=True,
    help="Build the private network from WireGuard tunnels (modes l3 and l4). Needs wireguard-go.",
)
def up(lab: Lab, debug: bool, **options: Any) -> None:
    """Build a lab, and wait until all nodes get traffic.

    The public network is 10.77.1.0/24 and the private network is 10.77.2.0/24. In each of them, the addresses of load
    balancers start at .10 and those of nodes at .100. Clients have .200.

    \b
    Example:
      sudo gale-lab up --floating --mode l4 --mode l2
    """
    ending = StopSignals()
    start_s = time.monotonic()
    lab.up(LabOptions(**options))
    try:
        lab.wait_routing(STARTS_WITHIN_S, ending.check)
    except InterruptedByError:
        lab.down()
        raise
    except LabError as error:
        raise LabError(f"{error} (see gale-lab logs NAME; gale-lab down removes the lab)") from error
    print_status(lab)
    click.echo(f"All nodes get traffic after {time.monotonic() - start_s:.1f} s. Try:")
    hint = f"  gale-lab exec {lab.topology.usual_client.name} -- curl http://{lab.topology.endpoints[0]}/"
    click.echo(with_prefix(hint, lab.prefix))


@command()
@click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True, help="Output format."
)
def status(lab: Lab, output: str, debug: bool) -> None:
    """List the machines, and the addresses for clients."""
    if output == "json":
        instances = [asdict(instance) for instance in lab.status()]
        services = [asdict(service) for service in lab.options.services]
        endpoints = list(lab.topology.endpoints)
        click.echo(json.dumps({"instances": instances, "endpoints": endpoints, "services": services}, indent=2))
    else:
        print_status(lab)


def print_status(lab: Lab) -> None:
    table = Table("name", "role", "namespace", "running", "public", "private", box=None)
    for instance in lab.status():
        table.add_row(*cells(instance))
    Console(emoji=False).print(table)
    click.echo(f"Clients connect to {', '.join(lab.topology.endpoints)}")
    for service in lab.options.services[1:]:
        click.echo(f"  and port {service.port} for {service.name}, mode {service.mode}")


def cells(instance: InstanceStatus) -> tuple[str, ...]:
    running = "yes" if instance.running else "no"
    addresses = (instance.public or "", instance.private or "")
    return (instance.name, str(instance.role), instance.namespace, running, *addresses)


@command()
def ports(lab: Lab, debug: bool) -> None:
    """Show the switch's counters for each port.

    This needs a lab that was built with --site. Its switch counts ARP frames, and frames that it drops because their
    source address is invalid.
    """
    if not lab.options.site:
        raise LabError("only the switch of a site counts frames: gale-lab up --site")
    table = Table("port", "ARP frames", f"above {switch.ARP_PER_S} a second", "invalid source", box=None)
    for port, counted in switch.counters(lab.topology).items():
        table.add_row(port, *map(str, astuple(counted)))
    Console(emoji=False).print(table)


@command("exec", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("name")
@click.argument("words", metavar="COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
def exec_(lab: Lab, name: str, words: tuple[str, ...], debug: bool) -> None:
    """Run a command on one of the lab's machines.

    The exit code is that of the command.

    \b
    Example:
      sudo gale-lab exec lb-0 -- gale-ctl node list
    """
    command = words[1:] if words[0] == "--" else words
    if not command:
        raise click.UsageError("COMMAND is missing after the --")
    argv = lab.command(name, command)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the command would inherit this
    os.execve(argv[0], argv, {**os.environ, **lab.environment})


@command()
@click.argument("name")
def start(lab: Lab, name: str, debug: bool) -> None:
    """Start a stopped load balancer, node or router."""
    lab.start(name)


@command()
@click.argument("name")
def stop(lab: Lab, name: str, debug: bool) -> None:
    """Stop a load balancer or a node gracefully.

    A node drains first. A stopped load balancer leaves its BPF programs attached. To remove them, run `gale-lb --config
    FILE --detach` on it with `gale-lab exec`.
    """
    lab.stop(name)


@command()
@click.argument("name")
def kill(lab: Lab, name: str, debug: bool) -> None:
    """Kill a load balancer or a node with SIGKILL.

    A killed load balancer keeps forwarding, because its BPF programs stay attached in the kernel. In a lab with --site,
    this command also makes a router fail, and `start` brings it back.
    """
    lab.kill(name)


@command("power-off")
@click.argument("name")
def power_off(lab: Lab, name: str, debug: bool) -> None:
    """Cut the power of a load balancer or a node.

    Unlike after `kill`, its kernel stops forwarding too. `power-on` boots it again.
    """
    Faults(lab).power_off(name)


@command("power-on")
@click.argument("name")
def power_on(lab: Lab, name: str, debug: bool) -> None:
    """Boot a machine after `power-off`.

    A load balancer keeps its files, but has lost its BPF programs and flows.
    """
    Faults(lab).power_on(name)


@command()
@click.argument("name")
def pause(lab: Lab, name: str, debug: bool) -> None:
    """Freeze a load balancer or a node with SIGSTOP.

    This simulates a machine that hangs. `resume` lets it continue.
    """
    Faults(lab).pause(name)


@command()
@click.argument("name")
def resume(lab: Lab, name: str, debug: bool) -> None:
    """Resume a paused machine with SIGCONT."""
    Faults(lab).resume(name)


@command()
@click.argument("name")
@interface_option
def cut(lab: Lab, name: str, interface: str, debug: bool) -> None:
    """Drop all packets on one of a machine's interfaces.

    The link stays up, as it does when a switch fails. `heal` undoes this.
    """
    Faults(lab).cut(name, interface)


@command()
@click.argument("name")
@interface_option
def heal(lab: Lab, name: str, interface: str, debug: bool) -> None:
    """Reconnect an interface after `cut`."""
    Faults(lab).heal(name, interface)


@command()
@click.argument("name")
@click.argument("through")
def move(lab: Lab, name: str, through: str, debug: bool) -> None:
    """Route a virtual address to another load balancer.

    In a lab with --virtual, clients then reach the address of load balancer NAME through load balancer THROUGH.
    `gale-lab move NAME NAME` undoes this.
    """
    Faults(lab).move_address(name, through)


@command()
@click.argument("name")
def logs(lab: Lab, name: str, debug: bool) -> None:
    """Print the log of a machine."""
    click.echo(lab.log(name), nl=False)


@command()
def down(lab: Lab, debug: bool) -> None:
    """Remove the lab's processes, namespaces and files.

    Only what the lab created is removed.
    """
    click.echo("The lab is removed." if lab.down() else "There is no lab.")


@command()
@click.option("--once", is_flag=True, help="Play one round, instead of repeating until you press Ctrl-C.")
@click.option(
    "--watched",
    "watched_s",
    metavar="SECONDS",
    default=WATCHED_S,
    show_default=True,
    help="Time between two steps.",
)
def demo(lab: Lab, once: bool, watched_s: float, debug: bool) -> None:
    """Watch a cluster survive failures under traffic.

    The demo replaces any existing lab with its own. First a node fails, and then the load balancer that clients are
    connected to. Both come back, and at the end the lab is removed.
    """
    require_bpf()
    ending = StopSignals()
    with lab.store.demo():
        if lab.down():
            click.echo("Removed the lab that was there.")
        try:
            with open_screen() as screen:
                figures = play(lab, OPTIONS, Pace(watched_s), screen, ending.check, once=once)
        finally:
            lab.down()
    print_report(figures)


if __name__ == "__main__":
    main()
