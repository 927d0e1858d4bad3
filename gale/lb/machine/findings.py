"""Checks gale-lb's configuration against this machine's interfaces, addresses and routes.

It finds, for example, a node that a service's mode cannot reach. gale/cli/preflight.py prints the findings for --check.

gale-lb and its option --check both use these functions, so they report the same findings.
"""

import os
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial

from gale.config import LbConfig
from gale.config.services import DEFAULT_PORT, DEFAULT_SERVICE
from gale.core.changes.openings import NAME_CLIENTS, past_firewall
from gale.core.config.ports import PORT_MAX
from gale.core.config.shared_config import SharedConfig
from gale.core.machine.card_report import card_lines
from gale.core.machine.filter_order import FILTER_REMEDY, Obstacle, describe_obstacles
from gale.core.machine.hooks import choose_hook
from gale.core.machine.interface_checks import bond_warnings
from gale.core.machine.readiness import not_on_load_balancer
from gale.core.state.cluster_state import ClusterState
from gale.core.text.host_port import host_of
from gale.core.text.listing import join_some
from gale.dataplane.hairpin.hairpin import Endpoint
from gale.dataplane.hairpin.local_networks import read_local_networks
from gale.dataplane.host.filter_order import obstacles_to
from gale.dataplane.host.interface_lock import SHARED_PRIVATE, is_interface_locked
from gale.dataplane.host.public_hook import present_mode
from gale.dataplane.listening.own_ports import conflicts
from gale.dataplane.next_hops.resolver import NextHop, Resolver
from gale.dataplane.programs.program import HAIRPIN_PROGRAM, HANDOVER_PROGRAM, PUBLIC_PROGRAM
from gale.dataplane.settings import DataplaneSettings
from gale.errors import ConfigError, DataplaneError, GaleError
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.machine.guest_access import unlisted_guests
from gale.lb.machine.local_servers import is_within, loopback_only_warnings, nodes_at, servers_of
from gale.lb.network.addresses import initial_settings, own_address, own_public_addresses
from gale.linux.bpf.by_id import program_name
from gale.linux.bpf.capabilities import require_capabilities
from gale.linux.host.routing import why_no_ipv6
from gale.linux.netlink import dumps
from gale.linux.netlink.attach import PASS_PROGRAM
from gale.linux.netlink.cards import card_of, outgoing_card, qdiscs_of
from gale.linux.netlink.firewall import read_firewall
from gale.linux.netlink.interfaces import interface_addresses
from gale.linux.netlink.offloads import read_interface_stack
from gale.runtime.systemd import ServiceManager

BOOT_S = 120.0  # After this time since the boot, a missing interface or address is an error at once.
BOOT_POLL_S = 0.1
_LOWER_UP = 1 << 16  # linux/if.h


def validate_placement(config: LbConfig, here: bool = True) -> LbConfig:
    """Return the configuration, or raise ConfigError if a service's mode rules out one of its nodes or interfaces.

    Pass False for `here` if the file is meant for another machine, whose addresses are unknown.
    """
    shared = config.shared
    floating = {
        ip for floating_address in shared.floating for ip in (*floating_address.public, *floating_address.source)
    }
    own = {*config.load_balancers, *(assigned.address for assigned in (dumps.addresses() if here else ()))}
    for node in shared.listed.values():
        if taken := floating & {node.address, node.address6}:
            raise ConfigError(f"node {node.name}: {min(taken)} is a floating address: use the machine's own address")
        if node.address in own and (reason := not_on_load_balancer(shared, node.name, node.address)):
            raise ConfigError(f"node {node.name}: {reason}")
    for service in shared.services if config.more_public else ():
        if service.mode != "l4" and not service.addresses:
            raise ConfigError(
                f"service {service.name}: mode {service.mode} serves only {config.public_interface}, the first of"
                " net_interface_public: use l4, or set the service's addresses"
            )
    return config


def survey(config: LbConfig) -> Iterator[tuple[bool, str]]:
    """Yield the findings for --check, without changing anything.

    Each is a pair of whether gale is certain to fail because of it, and a line for the operator.
    """
    # Capabilities are only checked for root. Other users just check the file, and the unit has its own capabilities.
    capabilities = partial(require_capabilities, folders=[config.state_directory])
    rules: list[Callable[[], object]] = [capabilities] if os.geteuid() == 0 else []
    rules.append(partial(validate_placement, config))
    for require in rules:
        try:
            require()
        except GaleError as error:
            yield True, str(error)
    yield from ((True, line) for line in _interface_obstacles(config))
    ipv6 = [ip for floating in config.shared.floating for ip in floating.public if ":" in ip]
    if ipv6 and (reason := why_no_ipv6()):
        yield True, f"floating address {join_some(ipv6, 1)}: {reason}"
    try:
        settings = detect_settings(config)
    except DataplaneError as error:
        yield True, str(error)
        return
    except GaleError:
        return  # An interface or an address is missing, which --check reports with its configuration key.
    nodes = nodes_at({assigned.address for assigned in dumps.addresses()}, ClusterState(), config.shared)
    servers = servers_of(nodes, config.shared, settings)
    yield from ((True, line) for line in loopback_only_warnings(servers))
    yield from ((place.is_further and not place.interface, line) for line, place in settings.misplaced.items())
    bonds = _unsuitable_bonds(settings)
    yield from ((line in bonds, line) for line in cautions(settings, servers))
    yield from ((False, f"{line}: {FILTER_REMEDY}") for line in describe_obstacles(_filter_obstacles(settings)))
    yield from ((False, line) for line in unlisted_guests(settings))
    if not config.wireguard:
        yield from _node_findings(config, settings)


def describe_cards(config: LbConfig) -> Iterator[str]:
    """Yield a line for the public card, and for each card that leads to nodes, with what gale will do there."""
    public = next((link for link in dumps.interfaces().values() if link.name == config.public_interface), None)
    if public is None:
        return
    names = [config.private_interface]
    with suppress(GaleError):  # `survey` reports why.
        next_hops = routes_to([node.address for node in config.nodes if node.address], detect_settings(config))
        names += [next_hop.interface for next_hop in next_hops.values() if next_hop.interface not in ("", "lo")]
    others = {card.name: card for card in map(outgoing_card, dict.fromkeys(names)) if card and card.name != public.name}
    # Only root can see whose program is attached.
    present = present_mode(public.name) if os.geteuid() == 0 else next(iter(public.xdp), None)
    setting, private = config.file.public_interface.hook, outgoing_card(config.private_interface)
    card = card_of(public)
    yield from card_lines(setting, present, card, others.values(), private.name if private else "", qdiscs_of(card))


def detect_settings(config: LbConfig) -> DataplaneSettings:
    """Return the settings that a start would use now. Raises the same GaleError as that start would."""
    public = own_public_addresses(config)
    if config.wireguard:  # gale-lb creates the private interface itself.
        return initial_settings(config, "0.0.0.0", "::", public)
    source = host_of(own_address(config, interface_addresses(config.private_interface)))
    return initial_settings(config, source, next(iter(interface_addresses(config.private_interface, 6)), None), public)


def _interface_obstacles(config: LbConfig) -> Iterator[str]:
    """Yield a line for each interface that is down, or that another program or another gale-lb uses."""
    public, private = config.public_interface, config.private_interface
    for link in dumps.interfaces().values():
        if link.name in (public, private) and not link.flags & _LOWER_UP:
            yield f"{link.name} is down, or has no carrier: ip link show {link.name}"
        uses_xdp = link.name == public and not choose_hook(config.file.public_interface.hook, card_of(link)).prefers_tc
        if uses_xdp and os.geteuid() == 0:
            for name in set(map(program_name, link.xdp.values())) - {PUBLIC_PROGRAM, PASS_PROGRAM}:
                yield f"{public}: another XDP program is attached, {name!r}: detach it first"
    if is_interface_locked(private) and not is_interface_locked(public):
        yield f"{private}: another gale-lb runs on this interface: {SHARED_PRIVATE}"


def _filter_obstacles(settings: DataplaneSettings) -> Iterator[Obstacle]:
    """Yield the foreign TC filters that gale could not get in front of. Only kernels without TCX have any."""
    public = settings.public_interface
    for link in dumps.interfaces().values():
        if settings.has_l4 and link.name in (public, settings.private_interface, *settings.more_public, "lo"):
            yield from obstacles_to(link.name, link.index, HAIRPIN_PROGRAM)
        elif link.name == public and choose_hook(settings.hook, card_of(link)).prefers_tc:
            yield from obstacles_to(public, link.index, HANDOVER_PROGRAM)


def cautions(settings: DataplaneSettings, servers: Collection[Endpoint] = ()) -> Iterator[str]:
    """Yield a line for each thing that behaves differently than the machine's operator may expect."""
    server_ports = {server[1:] for server in servers}
    yield from conflicts(
        listener for listener in settings.listeners if (listener.port, listener.protocol) not in server_ports
    )
    if settings.more_public:
        for name in sorted(set(settings.more_public) - {link.name for link in dumps.interfaces().values()}):
            yield f"public_interface.net_interface_public: there is no interface {name}: gale serves it once it exists"
        if direct := next((listener for listener in settings.listeners if listener.mode != "l4"), None):
            yield f"service {direct.service}: mode {direct.mode} serves only clients on {settings.public_interface}"
    yield from _unsuitable_bonds(settings)


def opening_cautions(config: LbConfig) -> Iterator[str]:
    """Yield a line for services that need `allow`, and one if an implicit service of the last loaded file would end."""
    filtered = read_firewall() if os.geteuid() == 0 else {}
    is_strict = any(closed.bit_count() > PORT_MAX // 2 for closed in filtered.values())
    if ports := past_firewall(SharedConfig(), config.shared, filtered):
        yield (
            f"this machine's firewall may keep clients from {ports}, so gale refuses that if it is new, and reports a"
            f" problem if it is served already: {NAME_CLIENTS}"
        )
    elif is_strict and not any(service.allow for service in config.shared.services):
        yield f"a new service needs allow unless this machine's firewall admits everybody at its port: {NAME_CLIENTS}"
    loaded = LoadedFiles(config.state_directory).versions if os.access(config.state_directory, os.R_OK) else ()
    former = loaded[0].shared.by_name.get(DEFAULT_SERVICE) if loaded else None
    is_gone = DEFAULT_SERVICE not in config.shared.by_name and config.file.public_interface.clients_port is None
    if former and former.port == DEFAULT_PORT and is_gone:
        yield (
            f"the service {DEFAULT_SERVICE} at port {DEFAULT_PORT} ends, because the file has a [[service]] and does"
            f" not ask for it: to keep it, write clients_port = {DEFAULT_PORT} in [public_interface]"
        )


def _unsuitable_bonds(settings: DataplaneSettings) -> tuple[str, ...]:
    """Return a line for each bond on which floating addresses cannot move safely. gale-lb still starts there."""
    if not any(address.source or not address.routed for address in settings.floating):
        return ()
    sides = settings.public_interface, settings.private_interface
    return bond_warnings(sides, read_interface_stack(settings.public_interface))


def routes_to(addresses: Iterable[str], settings: DataplaneSettings) -> dict[str, NextHop]:
    """Look up the next hop of each address without sending any packet. Raises DataplaneError."""
    sources = filter(None, (settings.source_address, settings.source_address6))
    with closing(Resolver(None, settings.private_interface, sources)) as resolver:
        return resolver.resolve(addresses, with_macs=False)


def _node_findings(config: LbConfig, settings: DataplaneSettings) -> Iterator[tuple[bool, str]]:
    """Yield the findings about the routes to listed nodes, as `survey` does. Nodes with one finding share a line."""
    next_hops = routes_to([ip for node in config.nodes for ip in (node.address, node.address6) if ip], settings)
    modes = {service.name: service.mode for service in config.shared.services}
    local = read_local_networks(settings)
    addresses_by_finding = defaultdict[tuple[bool, str], list[str]](list)
    for node in config.nodes:
        node_modes = {modes.get(name) for name in node.services} or set(modes.values())
        for address in filter(None, (node.address, node.address6)):
            next_hop = next_hops[address]
            if next_hop.error:
                addresses_by_finding[True, next_hop.error].append(address)
            elif "l2" in node_modes and address == node.address and not next_hop.on_link:
                addresses_by_finding[True, "behind a router, which mode l2 cannot pass: use l3 or l4"].append(address)
            elif "l4" in node_modes and next_hop.other_interface and is_within(address, local.networks):
                if len(config.load_balancers) > 1:
                    addresses_by_finding[False, describe_container(settings)].append(address)
            elif (
                "l4" in node_modes and next_hop.other_interface and not local.receives_replies(next_hop.other_interface)
            ):
                addresses_by_finding[
                    not next_hop.can_receive_replies(settings), describe_detour(next_hop, settings)
                ].append(address)
    for (fails, text), addresses in addresses_by_finding.items():
        yield fails, f"node {join_some(addresses, 1)}: {text}"


def describe_container(settings: DataplaneSettings) -> str:
    """Describe what a node at the address of a local container needs in a cluster."""
    return (
        "it is a container of this machine, and the other load balancers vote against it unless they reach it:"
        f" publish its port and list {settings.source_address}:PORT instead, or see"
        " docs/CONTAINERS.md#a-containers-own-address"
    )


def describe_detour(next_hop: NextHop, settings: DataplaneSettings) -> str:
    """Describe what a node of mode l4 needs if it is behind an interface other than the private one."""
    remedy = f'set private_interface.net_interface_private = "{next_hop.other_interface}"'
    if next_hop.can_receive_replies(settings):
        return (
            f"behind {next_hop.other_interface}, where replies need"
            f" a route to {settings.source_address}: without one, {remedy}"
        )
    return f"behind {next_hop.other_interface}, but gale receives replies on {settings.private_interface}: {remedy}"


def await_interfaces(config: LbConfig, manager: ServiceManager, until_s: float = BOOT_S) -> None:
    """While the machine boots, wait until gale's own interfaces exist and have their addresses.

    network-online.target would wait for every NIC of the machine instead. The wait ends `until_s` seconds after the
    boot, and the start then reports what is still missing.
    """
    while time.monotonic() < until_s:
        try:
            detect_settings(config)
            return
        except GaleError as error:
            manager.notify(f"STATUS=starting: waiting for its interfaces: {error}")
        time.sleep(BOOT_POLL_S)
