"""The handshake of two load balancers: they compare configurations before they exchange Raft messages.

Both sides apply the same rule, so both know, and both log, why one ignores the other.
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
    """The first message on a connection."""

    address: str
    members: tuple[str, ...] = ()  # the configured list of load balancers, sorted
    shared: SharedConfig = field(default_factory=SharedConfig)
    enforces: bool = False  # enforce_single_configuration
    fresh: bool = False  # it has no log and never had one
    birth: str = ""  # identifies its log (ClusterState.birth); empty if it has none, or that of an older version
    begins: bool = False  # it has begun a log with others, and nothing is committed there yet
    alone: bool = False  # it is alone on the list in force: others have no log before it has filled them
    key: bytes = field(default=b"", repr=False)  # for heartbeats, until its next start (gale/raft/heartbeat.py)
    renews: bool = False  # it takes a further hello on the same connection, as versions after 0.3.0 do
    version: str = ""  # of gale; empty before 0.5


@dataclass(frozen=True, slots=True)
class HandshakeResult:
    """The result of comparing two configurations. Both fields are empty if they agree."""

    ignored: str = ""  # why no Raft messages may be exchanged
    differs: str = ""  # tolerated differences between the lists of load balancers


def compare_hellos(mine: Hello, theirs: Hello) -> HandshakeResult:
    if reason := check_members(mine.members, theirs.members):
        return HandshakeResult(ignored=f"its list of load balancers: {reason}")
    other_log = bool(mine.birth and theirs.birth) and mine.birth != theirs.birth
    if other_log or (mine.alone and theirs.begins) or (theirs.alone and mine.begins):
        return HandshakeResult(ignored=OTHER_LOG)
    enforced = mine.enforces or theirs.enforces  # otherwise the log decides, and files may lag behind it
    places = f"at {theirs.address}", f"at {mine.address}"
    if enforced and (difference := differences(theirs.shared, mine.shared, places)):
        who = "this load balancer enforces" if mine.enforces else "it enforces"
        return HandshakeResult(ignored=f"its configuration differs, and {who} a single one: {difference}")
    return HandshakeResult(differs=_describe_list_difference(mine.members, theirs.members))


def _describe_list_difference(mine: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """The differences between two lists of load balancers."""
    added = [f"it lists {address} too" for address in theirs if address not in mine]
    missing = [f"it does not list {address}" for address in mine if address not in theirs]
    return "; ".join(added + missing)
