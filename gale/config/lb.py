"""Reads and validates lb.toml, the configuration file of gale-lb.

The Table classes mirror the file, so the names of their fields are its keys. The docstring below a field becomes that
key's entry in docs/reference/keys.md. A key of this machine needs a restart unless it is marked as `Reloadable`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import msgspec

from gale.config.address_command import AddressCommand, read_address_command
from gale.config.health import Health, LocalProbe, read_health
from gale.config.machine_keys import MachineKeys, OneKey, Reloadable, machine_keys
from gale.config.own_keys import ADDRESS_COMMAND, own_keys
from gale.config.reading import (
    JOIN_PORT,
    Duration,
    HostName,
    InterfaceName,
    IPv4Text,
    Port,
    Size,
    Table,
    TlsFiles,
    WebAddress,
    expand_address_entries,
    parse_toml,
    read,
    read_text,
    refuse_unless,
)
from gale.config.services import (
    PolicyKeys,
    ServiceKeys,
    as_config_error,
    default_service_warnings,
    own_tables,
    pinned_services,
    shared_config,
)
from gale.config.wireguard import WireGuardConfig, WireGuardTable, read_wireguard
from gale.core.changes.file_edits import FileVersion
from gale.core.changes.shared_ports import waiting_warnings
from gale.core.changes.validation import Reserved
from gale.core.cluster.membership import MEMBERS_MAX
from gale.core.config.endpoints import Endpoint
from gale.core.config.keys import read_key, require
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import OWN
from gale.core.config.shared_config import SharedConfig
from gale.core.config.speaks_first import cookie_warning
from gale.core.config.tunnel_sources import read_prefixes
from gale.core.floating.announcements import ARP_PER_SECOND
from gale.core.machine.hooks import HOOKS
from gale.core.text.host_port import host_of, split_host_port


class PrivateInterface(Table, frozen=True):
    """This is the table [private_interface], which describes the side towards nodes and other load balancers."""

    net_interface_private: InterfaceName | None = None
    """This is the interface towards nodes and other load balancers.

    In mode `l4`, nodes may also be behind other interfaces, if they have a route back to the load balancer's private
    address. That does not work for nodes behind a tunnel, or in the network of the floating `source` addresses, so name
    their interface here. If this is not the public interface, no node can be behind the public one.

    Default: the public interface.
    """
    node_port: Port = 7070
    """gale-node sends its heartbeats to this port. If the cluster manages its list of load balancers, all of them must
    use the same one.
    """
    api_port: Port = 5555
    """The [API](docs/reference/api.md) listens at this port: on loopback, and on the private address if [the file opens
    it](docs/NETWORKS.md#ports).
    """
    load_balancer_port: Port = 9090
    """Raft uses this TCP and UDP port."""
    wireguard: OneKey[WireGuardTable | None] = None
    """This table makes gale [build a WireGuard network](#wireguard-keys)."""


class PublicInterface(Table, frozen=True):
    """This is the table [public_interface], which describes the side towards clients."""

    net_interface_public: InterfaceName | tuple[InterfaceName, ...]
    """This is the interface towards clients, or a list of up to 64 of them.

    List them in the same order on all load balancers. Only the first serves `l2` and `l3`.

    gale ignores the routes to clients on a machine with more than 4,096 routes, or whose rules route the service
    addresses in more than 16 different ways. All replies then return to the MAC address that the client's packets came
    from.
    """
    clients_port: Any = None
    """This is the port of the service `default`, an [older form](#older-forms). Write `false` for no such service.

    A file with any `[[service]]` has that service only if it sets one of its keys, or if a `[[node]]` names it.

    Default: `8080`.
    """
    virtual_addresses: Any = ()
    """These are the `addresses` of the service `default`, an [older form](#older-forms).

    Default: the floating addresses, or else this machine's IPv4 addresses.
    """
    announce: str = "arp"
    """Clients find floating addresses by `"arp"`, or by `"route"` with [BGP](docs/BGP.md).

    With floating addresses, load balancers also broadcast the results of their probes in Ethernet frames of type
    `0x88b5`. These are signed but not encrypted, so the public segment can read the sender's private address and how
    many of its checks pass. A frame of type `0x9000` about every two seconds keeps switches from forgetting the public
    interface's MAC address.
    """
    arp_per_second: int | None = None
    """This limits ARP announcements and probes on each interface, from 3 to 10000. VLANs share their interface's
    limit. ARP replies and the kernel's own requests do not count.

    Default: first announcements are unlimited, and the others are limited to 10.
    """
    hook: str = "auto"
    """gale [takes clients' packets](docs/NETWORKS.md#xdp-or-tc) in `"xdp"` or `"tc"`. `"auto"` chooses the cheaper one
    that suits the card.

    Connections continue when you change the hook, but a card may reset its link when it leaves XDP. In TC with jumbo
    frames, some packets above 3,000 bytes are fragmented or get an ICMP error.
    """
    address_command: Reloadable[Any] = None
    """gale-lb runs this [command](docs/HIGH-AVAILABILITY.md#address-commands) when this machine gains or loses a
    floating address. Write the program and its arguments as a list, or a table such as
    `{ gained = [...], lost = [...] }` with one or both of these keys. With `repeat = false` in that table, a command
    runs only once for each change, even if it fails.

    `lost` runs when another machine gets the address, when this one has had no lease for two seconds, and when gale-lb
    gives the address up as it stops.

    A call fails after 30 seconds, or with an exit code other than 0, and its children are killed when it ends. When
    `gained` returns, gale begins to probe the address. On each machine, the calls for one address run one after the
    other, and outdated ones are skipped. Up to 16 calls for different addresses run at once. Arguments and output never
    appear in the log, the API or a support bundle, because they may contain secrets.
    """

    @property
    def names(self) -> tuple[str, ...]:
        value = self.net_interface_public
        return (value,) if isinstance(value, str) else value


class NodeHealth(PolicyKeys, frozen=True):
    """This is the table [node_health]. Its other keys are those of HealthPolicy."""

    check: Any = None
    """This is the [check](#check-keys) of each `[[node]]` in this file that has none of its own.

    Default: a TCP connection.
    """


class QuorumEntry(Table, frozen=True):
    """A QuorumEntry is one load balancer in `load_balancer_quorum.addresses`."""

    ip: IPv4Text
    port: Port | None = None
    endpoint: str | None = None
    key: str | None = None


class LoadBalancerQuorum(Table, frozen=True):
    """This is the table [load_balancer_quorum], which lists the load balancers of the cluster."""

    addresses: Annotated[tuple[QuorumEntry, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    """These are the private addresses of all load balancers, including this one. Write `"IP"`, or `"IP:PORT"` for
    another Raft port.

    Default: without this table, the load balancer runs alone.
    """
    enforce_single_configuration: Reloadable[bool] = False
    """With `true`, the cluster ignores load balancers whose file differs in a shared key other than `[[node]]`, so
    bring all files up to date first. An edited file then takes effect as a whole once a majority has it, and commands
    cannot change what `lb.toml` owns. If you roll out an edit by restarts, the cluster decides nothing while no
    majority has the same file.
    """
    without_quorum: str = "take"
    """Without a quorum, the load balancer can `"take"` floating addresses that nobody answers for, or `"release"` its
    own. After a reboot, it takes them about five seconds after gale-lb has started.

    It takes nothing while its public interface has no carrier. If `source` differs from the public address, it also
    takes nothing while all of its known neighbours there are silent. With BGP, or if it does not normally hear the
    other load balancers on the public network, it must also reach at least one node.

    When the machines [meet again](docs/HIGH-AVAILABILITY.md#addresses-without-a-quorum), gale needs a route through the
    public interface to tell which one was cut off from the router. Without one, it may choose the half that has fewer
    clients. The connections of the machine that keeps the address can break if it is restarting at that moment, or
    rejoins more than 1.5 seconds after the others.
    """
    managed: bool = False
    """With `true`, the cluster manages its list of load balancers, and `addresses` names only this one and its first
    contacts. That needs TLS, and excludes `private_interface.wireguard`. `gale-ctl` sets this key when it makes or
    joins a cluster. A reload can then add to `addresses`, so that all machines can have the same file.
    """


LEARNING_MAX_MS = 600_000
EXPORTED = re.compile(r"(?:#.*\n|\n){0,100}# Revision (\d{1,10})\.\n(?:#.*\n|\n){0,100}\[(?!\[)")
"""This matches the first lines of the output of `gale-ctl config export`, also among the operator's comments."""


class Forwarding(ServiceKeys, frozen=True):
    """This is the table [forwarding]. Its other keys are those of Service, and describe the service "default"."""

    flows: Annotated[int, msgspec.Meta(ge=1 << 10, le=1 << 24)] = 1 << 18
    """This is the size of the [flow table](docs/PERFORMANCE.md#flows) for all `l4` services, a power of two from 1024
    to 16777216.
    """
    learning_time: Duration = Duration(60_000)
    """For this long, from `"0s"` to `"10m"`, `l2` and `l3` services look for open connections in slots that have moved.
    A longer time helps idle connections that gale does not know, and a shorter one puts fewer new ones at risk in a
    failover. With `"0s"`, every move resets the open connections in its slots, even with the agent.

    With floating addresses, gale replicates the pins of active connections, which takes five seconds for 100,000 of
    them. Otherwise they are lost with their load balancer.
    """
    tunnel_source: str | tuple[str, ...] | None = None
    """Each `l3` flow takes its tunnel's source from this prefix of 4 to 256 addresses, such as `"10.9.1.0/24"`. Write a
    list for both IP versions. With a single source, many network cards put all tunnels from one load balancer on one
    core of a server.

    Give each load balancer an unused prefix of its own. gale-node learns it by itself, and gets tunnels from the
    private address until then. **Routers, firewalls and servers without the agent must let the prefix pass,** so check
    their `rp_filter`.

    Routers also send "too big" errors there. If the path has a smaller MTU than the private interface, route the prefix
    to its load balancer, and run `ip route add local 10.9.1.0/24 dev lo` on that.

    Default: this machine's private address.
    """


class State(Table, frozen=True):
    """This is the table [state], which says where the Raft log is stored."""

    directory: str = "/var/lib/gale"
    """This folder holds the Raft log and other state. Several gale-lb on one machine each need their own folder,
    `api.socket` and interfaces.
    """


class ConnectionLogKeys(Table, frozen=True):
    """This is the table [connection_log], which says where the records of services with `log = true` go."""

    max_size: Size = Size(256_000_000)
    """The [connection log](docs/MONITORING.md#connection-log) may use this much disk space, such as `"500MB"` or
    `"20GB"`.
    """
    journal: bool = False
    """With `true`, each finished record also goes to standard error, as one JSON object with `"event": "connection"`.
    Beyond 5,000 records in 30 seconds, they go only to the files.

    Everybody who can read the journal or a support bundle then sees the clients' addresses.
    """


class Web(Table, frozen=True):
    """This is the table [web], which says where metrics, health and the status page are served over HTTP."""

    address: WebAddress = WebAddress("loopback")
    """gale-lb serves [health, metrics and the status page](docs/MONITORING.md) here. Write `"off"`, `"loopback"`,
    `"private"`, or an IPv4 address of this machine. The last two include loopback.
    """
    port: Port = 5556
    """It serves them at this port."""
    names: tuple[HostName, ...] = ()
    """HTTP requests without TLS may also use these host names.

    gale refuses unknown names, which prevents DNS rebinding.
    """


class Api(Table, frozen=True):
    """This is the table [api], which configures local access to the management API."""

    socket: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^(off|/[^\0]{1,100})\Z", description='"off", or an absolute path of up to 101 characters'
        ),
    ] = "/run/gale/lb.sock"
    """This is the path of the API's local socket, or `"off"`."""
    trust_local_users: Reloadable[bool] = False
    """With `true`, every [local user](docs/SECURITY.md#local-users) may make changes without a certificate.

    Otherwise only root and the group `gale` may. Over TCP, the user database decides who belongs to that group, so a
    process that only gets it from systemd's `SupplementaryGroups=` must use the socket.
    """


class LbTls(TlsFiles, frozen=True):
    """This is a load balancer's table [tls]."""

    optional: bool = False
    """With `true`, machines without a certificate keep the rights that they have without `[tls]`. A running cluster
    needs that while you turn TLS on. The port for agents then accepts only a third of the usual
    [number of connections](docs/SECURITY.md#rate-limits).
    """
    ca_key: Path | None = None
    """This is the file with the authority's key. With it, gale-lb admits machines and renews certificates."""
    join_port: Port = JOIN_PORT
    """gale-lb does so at this port, which must be the same on all load balancers."""

    @property
    def remedy(self) -> str:
        renews = f"gale-lb renews it at its start, if it can use {self.ca_key} and write to {self.cert.parent}"
        return renews if self.ca_key else ""


class LbFile(Table, frozen=True):
    """An LbFile is the whole of lb.toml. Services, floating addresses and nodes are validated in services.py."""

    public_interface: PublicInterface
    private_interface: PrivateInterface | None = None
    load_balancer_quorum: LoadBalancerQuorum | None = None
    node_health: NodeHealth = NodeHealth()
    local_check: Reloadable[Health | None] = None
    forwarding: Forwarding = Forwarding()
    service: tuple[dict[str, Any], ...] = ()
    floating_address: tuple[dict[str, Any], ...] = ()
    node: tuple[Any, ...] = ()
    state: State = State()
    connection_log: Reloadable[ConnectionLogKeys] = ConnectionLogKeys()
    web: Web = Web()
    api: Api = Api()
    tls: OneKey[LbTls | None] = None


@dataclass(frozen=True, slots=True)
class LbConfig:
    """An LbConfig is the validated configuration of gale-lb.

    Read a key from `file`. The other fields are values that have to be worked out, such as those of absent tables.
    """

    file: LbFile = field(compare=False, repr=False)
    keys: MachineKeys = field(repr=False)  # A reload compares these.
    # The two interfaces may be the same.
    private_interface: str
    public_interface: str
    # These are the further interfaces of `net_interface_public`, if that is a list.
    more_public: tuple[str, ...]
    node_port: int
    api_port: int
    raft_port: int
    # This has the "IP:PORT" of every load balancer, including this one. If it is empty, this one runs alone and opens
    # no port for Raft.
    quorum: tuple[str, ...]
    # This is true if the file has [private_interface], which opens the ports for nodes. Without it and without a
    # quorum, the API listens only on loopback.
    serves_nodes: bool
    # This is `enforce_single_configuration`.
    enforces: bool
    shared: SharedConfig
    # If this is true and there is no quorum, the load balancer takes floating addresses that nobody answers for.
    takes_over_without_quorum: bool
    state_directory: Path
    warnings: tuple[str, ...]
    # These are the keys that may differ between load balancers, as text.
    own: Mapping[str, str]
    api_socket: Path | None = None
    tls: LbTls | None = None
    # If this is set, gale creates the private interface itself, as a WireGuard interface.
    wireguard: WireGuardConfig | None = None
    # These are the prefixes of `forwarding.tunnel_source`.
    tunnel_sources: tuple[str, ...] = ()
    # These are the endpoints and addresses that services must not use.
    reserved: Reserved = field(default_factory=Reserved)
    # This is the file without its shared keys.
    own_tables: Mapping[str, Any] = field(default_factory=dict)
    # See FileVersion for these two.
    exported: int = 0
    pinned: frozenset[str] = frozenset()
    # If this is true, the log holds the list of load balancers, and `quorum` has only this one and its first contacts.
    managed: bool = False
    local_check: LocalProbe = field(default_factory=LocalProbe)
    address_command: AddressCommand = field(default_factory=AddressCommand)
    path: Path = field(default=Path(), compare=False)  # The configuration was read from this file.

    @property
    def version(self) -> FileVersion:
        """Return the part of the file that a reload merges into the cluster's configuration."""
        return FileVersion(self.shared, self.exported, self.pinned)

    @property
    def nodes(self) -> tuple[ListedNode, ...]:
        """Return the nodes that the load balancers check themselves."""
        return tuple(self.shared.listed.values())

    @property
    def load_balancers(self) -> tuple[str, ...]:
        """Return the private addresses of all load balancers, including this one, without their ports."""
        return tuple(host_of(entry) for entry in self.quorum)

    @property
    def must_agree(self) -> dict[str, str]:
        """Return the keys that must agree on all load balancers, as text."""
        return shared_keys(self.shared)


def shared_keys(shared: SharedConfig) -> dict[str, str]:
    """Return the keys of a shared configuration as text, without secrets."""
    return {**shared.pairs, **{f"node.{node.name}": str(node) for node in shared.nodes}}


def load_lb(path: Path) -> LbConfig:
    """Read and validate an lb.toml. Raises ConfigError."""
    return parse_lb(path, read_text(path))


def parse_lb(path: Path, text: str) -> LbConfig:
    """Read the text of an lb.toml. `path` names it in messages. Raises ConfigError."""
    tables = parse_toml(path, text)
    file = read(path, LbFile, expand_address_entries(tables, "load_balancer_quorum"))
    private = file.private_interface or PrivateInterface()
    public = file.public_interface
    flows = file.forwarding.flows
    listed = file.load_balancer_quorum
    entries = listed.addresses if listed else ()
    quorum = tuple(f"{entry.ip}:{entry.port or private.load_balancer_port}" for entry in entries)
    refuse_unless(
        len(set(quorum)) == len(quorum), path, "load_balancer_quorum.addresses", list(quorum), "lists an address twice"
    )
    ports = {
        "private_interface.node_port": private.node_port,
        "private_interface.api_port": private.api_port,
        "private_interface.load_balancer_port": private.load_balancer_port,
    }
    if file.web.address != "off":
        ports["web.port"] = file.web.port
    if file.tls and file.tls.ca_key:
        ports["tls.join_port"] = file.tls.join_port
    for key, port in ports.items():
        same_port = [other for other, number in ports.items() if number == port and other != key]
        refuse_unless(not same_port, path, key, port, f"is {''.join(same_port[:1])} as well; choose another port")
    refuse_unless(
        flows & (flows - 1) == 0,
        path,
        "forwarding.flows",
        flows,
        f"must be a power of two, e.g. {1 << flows.bit_length()}",
    )
    refuse_unless(
        file.forwarding.learning_time <= LEARNING_MAX_MS,
        path,
        "forwarding.learning_time",
        f"{int(file.forwarding.learning_time)}ms",
        'must be at most "10m"',
    )
    rate = ARP_PER_SECOND if public.arp_per_second is None else public.arp_per_second
    refuse_unless(3 <= rate <= 10_000, path, "public_interface.arp_per_second", rate, "must be from 3 to 10000")
    refuse_unless(public.hook in HOOKS, path, "public_interface.hook", public.hook, 'must be "auto", "xdp" or "tc"')
    without_quorum = listed.without_quorum if listed else "take"
    refuse_unless(
        without_quorum in ("take", "release"),
        path,
        "load_balancer_quorum.without_quorum",
        without_quorum,
        'must be "take" or "release"',
    )
    managed = listed is not None and listed.managed
    refuse_unless(
        not managed or (file.tls is not None and not file.tls.optional and not private.wireguard),
        path,
        "load_balancer_quorum.managed",
        managed,
        "needs [tls] without tls.optional, and cannot be combined with private_interface.wireguard",
    )
    reserved = Reserved(
        frozenset(_reserved_endpoints(file, quorum)),
        tuple(str(entry.ip) for entry in entries),
        file.private_interface is not None,
    )
    with as_config_error(path, LbFile):
        shared = shared_config(tables, reserved)
        local_check = read_health("local_check", file.local_check or Health())
        require(local_check.check or not file.local_check, "local_check", None, "say what to check, e.g. tcp = 443")
        address_command = read_key(ADDRESS_COMMAND, read_address_command, public.address_command)
        tunnel_sources = read_key("forwarding.tunnel_source", read_prefixes, file.forwarding.tunnel_source or ())
    if private.wireguard:
        for key, value, rule in (
            (
                "private_interface.net_interface_private",
                private.net_interface_private,
                "name the WireGuard interface that gale should create",
            ),
            (
                "load_balancer_quorum.addresses",
                quorum,
                "WireGuard needs the list of load balancers, even if there is only one",
            ),
        ):
            refuse_unless(bool(value), path, key, value, rule)
    distinct = 1 <= len(set(public.names)) == len(public.names) <= 64 and "lo" not in public.names[1:]
    rule = "must name 1 to 64 interfaces other than lo, each once"
    refuse_unless(distinct, path, "public_interface.net_interface_public", list(public.names), rule)
    private_interface = private.net_interface_private or public.names[0]
    state_directory = Path(file.state.directory)
    wireguard = read_wireguard(path, private.wireguard, [(str(entry.ip), entry) for entry in entries], state_directory)
    effective = {
        "public_interface.net_interface_public": public.names,
        "private_interface.net_interface_private": private_interface,
        "[private_interface.wireguard]": wireguard,
        "load_balancer_quorum.addresses": quorum,
        "state.directory": state_directory,
        ADDRESS_COMMAND: address_command,
    }
    return LbConfig(
        path=path,
        file=file,
        keys=machine_keys(file, effective, has_shared_keys=True),
        private_interface=private_interface,
        public_interface=public.names[0],
        more_public=public.names[1:],
        node_port=private.node_port,
        api_port=private.api_port,
        raft_port=private.load_balancer_port,
        quorum=quorum,
        serves_nodes=file.private_interface is not None,
        enforces=listed is not None and listed.enforce_single_configuration,
        shared=shared,
        takes_over_without_quorum=without_quorum == "take",
        state_directory=state_directory,
        warnings=(
            *_warnings(file),
            *_unserved_warnings(shared, reserved),
            *default_service_warnings(tables, shared),
            *waiting_warnings(shared),
            *filter(None, map(cookie_warning, shared.services)),
        ),
        own={
            **own_keys(file, local_check, address_command),
            "public_interface.arp_per_second": str(public.arp_per_second or ARP_PER_SECOND),
            "private_interface.net_interface_private": private_interface,
            "load_balancer_quorum.addresses": ", ".join(quorum) or "none: it is by itself",
        },
        api_socket=None if file.api.socket == "off" else Path(file.api.socket),
        tls=file.tls,
        reserved=reserved,
        own_tables=own_tables(tables),
        exported=int(export_header[1]) if (export_header := EXPORTED.match(text)) else 0,
        pinned=pinned_services(tables),
        managed=managed,
        local_check=local_check,
        address_command=address_command,
        wireguard=wireguard,
        tunnel_sources=tunnel_sources,
    )


def _reserved_endpoints(file: LbFile, quorum: Sequence[str]) -> Iterator[Endpoint]:
    """Yield the endpoints at which the load balancers themselves listen.

    If the private interface is also a public one, services without addresses are served at the same addresses.
    """
    private = file.private_interface or PrivateInterface()
    web = [file.web.port] if file.web.address not in ("off", "loopback") else []
    joining = [file.tls.join_port] if file.tls and file.tls.ca_key else []
    one_arm = private.net_interface_private in (None, *file.public_interface.names)
    if one_arm and not quorum:
        for port in (*([private.node_port, private.api_port] if file.private_interface else []), *web, *joining):
            yield OWN, port, "tcp"
    for entry in quorum:
        ip, raft_port = split_host_port(entry)
        for port in (private.node_port, private.api_port, raft_port, *web, *joining):
            yield ip, port, "tcp"
            if one_arm:
                yield OWN, port, "tcp"


def _unserved_warnings(shared: SharedConfig, reserved: Reserved) -> Iterator[str]:
    """Yield a warning if some services have no listed node, although no gale-node can check in either."""
    served = {name for node in shared.nodes if node.agentless for name in node.services or ("",)}
    names = [service.name for service in shared.implicit_member_services if not served & {service.name, ""}]
    if names and not reserved.agents:
        yield (
            f"no node can serve {', '.join(names[:5])}: list servers as [[node]], or add the table [private_interface],"
            " so that nodes with gale-node can check in"
        )


def _warnings(file: LbFile) -> list[str]:
    """Return warnings about a list of load balancers that is valid, but probably not what the operator wants."""
    if file.load_balancer_quorum is None:
        return []
    expected = (file.private_interface or PrivateInterface()).load_balancer_port
    warnings = []
    others = sorted({entry.port for entry in file.load_balancer_quorum.addresses if entry.port not in (None, expected)})
    if others:
        warnings.append(
            f"load_balancer_quorum.addresses name port {', '.join(map(str, others))}"
            f" and load_balancer_port is {expected}: peers connect to the entry's port,"
            " so this load balancer listens there"
        )
    load_balancers = len(file.load_balancer_quorum.addresses)
    if load_balancers > 2 and load_balancers % 2 == 0 and not file.load_balancer_quorum.managed:
        warnings.append("an even number of load balancers survives no more failures than one fewer: list an odd number")
    sources = sum(bool(floating.get("source")) for floating in file.floating_address)
    if file.public_interface.announce == "route" and 0 < sources < load_balancers:
        warnings.append(
            f"{sources} [[floating_address]] have a source, and there are {load_balancers} load balancers: one without"
            " a source cannot serve clients in mode l4, so write one for each"
        )
    return warnings
