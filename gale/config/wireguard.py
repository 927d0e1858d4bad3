"""Reads the WireGuard settings of lb.toml and node.toml, for clusters in which gale creates the interface itself."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv4Network, ip_address
from pathlib import Path
from typing import Annotated, Protocol

import msgspec

from gale.config.reading import InterfaceName, Table, refuse_unless
from gale.core.wireguard.peers import is_key
from gale.errors import ConfigError

KEY_FILE = "wireguard.key"
NODE_STATE = Path("/var/lib/gale-node")
PREFIX_MIN, PREFIX_MAX = 8, 30


class WireGuardTable(Table, frozen=True):
    """This is the table [private_interface.wireguard] of lb.toml."""

    network: str
    """This is the IPv4 network of all load balancers and nodes, such as `"10.99.0.0/16"`."""
    key_file: Path | None = None
    """This file has the load balancer's private key, which `gale-ctl wireguard key` creates.

    Default: `wireguard.key` in `state.directory`.
    """


class NodeWireGuardTable(Table, frozen=True):
    """This is the table [wireguard] of node.toml, as `gale-ctl node invite` writes it."""

    address: str
    """This is the node's address in [gale's WireGuard network](docs/NETWORKS.md#wireguard). `gale-ctl node invite`
    writes it.
    """
    key: Annotated[str, msgspec.Meta(min_length=1)]
    """This is the node's first key, which `gale-ctl node invite` writes too."""
    interface: InterfaceName = "gale0"
    """gale-node creates an interface with this name."""
    key_file: Path | None = None
    """The node keeps its own keys in this file.

    Default: `/var/lib/gale-node/NAME.key`.
    """


class WireGuardEntry(Protocol):
    """A WireGuardEntry is a load balancer's entry in the `addresses` of either file."""

    @property
    def endpoint(self) -> str | None: ...
    @property
    def key(self) -> str | None: ...


@dataclass(frozen=True, slots=True)
class WireGuardLoadBalancer:
    """A WireGuardLoadBalancer is a load balancer as a peer in the WireGuard network."""

    ip: str
    """This is its address inside the tunnel."""
    endpoint: str
    """This is the "IP:PORT" at which other peers reach it."""
    key: str
    """This is its public key."""


@dataclass(frozen=True, slots=True)
class WireGuardConfig:
    """A WireGuardConfig holds the validated WireGuard settings of a load balancer."""

    network: str
    key_file: Path
    members: tuple[WireGuardLoadBalancer, ...]


@dataclass(frozen=True, slots=True)
class NodeWireGuardConfig:
    """A NodeWireGuardConfig holds the validated WireGuard settings of a node."""

    interface: str
    address: IPv4Interface
    invitation: str = field(repr=False)
    """This is the private key in node.toml, which is valid until the node has generated its own."""
    key_file: Path
    members: tuple[WireGuardLoadBalancer, ...]


def read_wireguard(
    path: Path, table: WireGuardTable | None, entries: Iterable[tuple[str, WireGuardEntry]], state_directory: Path
) -> WireGuardConfig | None:
    """Validate the WireGuard settings of lb.toml, or return None if it has none. Raises ConfigError.

    `entries` has the IP address and the entry of each load balancer.
    """
    members = read_wireguard_load_balancers(path, "load_balancer_quorum.addresses", entries, wanted=table is not None)
    if table is None:
        return None
    key = "private_interface.wireguard.network"
    try:
        network = IPv4Network(table.network)
    except ValueError as error:
        raise ConfigError(f'{path}: {key} = "{table.network}": {error}: write e.g. "10.99.0.0/16"') from None
    refuse_unless(PREFIX_MIN <= network.prefixlen <= PREFIX_MAX, path, key, table.network, 'write e.g. "10.99.0.0/16"')
    for member in members:
        refuse_unless(
            ip_address(member.ip) in network,
            path,
            "load_balancer_quorum.addresses",
            member.ip,
            f"is not in {key} {network}, where all load balancers and nodes have their addresses",
        )
    return WireGuardConfig(str(network), table.key_file or state_directory / KEY_FILE, members)


def read_node_wireguard(
    path: Path, table: NodeWireGuardTable | None, entries: Iterable[tuple[str, WireGuardEntry]], name: str
) -> NodeWireGuardConfig | None:
    """Validate the WireGuard settings of node.toml, or return None if it has none. Raises ConfigError."""
    members = read_wireguard_load_balancers(path, "load_balancer.addresses", entries, wanted=table is not None)
    if table is None:
        return None
    try:
        address = IPv4Interface(table.address)
    except ValueError:
        raise ConfigError(f'{path}: wireguard.address = "{table.address}": write e.g. "10.99.0.17/16"') from None
    if not is_key(table.key):
        raise ConfigError(f"{path}: wireguard.key: not a WireGuard key: get a new file from gale-ctl node invite")
    return NodeWireGuardConfig(
        table.interface, address, table.key, table.key_file or NODE_STATE / f"{name}.key", members
    )


def read_wireguard_load_balancers(
    path: Path, key: str, entries: Iterable[tuple[str, WireGuardEntry]], *, wanted: bool
) -> tuple[WireGuardLoadBalancer, ...]:
    """Validate the endpoint and the public key of each load balancer. Raises ConfigError.

    `wanted` says that the file has a WireGuard table. Every entry then needs both keys, and otherwise none may have
    them.
    """
    members = []
    for position, (ip, entry) in enumerate(entries):
        where = f"{key}[{position}]"
        if not wanted:
            refuse_unless(
                entry.endpoint is None and entry.key is None,
                path,
                where,
                ip,
                "has a WireGuard key or endpoint, but the file has no WireGuard table",
            )
            continue
        refuse_unless(
            entry.endpoint is not None and entry.key is not None,
            path,
            where,
            ip,
            "needs the load balancer's endpoint and key: gale-ctl wireguard key prints its key",
        )
        endpoint, public = entry.endpoint or "", entry.key or ""
        refuse_unless(_is_endpoint(endpoint), path, f"{where}.endpoint", endpoint, 'write e.g. "198.51.100.2:51820"')
        refuse_unless(
            is_key(public), path, f"{where}.key", public, "not a public key: gale-ctl wireguard key prints it"
        )
        members.append(WireGuardLoadBalancer(ip, endpoint, public))
    keys = [member.key for member in members]
    refuse_unless(len(set(keys)) == len(keys), path, key, keys, "lists a key twice: each load balancer has its own")
    return tuple(members)


def _is_endpoint(text: str) -> bool:
    host, _, port = text.rpartition(":")
    try:
        address = ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    canonical = f"[{address}]" if address.version == 6 else str(address)
    return host == canonical and port.isascii() and port.isdecimal() and 1 <= int(port) <= 65_535


def invitation(name: str, address: str, private_key: str, members: Iterable[tuple[WireGuardLoadBalancer, int]]) -> str:
    """Return the node.toml of an invited node. `members` has each load balancer with its port for nodes."""
    entries = "\n".join(
        f'    {{ ip = "{peer.ip}", port = {port}, endpoint = "{peer.endpoint}", key = "{peer.key}" }},'
        for peer, port in members
    )
    return f"""\
# This file invites one machine. Run there: gale-node --config FILE
# Keep this file secret until the node has joined. After that, its key no longer admits anyone.

[load_balancer]
addresses = [
{entries}
]

[node]
name = "{name}"

[wireguard]
address = "{address}"
key = "{private_key}"
"""
