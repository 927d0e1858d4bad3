"""The commands of the replicated log. They state facts ("passed 2 checks"), never steps ("one more check").

Load balancers are named by their quorum address, "IP:PORT", and nodes by their name. `time_ms` is the proposer's clock,
in milliseconds since 1970-01-01 UTC.
"""

from dataclasses import dataclass, field

from gale.core.access.ban_table import BanGroup
from gale.core.services.change import Change
from gale.core.shared_config import SharedConfig
from gale.core.state import NodeInfo


@dataclass(frozen=True, slots=True)
class Passed:
    """The node's checks arrived `count` times in a row, counted up to `checks_before_routing`."""

    node: NodeInfo
    count: int


@dataclass(frozen=True, slots=True)
class Missed:
    """Nothing came from the node for `checks_timeout`."""

    node: str
    reason: str = ""  # why the load balancer's own check fails, for the events


@dataclass(frozen=True, slots=True)
class NotServing:
    """The node's agent is well and says that its service is not."""

    node: str
    reason: str = ""  # in the agent's words, for the events


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The node's agent was told to stop."""

    node: str


Observation = Passed | Missed | NotServing | Goodbye


REASON_MAX = 200  # characters
REPORT_BYTES_MAX = 12 * 1024
"""What the observations of a report may come to, by `max_encoded_size`: less than an entry of the log holds
(log_limits.py)."""


def max_encoded_size(observation: Observation) -> int:
    """What an observation comes to in the log, at most."""
    if not isinstance(observation, Passed):
        return 16 + len(observation.node) + len(getattr(observation, "reason", "").encode())
    info = observation.node
    return 64 + len(info.id) + sum(map(len, info.addresses)) + sum(4 + len(service) for service in info.services)


@dataclass(frozen=True, slots=True)
class Report:
    """What one load balancer saw since its last report, in order."""

    time_ms: int
    load_balancer: str
    observations: tuple[Observation, ...]


@dataclass(frozen=True, slots=True)
class Announce:
    """A load balancer's address, version and configuration."""

    time_ms: int
    load_balancer: str
    api: str  # "IP:PORT" of its management API
    version: str
    shared: SharedConfig
    enforces: bool  # enforce_single_configuration
    leads: bool  # it is the leader, and its configuration is in force until the log holds one
    members: tuple[str, ...] = ()  # its configured list of load balancers, itself included, sorted


@dataclass(frozen=True, slots=True)
class SetAlive:
    """The leader gained or lost contact with a load balancer."""

    time_ms: int
    load_balancer: str
    alive: bool


@dataclass(frozen=True, slots=True)
class LiftBans:
    """Lift bans of nodes and clients that have ended by `time_ms`."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class SlowStart:
    """Let nodes that began to route lately take the steps that are due by `time_ms` (slow_start.py)."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class AuditInfo:
    """The operator who gave a command, and the reason, for the events. Empty if not stated."""

    who: str = ""
    why: str = ""


@dataclass(frozen=True, slots=True)
class Drain:
    """Give a node no new flows (`on`), or give it some again."""

    time_ms: int
    node: str
    on: bool
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Ban:
    """Remove a node and refuse its checks for `for_ms`; 0: until its ban is lifted."""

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
class BanClients:
    """Keep these addresses and networks from all services (`on`), or lift their bans. `for_ms` as in Ban.

    With an `owner` it changes only that owner's bans. `listed` takes the place of `networks`, for bans that bring their
    own times, reasons and owners."""

    time_ms: int
    networks: tuple[str, ...]
    on: bool
    for_ms: int = 0
    audit: AuditInfo = AuditInfo()
    owner: str = ""
    listed: tuple[BanGroup, ...] = ()


@dataclass(frozen=True, slots=True)
class SetWeight:
    """Set a node's weight instead of its own; 0: use its own again."""

    time_ms: int
    node: str
    weight: int
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class HandOver:
    """An operator asks the leader to transfer leadership to `to`, or to any peer if it is empty.

    Changes nothing in the state. It is logged so that events show who asked."""

    time_ms: int
    to: str = ""
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Noted:
    """The result of an operator's command that does not change the state. It is logged so that events show it."""

    time_ms: int
    subject: str
    before: str
    after: str
    cause: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Barrier:
    """Changes nothing. A proposer that sees it applied has seen everything that was committed before."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class Assign:
    """The leader gives a floating address to a load balancer (floating.py)."""

    time_ms: int
    address: str  # the floating address's name
    was: int  # index of its last assignment; the command has no effect after a later one
    to: str
    term: int  # of the leader; the command has no effect in another term
    ended: bool  # nobody answers for the address any more; else its holder releases it first
    cause: str


@dataclass(frozen=True, slots=True)
class Release:
    """The holder of a floating address that is to move no longer answers for it."""

    time_ms: int
    load_balancer: str
    address: str
    was: int  # index of the assignment that it gives up


SECRET_BYTES = 32


@dataclass(frozen=True, slots=True)
class ShareSecret:
    """The leader chooses the secret by which all load balancers place flows in their tables. The first one counts."""

    time_ms: int
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class MoveAddress:
    """Move a floating address to another load balancer. `address`: any of its public addresses."""

    time_ms: int
    address: str
    to: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class DrainLoadBalancer:
    """Take a load balancer's floating addresses away and give it none (`on`), or give it some again."""

    time_ms: int
    load_balancer: str
    on: bool
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Admit:
    """Invite a node into the WireGuard network, with this public key and address (nodes.py)."""

    time_ms: int
    node: str
    key: str
    address: str
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Rekey:
    """A node offers its next public key; `done`: it uses that key. Load balancers propose it."""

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
class Configure:
    """Change the shared configuration (services/owners.py). A large change comes in parts, and the last one commits."""

    time_ms: int
    change: Change
    part: int = 0
    more: bool = False  # parts follow
    file: str = ""  # the digest of the proposer's file, if the change comes from there
    edited: bool = False  # the file is a command. Otherwise the log only notes it, unless it has none yet
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class Restore:
    """A piece of a backup file. The last piece replaces the state by that of the file (backup.py)."""

    time_ms: int
    data: bytes = field(default=b"", repr=False)
    part: int = 0  # part 0 drops the pieces of any earlier restore
    more: bool = False  # pieces follow
    version: str = ""  # of the gale that made the file
    force: bool = False  # it also replaces the state of a cluster that is in use
    audit: AuditInfo = AuditInfo()


@dataclass(frozen=True, slots=True)
class CheckResult:
    node: str
    check: str  # its key
    result: str  # "up", "drain" or "down"
    reason: str = ""  # why it is not up


@dataclass(frozen=True, slots=True)
class RefusingPorts:
    """These ports of services refuse connections while a check fails. It replaces what was said of that check."""

    node: str
    check: str  # its key, or MACHINE or AGENT (services/on_failure.py)
    ports: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ReportMembers:
    """What the members' checks say at one load balancer (services/member_health.py)."""

    time_ms: int
    load_balancer: str
    results: tuple[CheckResult, ...]
    refusing: tuple[RefusingPorts, ...] = ()


NodeCommand = Drain | Ban | Unban | SetWeight
AddressCommand = MoveAddress | DrainLoadBalancer
WireGuardCommand = Admit | Rekey | Expel
AdminCommand = NodeCommand | AddressCommand | WireGuardCommand | HandOver | Noted | BanClients | RemoveNode
Command = (
    Report
    | Announce
    | SetAlive
    | LiftBans
    | SlowStart
    | Barrier
    | Assign
    | Release
    | ShareSecret
    | AdminCommand
    | Configure
    | Restore
    | ReportMembers
)


@dataclass(frozen=True, slots=True)
class ProposalId:
    """Identifies a proposal, so that the state takes it only once however often it is sent (sessions.py)."""

    proposer: str
    epoch: int  # greater at each start of the proposer
    sequence: int  # grows within an epoch; the next proposal begins only after this one has ended


@dataclass(frozen=True, slots=True)
class Proposal:
    origin: ProposalId
    command: Command
