"""Reads and validates node.toml, the configuration file of gale-node.

The Table classes mirror the file, so the names of their fields are its keys. The docstring below a field becomes that
key's entry in docs/reference/keys.md. A key needs a restart unless it is marked as `Reloadable`.
"""

import socket
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgspec

from gale.config.health import Health, read_health
from gale.config.machine_keys import MachineKeys, OneKey, Reloadable, machine_keys
from gale.config.reading import (
    JOIN_PORT,
    SERVICES_MAX,
    Duration,
    HostName,
    IPv4Text,
    Name,
    Port,
    Table,
    TlsFiles,
    WebAddress,
    expand_address_entries,
    read,
    read_toml,
    refuse_unless,
)
from gale.config.services import as_config_error
from gale.config.wireguard import NodeWireGuardConfig, NodeWireGuardTable, read_node_wireguard
from gale.core.config.check import Check
from gale.core.config.keys import node_address6, read_key
from gale.core.text.names import is_name


class LoadBalancerEntry(Table, frozen=True):
    """A LoadBalancerEntry is one load balancer in `load_balancer.addresses`."""

    ip: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    hostname: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    port: Port = 7070
    endpoint: str | None = None
    key: str | None = None


class LoadBalancers(Table, frozen=True):
    """This is the table [load_balancer], which lists the load balancers that the node reports to."""

    addresses: Annotated[tuple[LoadBalancerEntry, ...], msgspec.Meta(min_length=1, max_length=7)]
    """List every load balancer, as `"HOST"` or `"HOST:PORT"`. The default port is 7070. If the cluster manages its
    list, gale-node learns the others from any of them.
    """


class NodeEntry(Table, frozen=True):
    """This is the table [node], which describes the node itself."""

    name: Name | None = None
    """The name must be unique in the cluster.

    Default: the machine's host name.
    """
    weight: Reloadable[Annotated[int, msgspec.Meta(ge=1, le=1_000)]] = 1
    """This is the node's share of new flows, from 1 to 1000."""
    services: Reloadable[Annotated[tuple[Name, ...], msgspec.Meta(max_length=SERVICES_MAX)]] = ()
    """The node serves only the services with these names.

    Default: all services.
    """
    address: IPv4Text | None = None
    """The agent uses this IPv4 address towards all load balancers. Set it if its routes to them have different source
    addresses.

    Default: each route chooses the address.
    """
    address6: str | None = None
    """The load balancers use this IPv6 address for the node.

    Default: the first global address of the interface towards them that is neither temporary nor deprecated.
    """
    drain_timeout: Reloadable[Duration] = Duration(30_000)
    """When the agent stops, it [waits this long for open connections](docs/NODES.md#stopping-the-agent). If a load
    balancer falls silent meanwhile, it waits for the whole time.

    It reports no failed probes during the wait. A second signal, such as `systemctl kill gale-node`, ends the wait.
    """
    backup: Reloadable[bool] = False
    """With `true`, the node is a [backup](docs/SERVICES.md#backup-members) in its services."""
    weight_command: Reloadable[tuple[str, ...]] = ()
    """This command prints the node's weight, as a number or as a percentage of `node.weight`. gale-node runs it every
    five seconds, and ignores changes of less than a tenth. If it fails, the last weight stays. `gale-ctl node weight`
    overrides it.
    """


class NodeWeb(Table, frozen=True):
    """This is the table [web], which says where metrics and health are served over HTTP."""

    address: WebAddress = WebAddress("off")
    """gale-node serves its health and metrics here. The values are the same as in `lb.toml`."""
    port: Port = 5557
    """It serves them at this port."""
    names: tuple[HostName, ...] = ()
    """HTTP requests may also use these host names."""


class NodeTls(TlsFiles, frozen=True):
    """This is a node's table [tls]. With `renew`, the node gets new certificates at the load balancers' `join_port`."""

    renew: bool = False
    """With `true`, the load balancers renew the node's certificate. gale-node must be able to write the files `tls.ca`
    and `tls.cert`.
    """
    join_port: Port = JOIN_PORT
    """This must be the load balancers' `tls.join_port`."""

    @property
    def remedy(self) -> str:
        return "run gale-ctl node join LOAD_BALANCER --token TOKEN here again, with a new token" if self.renew else ""


class NodeFile(Table, frozen=True):
    """A NodeFile is the whole of node.toml."""

    load_balancer: LoadBalancers
    node: NodeEntry = NodeEntry()
    health: Reloadable[Health] = Health()
    web: NodeWeb = NodeWeb()
    tls: Reloadable[NodeTls | None] = None
    wireguard: OneKey[NodeWireGuardTable | None] = None


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A NodeConfig is the validated configuration of gale-node.

    Each of `load_balancers` is a "HOST:PORT". If `address` is empty, the node is known by the source address of its
    connections. If `address6` is empty, gale-node finds it itself. `web_address` is "off", "loopback", "private" or an
    IPv4 address.
    """

    name: str
    load_balancers: tuple[str, ...]
    weight: int = 1
    services: tuple[str, ...] = ()
    address: str = ""
    address6: str = ""
    probe: Check | None = None
    probe_interval_s: float = 1.0
    probe_timeout_s: float = 1.0
    tls: NodeTls | None = None
    web_address: str = "off"
    web_port: int = 5557
    web_names: tuple[str, ...] = ()
    drain_timeout_s: float = 30.0
    wireguard: NodeWireGuardConfig | None = None
    """If this is set, gale-node creates a WireGuard interface to the load balancers, and `address` lies inside it."""
    backup: bool = False
    weight_command: tuple[str, ...] = ()
    keys: MachineKeys = field(default_factory=dict, compare=False, repr=False)  # A reload compares these.


def load_node(path: Path) -> NodeConfig:
    """Read and validate a node.toml. Raises ConfigError."""
    file = read(path, NodeFile, expand_address_entries(read_toml(path), "load_balancer", "hostname"))
    load_balancers = []
    for position, entry in enumerate(file.load_balancer.addresses):
        refuse_unless(
            (entry.ip is None) != (entry.hostname is None),
            path,
            f"load_balancer.addresses[{position}]",
            entry,
            "needs either ip or hostname",
        )
        load_balancers.append(f"{entry.ip or entry.hostname}:{entry.port}")
    refuse_unless(
        len(set(load_balancers)) == len(load_balancers),
        path,
        "load_balancer.addresses",
        load_balancers,
        "lists one twice",
    )
    with as_config_error(path):
        probe = read_health("health", file.health)
        address6 = "" if file.node.address6 is None else read_key("node.address6", node_address6, file.node.address6)
    name = file.node.name or socket.gethostname()
    refuse_unless(
        is_name(name),
        path,
        "node.name",
        name,
        "the host name is not a valid node name: set one here",
    )
    entries = [(entry.ip or entry.hostname or "", entry) for entry in file.load_balancer.addresses]
    wireguard = read_node_wireguard(path, file.wireguard, entries, name)
    address = str(wireguard.address.ip if wireguard else file.node.address or "")
    effective = {
        "load_balancer.addresses": load_balancers,
        "node.name": name,
        "node.address": address,
        "node.address6": address6,
        "[wireguard]": wireguard,
    }
    return NodeConfig(
        keys=machine_keys(file, effective),
        name=name,
        load_balancers=tuple(load_balancers),
        weight=file.node.weight,
        services=file.node.services,
        address=address,
        address6=address6,
        probe=probe.check,
        probe_interval_s=probe.interval_s,
        probe_timeout_s=probe.timeout_s,
        tls=file.tls,
        web_address=file.web.address,
        web_port=file.web.port,
        web_names=file.web.names,
        drain_timeout_s=file.node.drain_timeout / 1_000,
        wireguard=wireguard,
        backup=file.node.backup,
        weight_command=file.node.weight_command,
    )
