"""Compiles and removes the BPF programs of a load balancer while gale-lb does not run."""

import socket

from gale.config import LbConfig
from gale.dataplane.host.interface_lock import lock_interfaces
from gale.dataplane.host.leak_guard import remove_leak_guard
from gale.dataplane.host.neighbour_retrans import restore_neighbour_retries
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.program import compile_ahead, is_compiled
from gale.errors import HostError
from gale.lb.network.addresses import (
    initial_settings,
)
from gale.linux.netlink.interfaces import interface_addresses


def compile_for(config: LbConfig) -> None:
    """Compile the BPF programs for this configuration, so that the first start does not have to.

    An interface that does not exist yet is assumed to have no IPv6 address, unless gale creates it.
    """
    present = {name for _, name in socket.if_nameindex()}
    addresses6 = interface_addresses(config.private_interface, 6) if config.private_interface in present else ()
    addresses6 = addresses6 or (("::",) if config.wireguard else ())
    settings = initial_settings(config, "0.0.0.0", next(iter(addresses6), None), ("0.0.0.0",))
    compile_ahead(settings)
    if not is_compiled(settings):
        raise HostError("the programs were compiled, but could not be kept for the start: the line above says why")


def remove_programs(public: str, private: str) -> None:
    """Remove what a gale-lb with these interfaces has left, apart from WireGuard. That gale-lb must not be running."""
    restore_neighbour_retries(public, private)
    detach(public, private)
    remove_leak_guard(public, private)


def remove(config: LbConfig) -> None:
    """Remove gale's programs and maps, and restore the interfaces' settings."""
    with lock_interfaces(config.public_interface, config.private_interface):
        remove_programs(config.public_interface, config.private_interface)
        if config.wireguard:
            from gale.lb.network.wireguard import LoadBalancerWireGuard

            LoadBalancerWireGuard(config.wireguard, config.private_interface, config.state_directory).remove()
