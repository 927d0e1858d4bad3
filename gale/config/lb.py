"""Reads lb.toml."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec

import gale
from gale.config.effective import own_keys
from gale.config.listed_nodes import listed_nodes
from gale.config.mesh import MeshConfig, WireGuardTable, mesh
from gale.config.reading import (
    Duration,
    HostName,
    InterfaceName,
    IPv4Text,
    Port,
    Table,
    TlsFiles,
    WebAddress,
    read,
    refuse_unless,
)
from gale.config.services import PolicyKeys, ServiceKeys, refusing, shared_config, table_of, written
from gale.core.log_limits import announcement_bytes, too_long
from gale.core.membership import MEMBERS_MAX
from gale.core.services.keys import one_of, read_key
from gale.core.services.listed_node import ListedNode
from gale.core.services.rules import OWN, Place, Reserved, validating
from gale.core.shared import HealthPolicy, Service, SharedConfig
from gale.core.steps import at_once
from gale.errors import ConfigError


class PrivateInterface(Table, frozen=True):
    net_interface_private: InterfaceName | None = None
    node_port: Port = 7070
    api_port: Port = 5555
    load_balancer_port: Port = 9090
    wireguard: WireGuardTable | None = None


class PublicInterface(Table, frozen=True):
    net_interface_public: InterfaceName
    clients_port: Port = 8080
    virtual_addresses: Any = ()
    announce: str = "arp"


class NodeHealth(PolicyKeys, frozen=True):
    check: Any = None


class QuorumEntry(Table, frozen=True):
    ip: IPv4Text
    port: Port | None = None
    endpoint: str | None = None
    key: str | None = None


class LoadBalancerQuorum(Table, frozen=True):
    addresses: Annotated[tuple[QuorumEntry, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    enforce_single_configuration: bool = False
    without_quorum: str = "take"


LEARNING_MOST_MS = 600_000


class Forwarding(ServiceKeys, frozen=True):
    flows: Annotated[int, msgspec.Meta(ge=1 << 10, le=1 << 24)] = 1 << 18
    learning_time: Duration = Duration(60_000)


class State(Table, frozen=True):
    directory: str = "/var/lib/gale"


class Web(Table, frozen=True):
    """Metrics, health and the page, over HTTP."""

    address: WebAddress = WebAddress("loopback")
    port: Port = 5556
    names: tuple[HostName, ...] = ()


class Api(Table, frozen=True):
    """The management API on this machine, beside api_port."""

    socket: Annotated[str, msgspec.Meta(pattern=r"^(off|/[^\0]{1,100})\Z")] = "/run/gale/lb.sock"


class LbFile(Table, frozen=True):
    public_interface: PublicInterface
    private_interface: PrivateInterface | None = None
    load_balancer_quorum: LoadBalancerQuorum | None = None
    node_health: NodeHealth = NodeHealth()
    forwarding: Forwarding = Forwarding()
    service: tuple[dict[str, Any], ...] = ()
    floating_address: tuple[dict[str, Any], ...] = ()
    node: tuple[Any, ...] = ()
    state: State = State()
    web: Web = Web()
    api: Api = Api()
    tls: TlsFiles | None = None


@dataclass(frozen=True, slots=True)
class LbConfig:
    """The configuration of gale-lb."""

    # The two interfaces may be the same.
    private_interface: str
    public_interface: str
    # The size of the flow table (l4), a power of two.
    flows: int
    # For this long after a slot moved, unknown TCP connections in it go to its previous owner (l2, l3).
    learning_s: float
    node_port: int
    api_port: int
    raft_port: int
    # The "IP:PORT" of every load balancer, this one included. Empty: this one is by itself, and opens no port for Raft.
    quorum: tuple[str, ...]
    # Whether [private_interface] asks for ports towards nodes. Without it and without a quorum, the API is on loopback.
    serves_nodes: bool
    enforces: bool
    shared: SharedConfig
    # Nodes without gale-node, which load balancers check.
    nodes: tuple[ListedNode, ...]
    # Without a quorum, take floating addresses that nobody answers for.
    takes_unheld: bool
    state_directory: Path
    warnings: tuple[str, ...]
    # The keys that may differ between load balancers, as text.
    own: Mapping[str, str]
    # "off", "loopback", "private" or an IPv4 address.
    web_address: str
    web_port: int
    web_names: tuple[str, ...] = ()
    api_socket: Path | None = None
    tls: TlsFiles | None = None
    # gale makes the private interface, of WireGuard.
    mesh: MeshConfig | None = None

    @property
    def load_balancers(self) -> tuple[str, ...]:
        """The private addresses of all, this one included, without their ports."""
        return tuple(entry.rpartition(":")[0] for entry in self.quorum)

    @property
    def must_agree(self) -> dict[str, str]:
        """The keys that must agree on all load balancers, as text."""
        return {**dict(self.shared.canonical()), **{f"node.{node.name}": str(node) for node in self.nodes}}


def load_lb(path: Path) -> LbConfig:
    file = read(path, LbFile)
    private, public, flows = file.private_interface or PrivateInterface(), file.public_interface, file.forwarding.flows
    listed = file.load_balancer_quorum
    entries = listed.addresses if listed else ()
    quorum = tuple(f"{entry.ip}:{entry.port or private.load_balancer_port}" for entry in entries)
    health = file.node_health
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
    for key, port in ports.items():
        twins = [other for other, number in ports.items() if number == port and other != key]
        refuse_unless(not twins, path, key, port, f"is {''.join(twins[:1])} as well; take another")
    refuse_unless(
        flows & (flows - 1) == 0,
        path,
        "forwarding.flows",
        flows,
        f"must be a power of two, e.g. {1 << flows.bit_length()}",
    )
    refuse_unless(
        file.forwarding.learning_time <= LEARNING_MOST_MS,
        path,
        "forwarding.learning_time",
        f"{int(file.forwarding.learning_time)}ms",
        'the most is "10m"',
    )
    without_quorum = listed.without_quorum if listed else "take"
    refuse_unless(
        without_quorum in ("take", "release"),
        path,
        "load_balancer_quorum.without_quorum",
        without_quorum,
        'must be "take" or "release"',
    )
    reserved = Reserved(frozenset(_taken(file, quorum)), tuple(str(entry.ip) for entry in entries))
    with refusing(path):
        shared = _shared(file)
        at_once(validating(shared, reserved, table_of))
    if private.wireguard:
        for key, given, rule in (
            ("private_interface.net_interface_private", private.net_interface_private, "name the interface to make"),
            ("load_balancer_quorum.addresses", quorum, "WireGuard needs the list of load balancers, also of one"),
        ):
            refuse_unless(bool(given), path, key, given, rule)
    if quorum:
        _require_room(path, shared, quorum, private.api_port)
    private_interface = private.net_interface_private or public.net_interface_public
    return LbConfig(
        private_interface=private_interface,
        public_interface=public.net_interface_public,
        flows=file.forwarding.flows,
        learning_s=file.forwarding.learning_time / 1_000,
        node_port=private.node_port,
        api_port=private.api_port,
        raft_port=private.load_balancer_port,
        quorum=quorum,
        serves_nodes=file.private_interface is not None,
        enforces=listed is not None and listed.enforce_single_configuration,
        shared=shared,
        nodes=listed_nodes(path, file.node, health.check, shared.services),
        takes_unheld=without_quorum == "take",
        state_directory=Path(file.state.directory),
        warnings=tuple(_warnings(file)),
        own={
            **own_keys(file),
            "private_interface.net_interface_private": private_interface,
            "load_balancer_quorum.addresses": ", ".join(quorum) or "none: it is by itself",
        },
        web_address=file.web.address,
        web_port=file.web.port,
        web_names=file.web.names,
        api_socket=None if file.api.socket == "off" else Path(file.api.socket),
        tls=file.tls,
        mesh=mesh(
            path,
            private.wireguard,
            [(str(entry.ip), entry) for entry in entries],
            Path(file.state.directory),
        ),
    )


def _require_room(path: Path, shared: SharedConfig, quorum: Sequence[str], api_port: int) -> None:
    """Each load balancer announces all services to the others, in one entry of the log. One that is alone may have as
    many as it likes."""
    longest = max(quorum, key=len)
    api = f"{longest.rpartition(':')[0]}:{api_port}"
    excess = too_long(announcement_bytes(longest, api, gale.__version__, shared, quorum))
    if excess and len(quorum) > 1:
        raise ConfigError(
            f"{path}: service: what {len(shared.services)} services are called and where they are reached {excess}:"
            " take fewer, or shorter names"
        )


def _shared(file: LbFile) -> SharedConfig:
    public = file.public_interface
    routed = read_key("public_interface.announce", one_of("arp", "route"), public.announce) == "route"
    default = {"port": public.clients_port, "addresses": public.virtual_addresses, **written(file.forwarding, Service)}
    return shared_config(written(file.node_health, HealthPolicy), default, file.service, file.floating_address, routed)


def _taken(file: LbFile, quorum: Sequence[str]) -> Iterator[Place]:
    """Where load balancers listen themselves. With one interface, its own addresses are among those of services."""
    private = file.private_interface or PrivateInterface()
    web = [file.web.port] if file.web.address not in ("off", "loopback") else []
    one_arm = private.net_interface_private in (None, file.public_interface.net_interface_public)
    if one_arm and not quorum:
        for port in (*([private.node_port, private.api_port] if file.private_interface else []), *web):
            yield OWN, port, "tcp"
    for entry in quorum:
        ip, _, raft_port = entry.rpartition(":")
        for port in (private.node_port, private.api_port, int(raft_port), *web):
            yield ip, port, "tcp"
            if one_arm:
                yield OWN, port, "tcp"


def _warnings(file: LbFile) -> list[str]:
    if file.load_balancer_quorum is None:
        return []
    expected = (file.private_interface or PrivateInterface()).load_balancer_port
    warnings = []
    others = sorted({e.port for e in file.load_balancer_quorum.addresses if e.port not in (None, expected)})
    if others:
        warnings.append(
            f"load_balancer_quorum.addresses name port {', '.join(map(str, others))}"
            f" and load_balancer_port is {expected}: peers dial the entry's port, so this load balancer listens there"
        )
    if len(file.load_balancer_quorum.addresses) % 2 == 0:
        warnings.append("an even number of load balancers survives no more failures than one fewer: list an odd number")
    sources = sum(bool(each.get("source")) for each in file.floating_address)
    load_balancers = len(file.load_balancer_quorum.addresses)
    if file.public_interface.announce == "route" and 0 < sources < load_balancers:
        warnings.append(
            f"{sources} [[floating_address]] have a source, and there are {load_balancers} load balancers: one without"
            " takes no clients of mode l4, so write one for each"
        )
    return warnings
