"""Explains how to start a single load balancer to somebody whose file describes another cluster, as the sample does."""

from contextlib import suppress

from gale.cli.preflight import missing_interfaces
from gale.cli.setup.network import own_addresses, place_towards
from gale.cli.setup.unit import start_command
from gale.config import LbConfig
from gale.core.text.host_port import host_of
from gale.dataplane.host.interface_lock import is_gale_lb_running
from gale.errors import GaleError
from gale.installed.installation import installation
from gale.raft.disk import LOCK

_ANY_REMOTE_ADDRESS = "198.51.100.1"  # Only its route is looked up, which is usually the default route.
_ADVICE = """
This file describes a cluster of {count} load balancers. To run a single one on this machine instead,
save these lines as {file}, with the addresses of your own servers:

  [public_interface]
  net_interface_public = "{interface}"

  [[service]]
  name = "web"
  port = 80
  nodes = ["10.0.0.5", "10.0.0.6"]

Then start it:

  {start}

To create a cluster of your own, see gale-ctl cluster init --help."""


def single_load_balancer_advice(config: LbConfig) -> str:
    """Return the advice, or an empty string if the file fits or this machine has been a load balancer before.

    A member of a cluster that has merely lost its address must not be advised to replace its file.
    """
    if len(config.quorum) < 2 or config.managed or config.wireguard or _has_run_before(config):
        return ""
    is_listed = not {str(own.ip) for _, own in own_addresses()}.isdisjoint(map(host_of, config.quorum))
    if is_listed and not missing_interfaces(config):
        return ""
    sudo = installation().sudo
    file, start = "/etc/gale/lb.toml", f"{sudo}systemctl enable gale-lb && {sudo}systemctl restart gale-lb"
    if installation().is_image:
        start = installation().start
    elif not installation().has_unit:
        file, start = "lb.toml", f"{sudo}{start_command('lb')} --config lb.toml"
    return _ADVICE.format(count=len(config.quorum), file=file, interface=_likely_interface(), start=start)


def _has_run_before(config: LbConfig) -> bool:
    try:
        (config.state_directory / LOCK).stat()
    except OSError as error:
        return isinstance(error, PermissionError) or is_gale_lb_running()
    return True


def _likely_interface() -> str:
    with suppress(GaleError):
        return place_towards(_ANY_REMOTE_ADDRESS)[0]
    return next((name for name, _ in own_addresses()), "eth0")
