"""Decides whether two load balancers belong to the same cluster, and may therefore exchange Raft messages.

Each connection starts with a hello from both sides. The peer is ignored if the lists of load balancers do not fit
together, if it has another cluster's log, or if its configuration differs while a single one is enforced.

Both sides apply the same rule, so both know and log why one ignores the other.
"""

from dataclasses import dataclass, field

from gale.core.membership import check_members
from gale.core.shared_config import SharedConfig, differences

OTHER_LOG = (
    "it has the log of another cluster, and either log may be the only copy of your services: save both with gale-ctl"
    " backup --local, and follow docs/OPERATING.md#two-different-logs"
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


@dataclass(frozen=True, slots=True)
class HandshakeResult:
    """A HandshakeResult is the result of comparing two hellos. Both fields are empty if they agree."""

    ignored: str = ""  # why no Raft messages may be exchanged
    differs: str = ""  # tolerated differences between the lists of load balancers


def compare_hellos(mine: Hello, theirs: Hello) -> HandshakeResult:
    """Decide whether this load balancer may exchange Raft messages with a peer."""
    if mine.managed != theirs.managed:
        return HandshakeResult(ignored="only one of the two has load_balancer_quorum.managed = true")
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


def _describe_list_difference(mine: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """Describe how a peer's list of load balancers differs from the local one."""
    added = [f"it lists {address} too" for address in theirs if address not in mine]
    missing = [f"it does not list {address}" for address in mine if address not in theirs]
    return "; ".join(added + missing)
