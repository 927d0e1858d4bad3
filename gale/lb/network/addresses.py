"""Finds this machine's addresses, and derives the listen addresses and the data plane's settings from them."""

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

import structlog

from gale.config import LbConfig
from gale.core.config.ports import ranges
from gale.core.config.shared_config import SLOTS
from gale.core.machine.readiness import KEEPS_ADDRESS
from gale.core.status.problems import KNOWN_BY
from gale.core.text.host_port import host_of
from gale.dataplane.floating.subnets import read_subnets
from gale.dataplane.host.neighbour_retrans import repair_neighbour_retries
from gale.dataplane.listening.services import listeners
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.errors import ConfigError, GaleError, HostError
from gale.linux.netlink.interfaces import interface_addresses, local_addresses

log = structlog.get_logger()

ADDRESS_SETTLE_S = 1.0  # The address is read this long after the interfaces have changed, so that they can settle.


def own_address(config: LbConfig, addresses: Sequence[str]) -> str:
    """Return this machine's entry in the list of load balancers, given the `addresses` of its private interface."""
    quorum, interface = config.quorum, config.private_interface
    if not quorum:
        if not addresses:
            raise HostError(f"{interface} has no IPv4 address: give it one")
        return f"{addresses[0]}:{config.raft_port}"
    own = [entry for entry in quorum if host_of(entry) in addresses]
    if len(own) == 1:
        return own[0]
    if own:
        raise ConfigError(
            f"load_balancer_quorum.addresses: {' and '.join(own)} are both this machine: list each load balancer once"
        )
    raise ConfigError(
        f"load_balancer_quorum.addresses: none of {', '.join(quorum)} is on {interface}, which has"
        f" {', '.join(addresses) or 'no IPv4 address'}",
        remedy=unlisted_remedy(config),
    )


def unlisted_remedy(config: LbConfig) -> str:
    """Say what to do if this machine has none of the addresses in the list of load balancers."""
    if config.managed:
        return KEEPS_ADDRESS
    return "if those are your machines, list this load balancer too, by its private address"


def own_public_addresses(config: LbConfig, floating: Container[str] | None = None) -> tuple[str, ...]:
    """Return the IPv4 addresses of all public interfaces, except floating ones. Only the first one has to exist."""
    floating = config.shared.floating_by_address if floating is None else floating
    present = local_addresses() if config.more_public else {}
    more = (address for name in config.more_public for address in present.get(name, ()))
    return tuple(
        dict.fromkeys(ip for ip in (*interface_addresses(config.public_interface), *more) if ip not in floating)
    )


def node_listen_addresses(config: LbConfig, ip: str) -> list[str]:
    """Return the addresses at which gale-lb receives the checks of nodes. `ip` is its private address."""
    return [f"{ip}:{config.node_port}"] if config.serves_nodes else []


def api_listen_addresses(config: LbConfig, ip: str) -> list[str]:
    """Return the addresses at which gale-lb serves its API.

    A standalone load balancer that has only listed nodes serves it on loopback only, because no other machine needs it.
    """
    outside = [f"{ip}:{config.api_port}"] if config.serves_nodes or config.quorum else []
    return [*outside, f"127.0.0.1:{config.api_port}"]


def initial_settings(
    config: LbConfig, source_address: str, source_address6: str | None, public_addresses: tuple[str, ...]
) -> DataplaneSettings:
    """Return the data plane's settings for a start of gale-lb."""
    return DataplaneSettings(
        public_interface=config.public_interface,
        private_interface=config.private_interface,
        source_address=source_address,
        source_address6=source_address6,
        listeners=listeners(config.shared.services, public_addresses, config.public_interface),
        slots=SLOTS,
        flows=config.file.forwarding.flows,
        arp_per_second=config.file.public_interface.arp_per_second,
        hook=config.file.public_interface.hook,
        learning_s=config.file.forwarding.learning_time / 1_000,
        tunnel_sources=config.tunnel_sources,
        floating=config.shared.floating,
        more_public=config.more_public,
        public_addresses=public_addresses,
        subnets=read_subnets(config.public_interface, floating=config.shared.floating_by_address),
    )


def current_settings(config: LbConfig, running: DataplaneSettings) -> DataplaneSettings:
    """Return the running settings, updated with the addresses that the interfaces have now.

    Raises HostError if an address is missing without which clients get no reply.
    """
    for setting in repair_neighbour_retries(config.private_interface):
        log.warning("a kernel setting had been reset: gale-lb has set it again", setting=setting)
    if running.source_address not in interface_addresses(config.private_interface):
        raise HostError(
            f"{config.private_interface} has lost {running.source_address}, {KNOWN_BY}",
            remedy="add the address again",
        )
    floating = {ip for address in running.floating for ip in address.public}
    private6 = [ip for ip in interface_addresses(config.private_interface, 6) if ip not in floating]
    if not private6 and any(listener.mode == "l4" and ":" in listener.address for listener in running.listeners):
        raise HostError(
            f"{config.private_interface} has lost its IPv6 address, to which nodes answer in mode l4",
            remedy="give it one",
        )
    source_address6 = running.source_address6
    if private6 and source_address6 not in private6:
        source_address6 = private6[0]
    public = own_public_addresses(config, floating)
    listed = (*config.more_public, config.private_interface)
    subnets = read_subnets(config.public_interface, listed, running.subnets, floating)
    return replace(running, source_address6=source_address6, public_addresses=public, subnets=subnets)


def source_addresses(settings: DataplaneSettings) -> list[str]:
    """Return this load balancer's addresses on the private interface: IPv4, and IPv6 if it has one."""
    return [address for address in (settings.source_address, settings.source_address6) if address]


def endpoints(served: Iterable[Listener]) -> dict[str, tuple[str, ...]]:
    """Return where each service is served, as "address:port/protocol". Consecutive ports are merged into a range."""
    ports: dict[tuple[str, str, str], list[int]] = {}
    for listener in served:
        address = f"[{listener.address}]" if ":" in listener.address else listener.address
        ports.setdefault((listener.service, address, listener.protocol), []).append(listener.port)
    result: dict[str, tuple[str, ...]] = {}
    for (service, address, protocol), numbers in ports.items():
        result[service] = (*result.get(service, ()), *(f"{address}:{text}/{protocol}" for text in ranges(numbers)))
    return result


class NewAddressError(Exception):
    """This machine has a new address. gale-lb shuts down cleanly and has to start again."""


async def watch_address(config: LbConfig, ip: str, read_config: Callable[[], LbConfig], changed: asyncio.Event) -> None:
    """Raise NewAddressError when the private interface has lost `ip` and has another address, such as one from DHCP.

    Ports, checks, flows and the log all use the old address, so gale-lb has to start again. Only a standalone load
    balancer follows its address in this way. If a list of load balancers or a certificate names the address, only the
    operator can change it. `changed` is set whenever the machine's interfaces or addresses have changed.
    """
    while True:
        await asyncio.sleep(ADDRESS_SETTLE_S)
        changed.clear()
        with suppress(GaleError):  # The data plane reports a lost interface or address, and this loop tries again.
            present = await asyncio.to_thread(interface_addresses, config.private_interface)
            if present and ip not in present:
                await asyncio.to_thread(read_config)  # A restart with a broken file would end gale-lb.
                log.warning("this machine has a new address: gale-lb starts again", before=ip, address=present[0])
                raise NewAddressError
            await changed.wait()
