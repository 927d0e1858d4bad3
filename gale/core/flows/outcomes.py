"""Names the outcome of one connection of mode l4, from what has passed between its client and its server.

gale reads no payload. It knows whether the handshake has completed, how many bytes each side has sent, and who has
closed. judgement.py decides from many such outcomes whether a member fails its clients.
"""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import NamedTuple

from gale.core.config.service import Service
from gale.core.config.speaks_first import SERVER_FIRST_PORTS

SETTLED_S = 2.5  # By then, a client has retransmitted its SYN, and gale has tried another member.
WAITED_S = 0.9  # A client that closes sooner was only probing the port, or had nothing to wait for.
CLOSES_WITHIN_S = 1.5  # A running server closes this soon after its client.


class Connection(NamedTuple):
    """A Connection is the present state of one that the packet path has picked (bpf/nat/followed_connections.c)."""

    slot: int  # This identifies it while it is followed.
    member: int
    age_s: float
    is_repeated: bool = False  # The client has retransmitted its SYN.
    was_refused: bool = False  # The last member that was tried has refused the SYN.
    is_forgotten: bool = False  # Its flow has left the table, so the fields below are unknown.
    is_accepted: bool = False  # The server has sent its SYN/ACK.
    is_established: bool = False
    lasted_s: float = 0  # This is the time from its first to its last packet.
    has_request: bool = False  # The client has sent data.
    has_answer: bool = False  # The server has sent data.
    closed_by: str = ""  # This is the side that has closed first, "client" or "server".
    is_half_closed: bool = False  # Only that side has closed.


class Evidence(IntEnum):
    """Evidence says how much an outcome proves."""

    CERTAIN = auto()  # It never happens to a healthy member, so a share of such connections is a fault.
    STRONG = auto()  # Strangers can cause it, so it counts only while no connection succeeds.
    WEAK = auto()  # It is normal for some protocols, so the service must also be known to answer.


class Failure(NamedTuple):
    """A Failure is a bad outcome. `cause` is its name in the metrics, and `seen` describes it to operators."""

    cause: str
    evidence: Evidence
    seen: str


SERVED, NEUTRAL = "served", "neutral"  # The second one stands for scans, other proxies' checks and idle connections.
REFUSED = Failure("refused", Evidence.CERTAIN, "the server refuses connections")
IGNORED = Failure("silent", Evidence.CERTAIN, "the server does not answer SYNs")
PERHAPS_IGNORED = IGNORED._replace(evidence=Evidence.STRONG)  # The SYN may be forged, or for a closed port.
UNHEARD = Failure("unheard", Evidence.STRONG, "clients repeat their SYNs although the server answers them")
TURNED_AWAY = Failure("closed", Evidence.STRONG, "the server closes new connections without sending a byte")
CLOSED = TURNED_AWAY._replace(evidence=Evidence.WEAK)
HUNG = Failure("hung", Evidence.STRONG, "the server accepts connections, but clients give up without an answer")
ABANDONED = HUNG._replace(evidence=Evidence.WEAK)
WAITING = Failure("hung", Evidence.WEAK, "the server accepts connections, but clients wait in vain for an answer")
NO_DATAGRAM = Failure("silent_udp", Evidence.WEAK, "the server does not answer datagrams")

Outcome = Failure | str

_LOST = "or packets from or to this load balancer's source address are lost"
ADVICE: Mapping[str, str] = {
    "refused": "check that it listens on the target port, and that its firewall admits the source address",
    "silent": f"it is down or overloaded, {_LOST}",
    "silent_udp": f"it ignores them or is down, {_LOST}",
    "unheard": "the return path to clients is likely wrong, so check this machine's routes and its routers",
    "closed": "check its log, its limits, and its lists of allowed addresses and trusted proxies",
    "hung": "check its program and what that depends on; a health check that sends a request would take it out",
}


def outcome_of(connection: Connection, service: Service, patience_s: float) -> Outcome | None:
    """Return a connection's outcome, or None while it is open. WAITING is the only outcome that may still change."""
    if connection.has_answer:
        return SERVED
    is_answer_due = connection.has_request or service.port in SERVER_FIRST_PORTS
    if connection.closed_by == "server":
        if connection.age_s < SETTLED_S:
            return CLOSED if connection.has_request else TURNED_AWAY
        return ABANDONED if is_answer_due else NEUTRAL  # Servers time out idle connections.
    if not connection.is_established:
        return _handshake_outcome(connection, service) if connection.age_s >= SETTLED_S else None
    has_waited = connection.lasted_s >= WAITED_S
    if connection.closed_by and not connection.is_half_closed:
        return ABANDONED if is_answer_due and has_waited else NEUTRAL
    # A client that half-closes right after its request is still waiting. One that does so later has given up.
    if connection.closed_by and has_waited:
        if connection.age_s - connection.lasted_s < CLOSES_WITHIN_S:
            return None
        return HUNG if connection.has_request else ABANDONED if is_answer_due else NEUTRAL
    if connection.age_s < patience_s:
        return None
    return WAITING if is_answer_due else NEUTRAL


def _handshake_outcome(connection: Connection, service: Service) -> Outcome:
    """Judge a handshake that has not completed. Forged SYNs and port scans are not retransmitted."""
    if connection.is_accepted:
        return UNHEARD if connection.is_repeated and not connection.closed_by else NEUTRAL
    if connection.was_refused:  # It is normal that most ports of a range are closed.
        return NEUTRAL if service.ports_in_ranges else REFUSED
    if connection.is_forgotten:
        return NEUTRAL
    if service.ports_in_ranges:
        return PERHAPS_IGNORED if connection.is_repeated else NEUTRAL
    return IGNORED if connection.is_repeated else PERHAPS_IGNORED
