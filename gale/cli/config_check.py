"""Checks the configuration file of a load balancer."""

from dataclasses import replace
from pathlib import Path

from gale.codec.changes import parts
from gale.config import LbConfig, load_lb
from gale.config.services import refusing
from gale.core.floating.announcing import slow_move
from gale.core.services.change import FILE, Change
from gale.lb.machine.findings import require_possible_places
from gale.linux.netlink.offloads import judge
from gale.net.tls import Role, credentials, pair


def check_lb_config(file: Path) -> LbConfig:
    """The configuration, with warnings about this machine. Raises ConfigError, or HostError for its certificates."""
    settings = require_possible_places(load_lb(file), here=False)
    with refusing(file):
        list(parts(Change.to(FILE, settings.shared), limited=len(settings.quorum) > 1))
    if settings.quorum:
        credentials(settings.tls, Role.LOAD_BALANCER, settings.load_balancers)
    elif settings.tls:
        pair(settings.tls.ca, settings.tls.cert, settings.tls.key)
    machine_warnings = judge(
        settings.public_interface,
        settings.private_interface,
        settings.shared.bridged,
        settings.shared.floating_sources,
    )
    slow = slow_move(settings.shared.ranged, settings.arp_per_second)
    return replace(settings, warnings=(*settings.warnings, *machine_warnings, *filter(None, [slow])))
