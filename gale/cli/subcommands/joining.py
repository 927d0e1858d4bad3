"""Implements `gale-ctl cluster join`, which sets this machine up as a further load balancer and starts gale-lb."""

import click

from gale.cli.command import Session
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.preflight import STATE_DIRECTORY
from gale.cli.setup import network
from gale.cli.setup.files import LB, lb_toml
from gale.cli.setup.segments import require_segment
from gale.cli.setup.steps import (
    ask_for_networks,
    interface_option,
    leftovers,
    load_balancer_argument,
    obtain_certificate,
    once_ready,
    port_of,
    require_absent,
    require_root,
    start,
    token_option,
)
from gale.config import load_lb
from gale.config.lb import parse_lb
from gale.core.text.host_port import host_of
from gale.errors import ConfigError, HostError, RemoteError
from gale.installed.installation import installation
from gale.linux.bpf.capabilities import require_capabilities
from gale.linux.bpf.features import require_global_functions
from gale.net.joining import Reply, Token

LOADS_WITHIN_S = 45.0  # A new voter still has to load its programs and copy the open flows.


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

    It first checks that the floating address answers ARP or neighbour discovery on this machine's interface. If not, it
    refuses the machine and changes nothing. It cannot check `ranges`, routed addresses, or an address whose active
    machine is down.

    If the command is interrupted, run it again. It keeps the key and the lb.toml that it has written.

    \b
    Example:
      sudo gale-ctl cluster join 192.168.1.2 --token TOKEN
    """
    token = Token.parse(token_text)
    require_root()
    require_capabilities()
    require_global_functions()
    private, own_ip = network.place_towards(host_of(address))
    if not LB.config.exists():
        if found := leftovers((), STATE_DIRECTORY):
            raise HostError(f"gale-lb has run here before ({found}): run gale-ctl cluster reset to join as a new one")
    elif not ((tls := load_lb(LB.config).tls) and tls.cert == LB.cert):
        require_absent([LB.config], "gale-ctl cluster join has not written it: move it away to join")
    if interface:
        network.place_of(own_ip, interface, "--interface")  # A typing error is reported before the cluster changes.
    if not LB.config.exists():  # Otherwise this was checked before, and a running gale-lb would drop the answers.
        interface = _check_networks(ask_for_networks(address, token, own_ip), interface, private)
    reply = obtain_certificate(LB, address, token, own_ip, own_ip)
    if LB.config.exists():
        LB.write(LB.config, LB.config.read_bytes())  # This only repairs its permissions.
    else:
        public = interface or _public_interface(reply, private)
        members = dict.fromkeys((*reply.load_balancers, f"{own_ip}:{reply.ports['load_balancer_port']}"))
        text = lb_toml(public, private, list(members), reply.shared, reply.ports, port_of(address))
        parse_lb(LB.config, text)
        LB.write(LB.config, text.encode())
        if "public_interface" in reply.shared:
            click.echo(f"{public}: routers must send clients here, so set up a routing daemon as docs/BGP.md describes")
    click.echo(f"{LB.config}: load balancer {own_ip} on {private}")
    if start(LB):
        count = once_ready(lambda session: _count_voters(session, own_ip))
        try:
            once_ready(_require_ready, LOADS_WITHIN_S)
        except HostError as error:
            click.echo(f"warning: {error}", err=True)
        click.echo(f"This machine has joined. The cluster has {count} load balancers.")
    elif installation().is_image:
        click.echo(f"Then `{installation().while_running('gale-ctl status')}` shows whether this machine has joined.")


def _check_networks(reply: Reply, interface: str | None, private: str) -> str | None:
    """Return the public interface if it is known. Raises GaleError if the floating addresses cannot work here."""
    if reply.held is None:  # The load balancer runs a version before 0.7.
        return interface
    public = interface or _public_interface(reply, private)
    for held, name in ((reply.held.public, public), (reply.held.private, private)):
        for warning in require_segment(held, name, insists=interface is not None):
            click.echo(f"warning: {warning}", err=True)
    return public


def _public_interface(reply: Reply, private: str) -> str:
    """Return the interface on which this machine meets the cluster's clients. Raises ConfigError."""
    if reply.one_interface:
        return private
    tables = reply.shared.get("floating_address", ())
    addresses = [address for floating in tables for address in floating.get("public", ()) if ":" not in address]
    if reply.shared.get("public_interface", {}).get("announce") == "route":
        if public := network.interface_to_routers(reply.public_networks, addresses, private):
            return public
    elif addresses:
        return network.place_of(addresses[0], None, "--interface")[0]
    raise ConfigError("--interface: name the interface on which clients arrive, and run the command again")


async def _require_ready(session: Session) -> None:
    """Raise RemoteError while this load balancer is not ready for traffic."""
    status = await session.cluster_status()
    for lb in status["load_balancers"]:
        if lb["address"] == status["asked"] and lb["not_ready_reasons"]:
            raise RemoteError("; ".join(lb["not_ready_reasons"]))


async def _count_voters(session: Session, own_ip: str) -> int:
    """Return how many load balancers vote. Raises RemoteError while this one is not among them."""
    voters = (await session.cluster_status())["voters"]
    if not any(voter.startswith(f"{own_ip}:") for voter in voters):
        raise RemoteError("it has not caught up with the others: can the load balancers reach each other's ports?")
    return len(voters)
