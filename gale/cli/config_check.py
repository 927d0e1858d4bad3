"""Checks the configuration file of a load balancer, for gale-lb --check and gale-ctl config check."""

import os
import shutil
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import structs

from gale.codec.changes import parts
from gale.config import LbConfig, load_lb
from gale.config.services import as_config_error
from gale.core.changes.validation import unchecked_services
from gale.core.config.config_change import FILE, Change
from gale.core.floating.announcements import slow_failover_warning
from gale.core.steps import at_once
from gale.core.text.host_port import host_of
from gale.errors import GaleError, HostError
from gale.lb.cluster.identity import own_credentials, own_member
from gale.lb.machine.findings import validate_placement
from gale.lb.network.addresses import own_address
from gale.linux.netlink.interfaces import interface_addresses
from gale.linux.netlink.offloads import check_interfaces
from gale.net.wireguard_keys import read_key


def check_lb_config(file: Path) -> LbConfig:
    """Load and check a configuration file, and add warnings about this machine to the result.

    Raises ConfigError, or HostError if the certificates are unusable.
    """
    settings = validate_placement(load_lb(file), here=False)
    with as_config_error(file):
        list(parts(Change.to(FILE, settings.shared), limited=len(settings.quorum) > 1))
    renewal = _check_certificates(settings)
    machine_warnings = check_interfaces(
        settings.public_interface,
        settings.private_interface,
        settings.shared.bridged,
        settings.shared.floating_sources,
        settings.file.public_interface.hook,
    )
    slow = slow_failover_warning(settings.shared.ranged, settings.file.public_interface.arp_per_second)
    unchecked = at_once(unchecked_services(settings.shared)).values()
    others = slow, renewal, *(f"{error} (gale refuses that unless it is in force already)" for error in unchecked)
    return replace(settings, warnings=(*settings.warnings, *machine_warnings, *filter(None, others)))


def _check_certificates(config: LbConfig) -> str:
    """Raise HostError if gale-lb could not start with its certificates. Return a warning if it has to renew them first.

    The renewal is tried on copies, because a check changes nothing."""
    ip, tls = _own_ip(config), config.tls
    try:
        own_credentials(config, ip)
    except HostError as unusable:
        if not (tls and tls.ca_key):
            raise
        from gale.lb.cluster.authority import Authority

        try:
            with TemporaryDirectory() as folder:
                copies = structs.replace(tls, ca=Path(folder, "ca.crt"), cert=Path(folder, "machine.crt"))
                shutil.copyfile(tls.ca, copies.ca)
                shutil.copyfile(tls.cert, copies.cert)
                Authority(copies, tls.ca_key).renew_if_due(datetime.now(UTC))
                own_credentials(replace(config, tls=copies), ip)
        except (OSError, HostError):
            raise unusable from None
        return f"{tls.cert} is not valid now, and gale-lb will renew it by itself: is this machine's clock right?"
    return ""


def _own_ip(config: LbConfig) -> str | None:
    """Return the private address with which gale-lb would start here, or None if the file is for another machine.

    Raises ConfigError for a WireGuard key that is malformed, or that no load balancer on the list has."""
    if config.wireguard:
        readable = os.access(config.wireguard.key_file, os.R_OK)
        return own_member(config.wireguard, read_key(config.wireguard.key_file)).ip if readable else None
    with suppress(GaleError):  # preflight.py reports the missing interface or address
        return host_of(own_address(config, interface_addresses(config.private_interface)))
    return None
