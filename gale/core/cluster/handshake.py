"""Decides whether two load balancers belong to the same cluster, and may therefore exchange Raft messages.

Each connection starts with a hello from both sides. The peer is ignored if the lists of load balancers do not fit
together, if it has another cluster's log, or if its configuration differs while a single one is enforced.

Both sides apply the same rule, so both know and log why one ignores the other. A hello can also prove to its receiver
that its own log is obsolete (`why_obsolete`).
"""

from dataclasses import dataclass, field

from gale.core.cluster.lost_majority import replaces
from gale.core.cluster.membership import check_members
from gale.core.config.shared_config import SharedConfig, differences

OTHER_LOG = (
    "it has the log of another cluster, and either log may be the only copy of your services: save both with gale-ctl"
    " backup --local FILE, and follow docs/RECOVERY.md#two-different-logs"
)


@dataclass(frozen=True, slots=True)
class Hello:
    """A Hello is the first message on a connection. Its fields have the names of the message in raft.proto."""

    address: str
    members: tuple[str, ...] = ()  # the configured list of load balancers, sorted
    shared: SharedConfig = field(default_factory=SharedConfig)
    enforces: bool = False  # enforce_single_configuration
    fresh: bool = False  # It has no log, and never had one.
    # This identifies its log (ClusterState.birth). It is empty without a log, or with one of an older version.
    birth: str = ""
    begins: bool = False  # It has started a log with others, in which nothing is committed yet.
    alone: bool = False  # It is alone on the list in force, so the others have no log until it has sent them one.
    # This key authenticates heartbeats until its next start (gale/raft/heartbeat.py).
    key: bytes = field(default=b"", repr=False)
    renews: bool = False  # It accepts a further hello on the same connection, as versions after 0.3.0 do.
    version: str = ""  # its version of gale, or empty before 0.5
    # It takes the list of load balancers from the log. `members` is then the newest committed list that it knows of.
    managed: bool = False
    roster_version: int = 0  # the version of that list, or 0 for the first contacts in its lb.toml
    applied: int = 0  # the index of the last entry that it has applied, or 0 before version 0.6
    leader: str = ""  # the leader that it follows, which may be itself
    refusal: str = ""  # It does not accept the receiver as a peer for this reason, and closes the connection.
    host_name: str = ""  # This is only shown to operators. It is empty before 0.6.


@dataclass(frozen=True, slots=True)
class HandshakeResult:
    """A HandshakeResult is the result of comparing two hellos. Both fields are empty if they agree."""

    ignored: str = ""  # why no Raft messages may be exchanged
    differs: str = ""  # tolerated differences between the lists of load balancers


def compare_hellos(mine: Hello, theirs: Hello) -> HandshakeResult:
    """Decide whether this load balancer may exchange Raft messages with a peer."""
    if mine.managed != theirs.managed:
        return HandshakeResult(ignored="only one of the two has load_balancer_quorum.managed = true")
    if _was_given_up(mine, theirs):
        return HandshakeResult(ignored="it has recovered the cluster without this load balancer's log")
    if _was_given_up(theirs, mine):
        return HandshakeResult(ignored="its log is from before the cluster was recovered, and must be set aside")
    if theirs.refusal:
        return HandshakeResult(ignored=f"it refuses this load balancer: {theirs.refusal}")
    if not mine.managed and (reason := check_members(mine.members, theirs.members)):
        return HandshakeResult(ignored=f"its list of load balancers: {reason}")
    other_log = bool(mine.birth and theirs.birth) and mine.birth != theirs.birth
    if other_log or (mine.alone and theirs.begins) or (theirs.alone and mine.begins):
        return HandshakeResult(ignored=OTHER_LOG)
    enforced = mine.enforces or theirs.enforces  # Otherwise the log decides, and files may lag behind it.
    locations = f"at {theirs.address}", f"at {mine.address}"
    if enforced and (difference := differences(theirs.shared, mine.shared, locations)):
        who = "this load balancer enforces" if mine.enforces else "it enforces"
        return HandshakeResult(ignored=f"its configuration differs, and {who} a single one: {difference}")
    return HandshakeResult(differs="" if mine.managed else _describe_list_difference(mine.members, theirs.members))


def why_obsolete(mine: Hello, theirs: Hello, alone_at: tuple[int, int] | None) -> str:
    """Return why a peer's hello proves that this load balancer's log is obsolete, or an empty string.

    If it decides alone, `alone_at` has the index of its last entry and the version of its last roster. Nothing can have
    been committed without it then, so a peer that is further ahead shows that its disk has forgotten entries.
    """
    if mine.managed != theirs.managed:
        return ""
    if _was_given_up(mine, theirs):
        return f"the cluster was recovered without its log, as {theirs.address} reports"
    same_log = mine.birth == theirs.birth or (mine.managed and not mine.birth)
    if alone_at and same_log and (theirs.applied > alone_at[0] or theirs.roster_version > alone_at[1]):
        return f"its disk is from before other load balancers joined, and {theirs.address} has a newer log"
    return ""


def _was_given_up(one: Hello, other: Hello) -> bool:
    """Return whether a recovery by the other has made the one's log obsolete. Early versions' logs have no name."""
    return replaces(other.birth, one.birth) and bool(one.birth or one.applied > 1)


def _describe_list_difference(mine: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """Describe how a peer's list of load balancers differs from the local one."""
    added = [f"it lists {address} too" for address in theirs if address not in mine]
    missing = [f"it does not list {address}" for address in mine if address not in theirs]
    return "; ".join(added + missing)
