"""Defines the records for status, counters, flows and packet explanations that gale-lb's components pass around.

Several of them are copied into gRPC messages, and their fields have the same names as in proto/.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from enum import IntEnum
from ipaddress import IPv4Network, IPv6Network

from gale.core.cluster.lost_majority import LogStatus
from gale.core.conditions import Condition, not_ready_reasons, problems_by_code, warning_texts
from gale.core.health.checks.failed_members import Reasons


class Stall(IntEnum):
    """A Stall says what is waiting for slow disks."""

    NONE = 0
    COMMITS = 1  # This load balancer judges the servers alone. Leases need no disk, so the addresses stay.
    ADDRESSES = 2  # An address needs another holder too, so all of them behave as they do without a quorum.


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """The ConsensusStatus is the state of Raft as one load balancer sees it. Addresses have the form "IP:PORT"."""

    leader: str | None
    term: int
    quorum: bool
    applied_index: int
    connected: frozenset[str]  # This includes the load balancer itself.
    learner: bool = False  # A learner receives the log but does not vote, because it is new or has lost its log.
    # For each ignored peer, this says why no Raft messages are exchanged with it.
    ignored: Mapping[str, str] = field(default_factory=dict)
    # For each peer, this describes the tolerated differences of its configuration.
    differs: Mapping[str, str] = field(default_factory=dict)
    refused: int = 0  # This counts the connections to the Raft port that were refused since the start.
    disk: str = ""  # This says why the state directory cannot be written.
    slow_disk: str = ""  # This says how long a recent write to it has taken, if that was too long.
    stalled: bool = False  # Commits are waiting for slow disks, here or elsewhere.
    diverged: str = ""  # This says how its state differs from that of its peers.
    outdated: str = ""  # This repeats `disk` or `diverged` if other load balancers would serve clients better.
    replacements: int = 0  # This counts how often its state was replaced by the majority's since the start.
    two_leaders: str = ""  # This says which load balancer leads beside its own leader.
    birth: str = ""  # This is the name of its log.
    last_entry: tuple[int, int] = (0, 0)  # These are the term and the index of the last entry in its log.
    error: str = ""  # Its ticks have failed with this unexpected error within the last few seconds.
    # These are its own host name, and those of the peers that it has met since its start.
    host_names: Mapping[str, str] = field(default_factory=dict)

    @property
    def can_commit(self) -> bool:
        return self.quorum and not self.stalled

    @property
    def log(self) -> LogStatus:
        return LogStatus(self.birth, *self.last_entry, self.quorum, self.learner)


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The NodeStatus is a node's status in the cluster, which it gets as the reply to a check."""

    phase: str  # It is "unknown" until the node is in the log.
    refusal: str = ""  # This says why its last check was refused. It is empty if the check was accepted.
    lacks: str = ""  # This says what the node is missing for one of its services, if anything.
    flows: int | None = None  # A node that is about to stop learns how many flows it has left (Operator.flows_left).
    accepted_key: str = ""  # This is the WireGuard key that the node has offered, once this load balancer accepts it.
    renew_key: bool = False  # An operator wants the node to offer a new key.
    # At these port ranges, the node's probe must send a PROXY header of this version.
    proxy_ports: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Replication:
    """A Replication says how current this load balancer's copies of another one's flows are."""

    lag_ms: int  # It has received everything that the other one had sent this long ago.
    delay_ms: int  # It has every flow that was established this long ago. This includes the wait for the next scan.
    mirrored: bool  # New TCP connections arrive from the other one's kernel, before their clients can see them.
    lost: int = 0  # This many of those messages did not arrive.


@dataclass(frozen=True, slots=True)
class SharingStatus:
    """The SharingStatus counts the flows that were synchronised with other load balancers since the start."""

    sent: int = 0
    received: int = 0
    not_adopted: int = 0  # These flows were received, but did not fit into the table.
    # For each peer, this counts the flows that still have to be sent to it.
    behind: Mapping[str, int] = field(default_factory=dict)
    replication: Mapping[str, Replication] = field(default_factory=dict)  # This is by the peer that sends the flows.


@dataclass(frozen=True, slots=True)
class LocalStatus:
    """The LocalStatus is everything that one load balancer reports about itself."""

    address: str
    version: str
    config_hash: str
    generation: int  # This is the generation of the view that the maps hold.
    consensus: ConsensusStatus
    verdicts: Mapping[str, int]
    attachments: Mapping[str, str]  # For each interface, this says how its program is attached.
    hook_reason: str = field(default="", kw_only=True)  # This says why the public interface has XDP or TC.
    degraded: tuple[str, ...] = ()  # It has removed these nodes on its own, because there is no quorum.
    # For each node that does not serve, this is the node's own explanation.
    not_serving: Mapping[str, str] = field(default_factory=dict)
    # For each pair of a node and a check's key, this says why the check fails.
    check_reasons: Mapping[tuple[str, str], str] = field(default_factory=dict)
    conditions: tuple[Condition, ...] = ()  # This is everything that is wrong or not ready yet.
    # For each service whose new flows get no reply, this is the likely cause.
    unanswered: Mapping[str, str] = field(default_factory=dict)
    # For each service and cause that is reported, this is the share of the recent flows that it has cost.
    lost: Mapping[tuple[str, str], float] = field(default_factory=dict)
    # For each pair of a service and a member that passes its checks but fails clients, this says what was seen.
    member_faults: Mapping[tuple[str, str], str] = field(default_factory=dict, kw_only=True)
    # For each service, this has the retries and the errors of the members that have had flows, by their numbers.
    attempts: Mapping[str, Mapping[int, tuple[int, int]]] = field(default_factory=dict, kw_only=True)
    evicted: Mapping[str, int] = field(default_factory=dict)  # This counts the evicted flows of each service.
    reused: Mapping[str, int] = field(default_factory=dict)  # This counts its unexpired UDP flows that lost their port.
    scarce: tuple[tuple[str, str], ...] = ()  # These are running out: ("table", "") or ("ports", a service).
    flooded: tuple[str, ...] = ()  # These services are under a SYN flood, which gale answers with cookies.
    # Outlier detection has ejected these ports, each given as a node's number and a port, for these reasons.
    refusing: tuple[tuple[tuple[int, int], str], ...] = ()
    # For each pair of an interface and a cause, this counts the frames that were lost after gale had forwarded them.
    lost_frames: Mapping[tuple[str, str], int] = field(default_factory=dict, kw_only=True)
    limits: Mapping[str, "LimitUsage"] = field(default_factory=dict, kw_only=True)  # This has each limited service.
    repairs: int = 0  # This counts the differences that were repaired in the kernel.
    # For each interface that leads to nodes, this says whether packets reach it by XDP or by TC.
    node_interfaces: Mapping[str, str] = field(default_factory=dict)
    # For each floating address held here, these are the milliseconds that its lease has left.
    leases: Mapping[str, int] = field(default_factory=dict)
    # For each address held here that another machine claims too, this is that machine's MAC address.
    conflicts: Mapping[str, str] = field(default_factory=dict)
    sharing: SharingStatus = field(default_factory=SharingStatus)
    # This says why it announces no routes. It is empty if it does, and None if gale never announces routes.
    unannounced: str | None = None
    withdrawn: tuple[str, ...] = ()  # These are the routed addresses that it does not announce.
    routed_clients: int | None = None  # The message LoadBalancerStatus explains it.
    doubted: tuple[str, ...] = ()  # These nodes run gale-node, but this load balancer also probes them.
    # These count the records of the connection log: "written", "dropped" and "not_in_journal".
    connection_records: Mapping[str, int] = field(default_factory=dict)
    # For each floating address, this is the reason for this load balancer's place in the ranking of holders.
    candidacy: Mapping[str, str] = field(default_factory=dict)
    # For each address that is held here or routed, this says what shows that it works, or is empty if nothing does.
    evidence: Mapping[str, str] = field(default_factory=dict)
    # For each floating address that would not work on this load balancer right now, this says why.
    ineligible: Mapping[str, str] = field(default_factory=dict)
    answered_elsewhere: tuple[str, ...] = ()  # It has no quorum, and hears another machine answer for these addresses.
    waiting: tuple[str, ...] = ()  # These agents wait for admission, each given as "NAME ADDRESS".
    servers_lost: str = ""  # It has no quorum, and misses the "checks" or "heartbeats" of all healthy nodes.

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

    @property
    def reasons(self) -> Reasons:
        """Return why nodes and members are out of service, as gale/core/status/ takes it."""
        return Reasons(self.not_serving, self.check_reasons, dict(self.refusing), self.member_faults)


@dataclass(frozen=True, slots=True)
class Traffic:
    """Traffic holds counters since the maps were created. Bytes are those of whole IP packets, with their headers."""

    in_packets: int = 0  # "In" means from clients to nodes.
    in_bytes: int = 0
    # "Out" means from nodes to clients. In l2 and l3, nodes reply directly and nothing is counted.
    out_packets: int = 0
    out_bytes: int = 0
    flows: int = 0  # This counts new flows. In l2 and l3, it counts SYNs.

    def __add__(self, other: "Traffic") -> "Traffic":
        return Traffic(*(getattr(self, counter.name) + getattr(other, counter.name) for counter in fields(self)))


@dataclass(frozen=True, slots=True)
class Counters:
    """Counters holds all counters of the data plane. Entries that are zero are left out."""

    verdicts: Mapping[str, int] = field(default_factory=dict)  # This counts packets by verdict.
    services: Mapping[str, Traffic] = field(default_factory=dict)  # The key is the service's name.
    nodes: Mapping[int, Traffic] = field(default_factory=dict)  # The key is the node's number.
    # Here, a member with a port of its own keeps its number, instead of being added to its node.
    members: Mapping[int, Traffic] = field(default_factory=dict, kw_only=True)
    # For each service of l2 or l3, this counts the slots that have moved recently.
    moved: Mapping[str, int] = field(default_factory=dict)
    # This counts the connections that were reset because no service has their server name, for some recent names.
    unknown_names: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LimitUsage:
    """LimitUsage says how a service's limits have acted on one load balancer.

    A limit is named by its key: "max_connections", "client_max_connections" or "client_max_rate".
    """

    # For each member with a maximum, by its number, these are its open connections and that maximum. The count includes
    # the flows that other load balancers have replicated.
    members: Mapping[int, tuple[int, int]] = field(default_factory=dict)
    # For each limit, these count the attempts that it has refused since gale-lb started, and those that it has only
    # reported. Each retransmitted SYN is an attempt.
    refused: Mapping[str, int] = field(default_factory=dict)
    reported: Mapping[str, int] = field(default_factory=dict)
    # For each limit, these are the clients that it has refused or reported recently (gale/lb/balancing/limits.py), or a
    # sample if there are hundreds. A client is an IPv4 address, or an IPv6 network such as "2001:db8::/64".
    clients: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def is_full(self, number: int) -> bool:
        """Return whether the member with this number is at its limit."""
        opened, maximum = self.members.get(number, (0, 0))
        return 0 < maximum <= opened

    @property
    def full_members(self) -> int:
        return sum(map(self.is_full, self.members))


NO_USAGE = LimitUsage()


@dataclass(frozen=True, slots=True)
class OpenConnections:
    """OpenConnections counts one load balancer's flows of mode l4 by name. A service that is missing has no count."""

    services: Mapping[str, int] = field(default_factory=dict)
    members: Mapping[str, Mapping[str, int]] = field(default_factory=dict)  # The keys are a service and a member.
    nodes: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PacketSample:
    """A PacketSample is one forwarded packet that was chosen at random."""

    client: str
    service: str
    length: int  # This is the length of the IP packet.
    is_reply: bool
    opens: bool  # The packet starts a connection.
    weight: int  # The sample stands for this many packets.


@dataclass(frozen=True, slots=True)
class PacketFilter:
    """A PacketFilter selects the packets of a capture. An empty field matches every packet."""

    clients: IPv4Network | IPv6Network | None = None
    service: str = ""
    verdict: str = ""


@dataclass(frozen=True, slots=True)
class CapturedPacket:
    """A CapturedPacket has the first bytes of a frame before and after gale, and the lengths of the whole frames."""

    time_ns: int  # This is counted from 1970.
    verdict: str
    service: str
    is_reply: bool
    before: bytes
    before_length: int
    after: bytes  # This is empty if gale has sent nothing.
    after_length: int


@dataclass(frozen=True, slots=True)
class PacketQuery:
    """A PacketQuery describes a packet to explain. Both addresses have the same IP version."""

    source: str
    source_port: int
    destination: str
    destination_port: int
    protocol: str = "tcp"  # The alternative is "udp".
    opening: bool = False  # This selects the first packet of a flow (a SYN in TCP) instead of a later one (an ACK).
    server_name: str = ""  # The client sends this normalised TLS server name, or none.


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """A FlowEntry is the entry of an explained packet's flow in the flow table."""

    source_port: int  # This is the client's port as the node sees it.
    state: str  # "opening", "established" or "ended"
    quiet_s: float  # This is the time since the flow's last packet.


@dataclass(frozen=True, slots=True)
class Header:
    """A Header is one protocol header of an explained packet."""

    name: str  # "ethernet", "vlan", "ipv4", "ipv6", "tcp", "udp", "icmp" or "icmpv6"
    fields: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Explanation:
    """An Explanation says what happens to a packet. Fields are empty or None for steps that it does not reach."""

    verdict: str  # The verdict, action and meaning are those of bpf/verdict.h.
    action: str
    meaning: str
    side: str = "public"  # The packet arrives at the "public" or the "private" interface.
    mode: str = ""
    service: str = ""
    slot: int | None = None  # The packet's hash selects this slot.
    node: int | None = None  # This is the number of the node that gets the packet.
    passed_over: int = 0  # This is the number of the slot's owner, if a new flow goes to another node.
    flow: FlowEntry | None = None
    interface: str = ""  # The packet leaves through this interface.
    headers: tuple[Header, ...] = ()  # These are the headers of the packet that leaves, the outermost first.
    limit: str = ""  # This limit of the service, named by its key, refuses the packet or reports it (see LimitUsage).
    owner_is_full: bool = False  # The member that would have got the new flow is at its limit.
    name_match: str = ""  # At a port with server names, this says which service the name selects, and why.


@dataclass(frozen=True, slots=True)
class NextHopStatus:
    """NextHopStatus describes the next hop towards one address of a node."""

    address: str
    trouble: str = ""  # This says why the address cannot be reached. It is empty if it can.
    interface: str = ""
    mac: str = ""
    router: str = ""  # This is the next hop's address, unless the next hop is the node itself.
    vlan: int = 0
    mtu: int = 0
    handover: str = ""  # This says why packets go through TC. It is empty if XDP redirects them.


@dataclass(frozen=True, slots=True)
class FlowChoice:
    """A FlowChoice is a filter for flows. A flow must match all fields, and the defaults match every flow."""

    clients: IPv4Network | IPv6Network | None = None
    port: int = 0  # This is the client's port.
    node: int | None = None  # This is the node's number.
    service: str = ""
    state: str = ""
    # These are the node's other numbers, which belong to its members with ports of their own.
    members: tuple[int, ...] = ()
    held: frozenset[str] = frozenset()  # The flows of these floating addresses count here even without a lease.
    reported: frozenset[tuple[str, int]] = frozenset()  # The pins of these services and nodes are not counted.

    def has_node(self, number: int | None) -> bool:
        return self.node in (None, number) or number in self.members


@dataclass(frozen=True, slots=True)
class Flow:
    """A Flow is one connection of mode l4 in the load balancer's flow table."""

    client: str
    client_port: int
    protocol: str
    service: str
    address: str  # The client has connected to this address.
    port: int
    node: int | None  # This is the node's number, or None if the node is gone.
    source_port: int
    state: str
    quiet_s: float


SHARED_FLOW_SIZE = 32
SHARED_ROUTE_SIZE = 16
SHARED_PINNED_SIZE = 64
SHARED_COOKIE_SIZE = 16
SHARED_PROGRESS_SIZE = 8
SHARED_SPLICE_SIZE = 16


@dataclass(frozen=True, slots=True)
class SharedFlows:
    """SharedFlows is a batch of flows in the form in which one load balancer sends them to another."""

    # For each listener number in `entries`, this is the address, port and protocol.
    listeners: Mapping[int, tuple[str, int, str]]
    entries: bytes  # Each entry is a struct shared_flow (bpf/abi.h) of SHARED_FLOW_SIZE bytes.
    # For each source number in `entries`, these are the addresses as the map `sources` has them.
    sources: Mapping[int, bytes] = field(default_factory=dict)
    pinned: bytes = b""  # These are the pinned connections of l2 and l3, with SHARED_PINNED_SIZE bytes each.
    # These are the return routes of `entries`, with SHARED_ROUTE_SIZE bytes each. Version 0.3.0 sends none.
    ways: bytes = b""
    # These are possible SYN cookies (syn_cookies.c) of SHARED_COOKIE_SIZE bytes. Versions before 0.5.0 send none.
    cookies: bytes = b""
    # Each entry of a spliced connection has a struct splice (bpf/splice/splice.h) of SHARED_SPLICE_SIZE bytes here.
    splices: bytes = b""
    # These are the TCP numbers or UDP idle times of `entries`. Versions before 0.7.0 send none.
    progress: bytes = b""
    late_ms: int = 0  # The receiver sets this if the flows may have taken this much longer to arrive than is tolerated.

    @property
    def count(self) -> int:
        """Return the number of flows, including pinned connections."""
        return len(self.entries) // SHARED_FLOW_SIZE + len(self.pinned) // SHARED_PINNED_SIZE

    @property
    def records(self) -> int:
        """Return the number of flows and cookies together."""
        return self.count + len(self.cookies) // SHARED_COOKIE_SIZE


NO_FLOWS = SharedFlows({}, b"")


@dataclass(frozen=True, slots=True)
class FlowSyncMessage:
    """A FlowSyncMessage is one message in the stream of flows from one load balancer to another."""

    flows: SharedFlows
    complete: bool  # Every flow has been sent at least once.
    # The next three fields are None before version 0.6.0.
    sent_ms: int | None = None  # This is the sender's monotonic clock.
    scanned_ms: int | None = None  # By the same clock, all flows that were established at this time have been sent.
    mirrored: int | None = None  # This is the serial number of the last message that its kernel has sent to this peer.
    borrows_ports: bool = False  # It may have UDP flows at ports from other shares (bpf/failover/port_shares.h).
    used_reserves: tuple[str, ...] = ()  # At these floating addresses, it also has some in the common reserve.


@dataclass(frozen=True, slots=True)
class MirrorToken:
    """A MirrorToken allows a peer's kernel to send new flows to this load balancer (bpf/failover/flow_mirror.c)."""

    token: int = 0  # With 0, it sends none.
    serial: int = 0  # Serial numbers up to this one have been used with the token.
    addresses: tuple[str, ...] = ()  # This load balancer masquerades its guests as these addresses.


FlowCounts = Mapping[tuple[str, str, int | None, str], int]
"""FlowCounts has the number of flows for each combination of service, protocol, node number and state."""


@dataclass(frozen=True, slots=True)
class ReloadEffects:
    """ReloadEffects describes what a reload of lb.toml does to the cluster's configuration."""

    changes: tuple[str, ...] = ()  # There is one line for each changed entry.
    lagging: tuple[str, ...] = ()  # In these entries, the cluster will still differ from the file.


@dataclass(frozen=True, slots=True)
class JoinPoint:
    """A JoinPoint is the "IP:PORT" at which a load balancer admits machines, and the fingerprint of its authority."""

    address: str
    authority: str
