"""Values that the parts of a load balancer exchange."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from ipaddress import IPv4Network, IPv6Network

from gale.core.conditions import Condition, not_ready_reasons, problems_by_code, warning_texts


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """Raft as one load balancer sees it. Addresses are quorum entries, "IP:PORT"."""

    leader: str | None
    term: int
    quorum: bool
    applied_index: int
    connected: frozenset[str]  # itself included
    learner: bool = False  # it receives the log and does not vote: it is new, or has lost its log
    ignored: Mapping[str, str] = field(default_factory=dict)  # peer -> why no Raft messages are exchanged with it
    differs: Mapping[str, str] = field(default_factory=dict)  # peer -> tolerated differences of its configuration
    refused: int = 0  # connections to the Raft port refused since the start
    disk: str = ""  # why it cannot write its state directory
    diverged: str = ""  # how its state differs from that of its peers
    outdated: str = ""  # one of these two, if clients are better served by the other load balancers
    replacements: int = 0  # how often it has taken the majority's state instead of its own since the start


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's status in the cluster, as the answer to its check."""

    phase: str  # "unknown" before the node is in the log
    refusal: str = ""  # why its last check was refused; empty if it was taken
    lacks: str = ""  # what it lacks for one of its services; empty if nothing
    flows: int | None = None  # of a node that is about to stop: see Operator.flows_left
    accepted_key: str = ""  # the WireGuard key that it has offered, once this load balancer accepts it
    renew_key: bool = False  # an operator wants it to offer a new one
    proxy_ports: tuple[str, ...] = ()  # ranges at which its probe sends a PROXY header


@dataclass(frozen=True, slots=True)
class SharingStatus:
    """The exchange of flows with the other load balancers. The numbers are flows since the start."""

    told: int = 0
    heard: int = 0
    not_adopted: int = 0  # heard, but there was no place for them
    behind: Mapping[str, int] = field(default_factory=dict)  # load balancer -> flows that it is not told yet


@dataclass(frozen=True, slots=True)
class LocalStatus:
    """The status of this load balancer."""

    address: str
    version: str
    config_hash: str
    generation: int  # of the view that the maps hold
    consensus: ConsensusStatus
    verdicts: Mapping[str, int]
    attachments: Mapping[str, str]  # interface -> how its program is attached
    degraded: tuple[str, ...] = ()  # nodes that it has removed on its own, while there is no quorum
    not_serving: Mapping[str, str] = field(default_factory=dict)  # node -> why it does not serve, in its own words
    check_reasons: Mapping[tuple[str, str], str] = field(default_factory=dict)  # node and a check's key -> why it fails
    conditions: tuple[Condition, ...] = ()  # everything that is wrong or not ready yet
    unanswered: Mapping[str, str] = field(default_factory=dict)  # service whose new flows get no answer -> cause
    refusing: tuple[tuple[int, str], ...] = ()  # number of each member that new connections avoid, and why
    repairs: int = 0  # differences repaired in the kernel
    node_interfaces: Mapping[str, str] = field(default_factory=dict)  # interface on the way to nodes -> XDP or TC
    leases: Mapping[str, int] = field(default_factory=dict)  # floating address held here -> milliseconds of lease left
    conflicts: Mapping[str, str] = field(default_factory=dict)  # address held here -> MAC address that claims it too
    sharing: SharingStatus = field(default_factory=SharingStatus)
    unannounced: str | None = None  # why it announces no routes to clients; None: it never does, empty: it does
    doubted: tuple[str, ...] = ()  # nodes with gale-node that it checks too

    @property
    def problems(self) -> dict[str, str]:
        """Return the text of each problem by its code."""
        return problems_by_code(self.conditions)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return one line for each thing that works, but unsafely or with a limitation."""
        return warning_texts(self.conditions)

    @property
    def not_ready_reasons(self) -> tuple[str, ...]:
        """Return the reasons why /readyz fails. There are none while clients may use this load balancer."""
        return not_ready_reasons(self.conditions)


@dataclass(frozen=True, slots=True)
class Traffic:
    """Traffic since the maps were created. Bytes are those of the IP packets, headers included."""

    in_packets: int = 0  # from clients to nodes
    in_bytes: int = 0
    out_packets: int = 0  # from nodes to clients; in l2 and l3 nodes answer directly, and nothing is counted
    out_bytes: int = 0
    flows: int = 0  # new flows; in l2 and l3, SYNs

    def __add__(self, other: "Traffic") -> "Traffic":
        return Traffic(*(getattr(self, each.name) + getattr(other, each.name) for each in fields(self)))


@dataclass(frozen=True, slots=True)
class Counters:
    """All counters of the data plane. Zeros are left out."""

    verdicts: Mapping[str, int] = field(default_factory=dict)  # verdict -> packets
    services: Mapping[str, Traffic] = field(default_factory=dict)  # by name
    nodes: Mapping[int, Traffic] = field(default_factory=dict)  # by number
    moved: Mapping[str, int] = field(default_factory=dict)  # service of l2 or l3 -> slots that have moved recently


@dataclass(frozen=True, slots=True)
class PacketQuery:
    """A packet to explain. Both addresses have the same IP version."""

    source: str
    source_port: int
    destination: str
    destination_port: int
    protocol: str = "tcp"  # or "udp"
    opening: bool = False  # the first packet of a flow (TCP: SYN), and not one in its middle (TCP: ACK)


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """The entry of a packet's flow in the flow table."""

    source_port: int  # the client's port as the node sees it
    state: str  # "opening", "established" or "ended"
    quiet_s: float  # since its last packet


@dataclass(frozen=True, slots=True)
class Header:
    """One header of a packet."""

    name: str  # "ethernet", "vlan", "ipv4", "ipv6", "tcp", "udp", "icmp" or "icmpv6"
    fields: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Explanation:
    """What happens to a packet. Fields are empty or None for steps that the packet does not reach."""

    verdict: str  # verdict, action and meaning are those of bpf/verdict.h
    action: str
    meaning: str
    side: str = "public"  # or "private": the interface at which the packet arrives
    mode: str = ""
    service: str = ""
    slot: int | None = None  # of the packet's hash
    node: int | None = None  # number of the node that gets the packet
    passed_over: int = 0  # number of the slot's owner, if a new flow takes another node
    flow: FlowEntry | None = None
    interface: str = ""  # through which the packet leaves
    headers: tuple[Header, ...] = ()  # of the packet that leaves, outermost first


@dataclass(frozen=True, slots=True)
class Reached:
    """The next hop to an address of a node."""

    address: str
    trouble: str = ""  # why the address cannot be reached; empty if it can
    interface: str = ""
    mac: str = ""
    router: str = ""  # the next hop's address, if that is not the node itself
    vlan: int = 0
    mtu: int = 0
    handover: str = ""  # why packets go through TC; empty if XDP redirects them


@dataclass(frozen=True, slots=True)
class FlowChoice:
    """A filter for flows. All conditions must hold; the defaults match every flow."""

    clients: IPv4Network | IPv6Network | None = None
    port: int = 0  # the client's
    node: int | None = None  # number
    service: str = ""
    state: str = ""
    members: tuple[int, ...] = ()  # the node's other numbers: those of its members with ports of their own
    held: frozenset[str] = frozenset()  # The flows of these floating addresses count here even without a lease.

    def has_node(self, number: int | None) -> bool:
        return self.node in (None, number) or number in self.members


@dataclass(frozen=True, slots=True)
class Flow:
    """A flow of mode l4 in the load balancer's table."""

    client: str
    client_port: int
    protocol: str
    service: str
    address: str  # that the client connected to
    port: int
    node: int | None  # number; None if the node is gone
    source_port: int
    state: str
    quiet_s: float


SHARED_FLOW_SIZE = 32
SHARED_ROUTE_SIZE = 16
SHARED_PINNED_SIZE = 64
SHARED_COOKIE_SIZE = 16


@dataclass(frozen=True, slots=True)
class SharedFlows:
    """Flows as one load balancer tells them to another."""

    listeners: Mapping[int, tuple[str, int, str]]  # number in `entries` -> address, port, protocol
    entries: bytes  # SHARED_FLOW_SIZE bytes each, struct shared_flow of bpf/abi.h
    sources: Mapping[int, bytes] = field(default_factory=dict)  # number in `entries` -> addresses, as in `sources`
    strays: bytes = b""  # connections of l2 and l3 in moved slots: SHARED_PINNED_SIZE bytes each
    ways: bytes = b""  # to the client of each entry, SHARED_ROUTE_SIZE bytes each; version 0.3.0 tells none
    cookies: bytes = (
        b""  # possible SYN cookies (bpf/syn_cookies.c), SHARED_COOKIE_SIZE bytes each; new in version 0.5.0
    )

    @property
    def count(self) -> int:
        return len(self.entries) // SHARED_FLOW_SIZE + len(self.strays) // SHARED_PINNED_SIZE

    @property
    def records(self) -> int:
        """Return the number of flows and cookies together."""
        return self.count + len(self.cookies) // SHARED_COOKIE_SIZE


@dataclass(frozen=True, slots=True)
class FlowSyncMessage:
    """A message from one load balancer to another."""

    flows: SharedFlows
    complete: bool  # every flow has been told once


FlowCounts = Mapping[tuple[str, str, int | None, str], int]
"""(service, protocol, node number, state) -> number of flows."""


@dataclass(frozen=True, slots=True)
class ReloadEffects:
    """What a reload of lb.toml does to the cluster's configuration."""

    changes: tuple[str, ...] = ()  # one line for each entry
    lagging: tuple[str, ...] = ()  # the entries in which the cluster will still differ from the file
