"""Defines the commands of the replicated log.

Commands state facts, such as "passed 2 checks", and never increments, such as "one more check". Load balancers are
identified by their Raft address "IP:PORT", and nodes by their name. `time_ms` is the proposer's clock, in
milliseconds since 1970-01-01 UTC.

The codec matches each class and its fields with a message of proto/gale/v1/state.proto by name, so these names are part
of the stored format.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from gale.core.cluster.roster import Roster
from gale.core.config.config_change import Change
from gale.core.config.shared_config import SharedConfig
from gale.core.forwarding.ban_table import BanGroup
from gale.core.state.cluster_state import Admission, Answer, Choice, Node, NodeInfo, Transition


@dataclass(frozen=True, slots=True)
class Passed:
    """Passed says that a node has passed `count` checks in a row, counted up to `checks_before_routing`."""

    node: NodeInfo
    count: int


@dataclass(frozen=True, slots=True)
class Missed:
    """Missed says that a node has passed no check for `checks_timeout`."""

    node: str
    reason: str = ""  # why the load balancer's own check fails, for the events


@dataclass(frozen=True, slots=True)
class NotServing:
    """NotServing says that a node's gale-node is running, and reports that its server is unhealthy."""

    node: str
    reason: str = ""  # gale-node's own words, for the events


@dataclass(frozen=True, slots=True)
class Goodbye:
    """Goodbye says that a node has left on purpose: its gale-node was stopped, or it is no longer listed."""

    node: str


Observation = Passed | Missed | NotServing | Goodbye


REACHES_NO_SERVER, CANNOT_PROBE = "reaches no server", "cannot probe"
"""These are the reasons why a load balancer may doubt its own checks (electorate.py). They are stored in the log."""
REASON_MAX = 200  # characters
REPORT_BYTES_MAX = 12 * 1024
"""The observations of one report must fit into this, as measured by `max_encoded_size`.

It is less than a log entry holds (replication/log_limits.py).
"""


def max_encoded_size(observation: Observation) -> int:
    """Return an upper bound for the bytes that an observation takes in the log."""
    if not isinstance(observation, Passed):
        return 16 + len(observation.node) + len(getattr(observation, "reason", "").encode())
    info = observation.node
    return 64 + len(info.id) + sum(map(len, info.addresses)) + sum(4 + len(service) for service in info.services)


@dataclass(frozen=True, slots=True)
class Report:
    """A Report lists what one load balancer has observed since its last report, in order."""

    time_ms: int
    load_balancer: str
    observations: tuple[Observation, ...]
    doubt: str = ""  # REACHES_NO_SERVER, CANNOT_PROBE or nothing


@dataclass(frozen=True, slots=True)
class Announce:
    """An Announce publishes a load balancer's address, version and configuration."""

    time_ms: int
    load_balancer: str
    api: str  # "IP:PORT" of its management API
    version: str
    shared: SharedConfig
    enforces: bool  # enforce_single_configuration
    leads: bool  # It is the leader, whose configuration is in force until the log holds one.
    members: tuple[str, ...] = ()  # its configured list of load balancers, itself included, sorted


@dataclass(frozen=True, slots=True)
class SetAlive:
    """SetAlive says that the leader has gained or lost contact with a load balancer."""

    time_ms: int
    load_balancer: str
    alive: bool


@dataclass(frozen=True, slots=True)
class LiftBans:
    """Lift the bans of nodes and clients that have expired by `time_ms`."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class SlowStart:
    """Advance the slow start of all nodes to the step that is due at `time_ms` (slow_start.py)."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class StopWaiting:
    """Let these priorities have the clients, without waiting any longer for other members (balancing/priorities.py)."""

    time_ms: int
    priorities: Mapping[str, int]  # by service


@dataclass(frozen=True, slots=True)
class SetClock:
    """Set the state's time to the leader's, whose clock would show `before_ms` had it not been stepped."""

    time_ms: int
    before_ms: int


@dataclass(frozen=True, slots=True)
class AuditInfo:
    """AuditInfo names the operator who gave a command, and the reason, for the events. Both may be empty."""

    who: str = ""
    why: str = ""


@dataclass(frozen=True, slots=True)
class Drain:
    """Stop sending new flows to a node if `on` is true, and otherwise start again."""

    time_ms: int
    node: str
    on: bool
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Ban:
    """Take a node out of service and refuse its checks for `for_ms`, or with 0 until the ban is lifted."""

    time_ms: int
    node: str
    for_ms: int = 0
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Unban:
    """Lift a node's ban and reset its count of fails."""

    time_ms: int
    node: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class RemoveNode:
    """Forget a node that is gone for good."""

    time_ms: int
    node: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class SetRoster:
    """Replace the list of load balancers, unless another change of it has come first (cluster/roster.py)."""

    time_ms: int
    roster: Roster
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class BanClients:
    """Ban these addresses and networks from all services if `on` is true, and otherwise lift their bans.

    `for_ms` is as in Ban. With an `owner`, only that owner's bans change. `listed` replaces `networks` for bans that
    have individual times, reasons and owners.
    """

    time_ms: int
    networks: tuple[str, ...]
    on: bool
    for_ms: int = 0
    audit: AuditInfo = AuditInfo()
    owner: str = ""
    listed: tuple[BanGroup, ...] = ()


@dataclass(frozen=True, slots=True)
class SetWeight:
    """Override a node's weight. The weight 0 removes the override."""

    time_ms: int
    node: str
    weight: int
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class HandOver:
    """HandOver asks the leader to transfer the leadership to `to`, or to any peer if that is empty.

    It only adds an event, which shows who asked, and keeps the next leader from undoing the request
    (floating/leader_placement.py).
    """

    time_ms: int
    to: str = ""
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Noted:
    """Noted records an event for an operator's command that does not change the state, such as ending flows."""

    time_ms: int
    subject: str
    before: str
    after: str
    cause: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Barrier:
    """A Barrier changes nothing. A proposer that sees it applied has seen everything that was committed before."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class Assign:
    """Assign is the leader's decision to give a floating address to a load balancer (floating/assignment.py)."""

    time_ms: int
    address: str  # the floating address's name
    was: int  # This is the index of the last assignment. The command has no effect after a later one.
    to: str
    term: int  # This is the leader's term. The command has no effect in another term.
    ended: bool  # If this is true, all leases have ended. Otherwise the holder has to release the address first.
    cause: str


@dataclass(frozen=True, slots=True)
class Release:
    """Release says that the holder of a floating address that is to move has stopped answering for it."""

    time_ms: int
    load_balancer: str
    address: str
    was: int  # index of the assignment that it gives up


SECRET_BYTES = 32


@dataclass(frozen=True, slots=True)
class ShareSecret:
    """ShareSecret sets the secret with which all load balancers hash flows. Only the first one takes effect."""

    time_ms: int
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class RotateKey:
    """RotateKey takes the next step in a change of the signing key (cluster/signing_keys.py)."""

    time_ms: int
    stage: int  # The change must still be in this stage.
    secret: bytes = field(repr=False)  # These random bytes become the new key, if this step needs one.


@dataclass(frozen=True, slots=True)
class MoveAddress:
    """Move a floating address to another load balancer. `address` is any address that identifies it."""

    time_ms: int
    address: str
    to: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class DrainLoadBalancer:
    """Move all floating addresses off a load balancer if `on` is true, and otherwise let it hold some again."""

    time_ms: int
    load_balancer: str
    on: bool
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Admit:
    """Invite a node into the WireGuard network, with this public key and address (wireguard/nodes.py)."""

    time_ms: int
    node: str
    key: str
    address: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Rekey:
    """Rekey offers a node's next public key, or with `done` confirms that the node uses it.

    Load balancers propose it on the node's behalf.
    """

    time_ms: int
    node: str
    key: str
    done: bool = False
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Expel:
    """Remove a node from the WireGuard network."""

    time_ms: int
    node: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class AddJoinToken:
    """Let machines join with a token for some time (admin/join_tokens.py)."""

    time_ms: int
    id: str
    role: str  # "lb" or "node"
    digest: bytes = field(repr=False)  # the hash of the token's secret
    for_ms: int
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class RevokeJoinToken:
    """End a token before it expires. Machines that have joined with it stay."""

    time_ms: int
    id: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class SetAdmissions:
    """Store each of these records, unless another change of it has come first (admin/admissions.py)."""

    time_ms: int
    records: tuple[Admission, ...]
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Configure:
    """Change the shared configuration (changes/owners.py). A large change comes in parts, and the last one commits."""

    time_ms: int
    change: Change
    part: int = 0
    more: bool = False  # More parts follow.
    file: str = ""  # the digest of the proposer's file, if the change comes from there
    # If this is false, the log only records the file's digest, unless it holds no configuration yet.
    edited: bool = False
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Restore:
    """A Restore carries one piece of a backup file. The last piece replaces the state (backup.py)."""

    time_ms: int
    data: bytes = field(default=b"", repr=False)
    part: int = 0  # Part 0 discards the pieces of any unfinished restore.
    more: bool = False  # More pieces follow.
    version: str = ""  # the version of gale that made the file
    force: bool = False  # Replace the state even if the cluster is in use.
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class CheckResult:
    """A CheckResult is one load balancer's result of one member check."""

    node: str
    check: str  # the check's key
    result: str  # UP, DRAIN, DOWN or BLOCKED (cluster_state.py)
    reason: str = ""  # why it is not up


@dataclass(frozen=True, slots=True)
class RefusingPorts:
    """RefusingPorts vouches for a machine that fails a check, and becomes one of its Refusing entries (nodes.py).

    It replaces what the same load balancer has reported for that check before.
    """

    node: str
    check: str  # MACHINE, or the key of a role check
    ports: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ReportMembers:
    """ReportMembers carries one load balancer's results of member checks (health/member_health.py)."""

    time_ms: int
    load_balancer: str
    results: tuple[CheckResult, ...]
    refusing: tuple[RefusingPorts, ...] = ()
    doubt: str = ""  # as in a Report


@dataclass(frozen=True, slots=True)
class Resolve:
    """Resolve carries the new answers for some host names, as the leader has looked them up (dns/answers.py)."""

    time_ms: int
    answers: Mapping[str, Answer]


@dataclass(frozen=True, slots=True)
class ReportVerdicts:
    """ReportVerdicts carries what a load balancer has decided while there was no quorum (health/verdict_reports.py)."""

    time_ms: int
    load_balancer: str
    nodes: tuple[Node, ...] = ()
    gone: tuple[str, ...] = ()  # the nodes that it has forgotten
    answers: Mapping[str, Answer] = field(default_factory=dict)
    events: tuple[Transition, ...] = ()
    tables: Mapping[str, bytes] = field(default_factory=dict, repr=False)  # as `SlotTable.packed` has them
    choices: Mapping[str, Choice] = field(default_factory=dict)


NodeCommand = Drain | Ban | Unban | SetWeight
AddressCommand = MoveAddress | DrainLoadBalancer
WireGuardCommand = Admit | Rekey | Expel
TokenCommand = AddJoinToken | RevokeJoinToken
AdminCommand = (
    NodeCommand
    | AddressCommand
    | WireGuardCommand
    | TokenCommand
    | HandOver
    | Noted
    | BanClients
    | RemoveNode
    | SetRoster
    | SetAdmissions
)
Command = (
    Report
    | Announce
    | SetAlive
    | LiftBans
    | SlowStart
    | StopWaiting
    | SetClock
    | Barrier
    | Assign
    | Release
    | ShareSecret
    | RotateKey
    | AdminCommand
    | Configure
    | Restore
    | ReportMembers
    | Resolve
    | ReportVerdicts
)


@dataclass(frozen=True, slots=True)
class ProposalId:
    """A ProposalId identifies a proposal, so that it is applied only once however often it is sent (sessions.py)."""

    proposer: str
    epoch: int  # This increases at each start of the proposer.
    sequence: int  # This increases within an epoch. A proposer starts its next proposal only after this one has ended.


@dataclass(frozen=True, slots=True)
class Proposal:
    """A Proposal is a command with its unique identity, and is the content of one log entry."""

    origin: ProposalId
    command: Command
