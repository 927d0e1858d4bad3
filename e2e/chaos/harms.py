"""Decides, from the records of a run, which connections were harmed. These are pure functions.

`excuse` lists every harm that gale's manual allows. Anything else fails the test.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from e2e.chaos.datagrams import ONLY_SERVER_SENDS
from e2e.chaos.faults import (
    BACK,
    CUT_PRIVATE,
    CUT_PUBLIC,
    FAILURES,
    GAP_BEGINS,
    GAP_ENDS,
    KILL,
    NODE_BACK,
    NODE_OFF,
    POWER_OFF,
    STANDBY_FAULT_BEGINS,
    STANDBY_FAULT_ENDS,
)
from e2e.chaos.records import MOVED, NEVER, NODE_DIED, OK, OPEN, WRONG_BYTES, Connection, End, Timeline

Entry = Mapping[str, Any]
"""An Entry is a flow or a record of the connection log, as the API lists it."""
PortsInUse = Set[tuple[str, int, int]]
"""These are the node, the source port and the server's port of later connections that a node's kernel still has.

One that was lost in a gap keeps retransmitting, because the lab's servers never give up. The resulting probes keep the
port's former client in TIME-WAIT, and so keep that client's flow open.
"""
NO_RECORD = "it has no record"
TOO_FEW_BYTES = "its record has too few bytes"
UNREPLICATED = "it opened while replication was being lost, and then its load balancer failed"
LOG_WRITTEN_WITHIN_S = 5.0
LOG_SYNCED_WITHIN_S = 30.0
UDP_YOUNG_S = 2.0  # A UDP flow is replicated once it has lasted for about a second.
NOTICED_WITHIN_S = 0.2  # The test's own event loop may record something this much later than it happened.
SYN_TIMEOUT_S = 1.0
FAILOVER_S = 4.0  # The address moves within this time, even if two load balancers die.
SILENT_LINK_S = 10.0  # It moves within this time if probes have to show that one of the holder's links is silent.


class Kind(StrEnum):
    HUNG = "hung"
    RESET = "reset"
    INTERRUPTED = "interrupted"
    LEFT_OPEN = "left open at the server"
    REOPENED = "reopened UDP flow"
    REPEATED = "repeated request"
    FOREIGN = "foreign packets"
    INTRUDING = "foreign at the server"
    WRONG_BYTES = "wrong bytes"
    WRONG_PROXY_HEADER = "wrong PROXY header"
    LEAKED_FLOW = "leaked flow"
    WRONG_LOG = "wrong log record"


NEVER_EXCUSED = (Kind.FOREIGN, Kind.INTRUDING, Kind.REPEATED, Kind.WRONG_BYTES, Kind.WRONG_PROXY_HEADER)


@dataclass(frozen=True, slots=True)
class Harm:
    """A Harm is one thing that went wrong. It has no connection if a server never learned who its client was."""

    kind: Kind
    connection: Connection | None = None
    server: End | None = None
    detail: str = ""


def entry_key(entry: Entry) -> tuple[str, int, int]:
    return entry["client"], entry["client_port"], entry["destination_port"]


def connection_harms(connection: Connection) -> Iterator[Harm]:
    client, servers = connection.client, connection.servers
    outcomes = {end.outcome for end in (client, *servers)}
    if connection.misdelivered_to:
        yield Harm(Kind.FOREIGN, connection, detail=f"its data was sent to {connection.misdelivered_to}")
    if connection.intruded_into:
        yield Harm(Kind.INTRUDING, connection, detail=f"its data arrived in the connections {connection.intruded_into}")
    if len(servers) > 1:
        yield Harm(Kind.REPEATED if connection.service.protocol == "tcp" else Kind.REOPENED, connection)
    if connection.repeated_datagrams:
        yield Harm(Kind.REPEATED, connection)
    if any(server.proxy_source not in (None, client.local) for server in servers):
        yield Harm(Kind.WRONG_PROXY_HEADER, connection)
    if WRONG_BYTES in outcomes:
        yield Harm(Kind.WRONG_BYTES, connection)
    elif client.outcome in (OPEN, "TimeoutError"):
        yield Harm(Kind.HUNG, connection)
    else:
        if outcomes - {OK, OPEN, NODE_DIED}:
            yield Harm(Kind.RESET, connection)
        if OPEN in outcomes:
            yield Harm(Kind.LEFT_OPEN, connection)


def interruptions(connections: Sequence[Connection], timeline: Timeline) -> Iterator[Harm]:
    """Find the connections whose SYN went unanswered while only a standby had a fault.

    The delay alone could come from a busy test, and a repeated SYN alone from a server's socket in TIME-WAIT.
    """
    begins, ends = (timeline.between(0, NEVER, what) for what in (STANDBY_FAULT_BEGINS, STANDBY_FAULT_ENDS))
    for begin, end in zip(begins, ends, strict=True):
        for connection in connections:
            waited_s = connection.client.established - connection.client.opened
            if (
                begin.at <= connection.client.opened <= end.at
                and connection.repeated_syns
                and waited_s >= SYN_TIMEOUT_S
            ):
                yield Harm(Kind.INTERRUPTED, connection, detail=f"it waited {waited_s:.1f} s ({begin.subject})")


def server_harms(unidentified: Iterable[End]) -> Iterator[Harm]:
    """Judge the server ends that never got a request. If one was reset, its client has the harm."""
    for server in unidentified:
        if server.outcome == OPEN:
            yield Harm(Kind.LEFT_OPEN, server=server)
        elif server.outcome == WRONG_BYTES:
            yield Harm(Kind.WRONG_BYTES, server=server)


def port_at_server(end: End) -> tuple[str, int, int]:
    return end.machine, end.remote[1], end.local[1]


def leaked_flows(flows: Iterable[Entry], connections: Iterable[Connection], in_use: PortsInUse) -> Iterator[Harm]:
    """Find the TCP flows that gale counts as open, although their client has closed and their port is not in use."""
    latest = {connection.key: connection for connection in connections}
    for flow in flows:
        connection = latest.get(entry_key(flow))
        is_open = flow["protocol"] == "tcp" and flow["state"] != "ended"
        is_in_use = (flow["node"], flow["source_port"], flow["destination_port"]) in in_use
        if is_open and not is_in_use and (connection is None or connection.ended != NEVER):
            detail = (
                f"{flow['load_balancer']} has {flow['client']} port {flow['client_port']} as {flow['state']}, to"
                f" {flow['node']} from port {flow['source_port']}, quiet for {flow['quiet_s']:.1f} s"
            )
            yield Harm(Kind.LEAKED_FLOW, connection, detail=detail)


def wrong_log_records(
    log: Iterable[Entry],
    connections: Sequence[Connection],
    timeline: Timeline,
    has_bgp: bool,
    in_use: PortsInUse = frozenset(),
) -> Iterator[Harm]:
    """Compare the connection log with the connections that went well, if no other one had the same ports."""
    records = defaultdict(list)
    for record in log:
        records[entry_key(record)].append(record)
    uses = Counter(connection.key for connection in connections)
    for connection in connections:
        went_well = all(end.outcome == OK for end in (connection.client, *connection.servers))
        if connection.service.log and went_well and uses[connection.key] == 1:
            may_be_open = not in_use.isdisjoint(map(port_at_server, connection.servers))
            own = [record for record in records[connection.key] if not may_be_open or record["ended_by"] != "open"]
            has_moved = bool(timeline.between(connection.client.opened, connection.ended, MOVED))
            if problem := _log_problem(own, connection.client, has_bgp or has_moved):
                fields = ("load_balancer", "start", "duration_ms", "bytes_in", "bytes_out", "ended_by", "resumed")
                shown = [{name: record[name] for name in fields} for record in own]
                yield Harm(Kind.WRONG_LOG, connection, detail=f"{problem}: {shown}")


def _log_problem(records: Sequence[Entry], client: End, has_two_paths: bool) -> str | None:
    # After "member_lost", the client's next packet has opened a new flow, which has a record of its own.
    first = [record for record in records if not record["resumed"] and record["ended_by"] != "member_lost"]
    if not records:
        return NO_RECORD
    if any(record["ended_by"] == "open" for record in records):
        return "a record is still open"
    if len(first) > 1:
        return "two records claim its start"
    if records == first and first[0]["ended_by"].endswith("closed"):
        # A record lacks the client's last bytes if they and its FIN went through another load balancer.
        may_lack = has_two_paths and first[0]["ended_by"] == "server_closed"
        missing_in, missing_out = client.sent - first[0]["bytes_in"], client.received - first[0]["bytes_out"]
        if missing_in < 0 or missing_out < 0:
            return "its record has too many bytes"
        if missing_out or (missing_in and not may_lack):
            return TOO_FEW_BYTES
    return None


def excuse(harm: Harm, timeline: Timeline) -> str | None:
    """Return why a harm is allowed, or None if it is not. Wrong, repeated and foreign data are never allowed."""
    connection = harm.connection
    ends = [connection.client, *connection.servers] if connection else [harm.server] if harm.server else []
    if not ends or harm.kind in NEVER_EXCUSED:
        return None
    if connection and connection.service.protocol == "udp":
        return _excuse_for_udp(harm.kind, connection, timeline)
    may_be_unknown = harm.kind in (Kind.HUNG, Kind.RESET, Kind.LEFT_OPEN, Kind.WRONG_LOG)
    if may_be_unknown and ends[0].service.mode == "l4" and any(_is_in_gap(end.established, timeline) for end in ends):
        return UNREPLICATED
    opened, ended = ends[0].opened, max(end.ended for end in ends)
    if connection and _node_died(connection, timeline):
        if harm.kind is Kind.RESET:
            return "its node died"
        if harm.kind is Kind.HUNG and connection.service.mode != "l4":
            return "its node died, and gale sends no resets in l2 and l3"
    if harm.detail.startswith(NO_RECORD):
        if timeline.between(opened, ended + LOG_SYNCED_WITHIN_S, POWER_OFF):
            return "a power loss loses the latest records"
        if timeline.between(ended, ended + LOG_WRITTEN_WITHIN_S, KILL):
            return "a killed gale-lb loses the records that it was writing"
    if harm.detail.startswith(TOO_FEW_BYTES) and _second_record_may_be_lost(opened, ended, timeline):
        return "its other bytes passed a new holder, whose record was lost with its power"
    return None


def _excuse_for_udp(kind: Kind, connection: Connection, timeline: Timeline) -> str | None:
    """Return why a UDP flow may be lost. A client that sends then opens a new one, and only one that listens hangs."""
    if not connection.servers or (
        kind is not Kind.REOPENED and (kind, connection.kind) != (Kind.HUNG, ONLY_SERVER_SENDS)
    ):
        return None
    began = connection.servers[0].opened
    if _node_died(connection, timeline):
        return "its node died"
    if _is_in_gap(began, timeline, UDP_YOUNG_S):
        return UNREPLICATED
    for move in timeline.between(began - NOTICED_WITHIN_S, NEVER, MOVED):
        failures = timeline.between(move.at - FAILOVER_S, move.at, *FAILURES)
        failures += timeline.between(move.at - SILENT_LINK_S, move.at, CUT_PUBLIC, CUT_PRIVATE)
        if began >= min((e.at for e in failures if e.subject == move.previous), default=move.at) - UDP_YOUNG_S:
            return "the UDP flow was too young to be replicated"
    if kind is Kind.REOPENED and _was_rerouted_young(connection.servers, timeline):
        return "the UDP flow was too young to be replicated"
    return None


def _was_rerouted_young(servers: Sequence[End], timeline: Timeline) -> bool:
    """Return whether a flow came from another source address, because the routes had changed while it was young."""
    first, last = servers[0], servers[-1]
    changes = timeline.between(first.opened - FAILOVER_S, first.opened + UDP_YOUNG_S, MOVED, BACK, CUT_PUBLIC)
    return bool(changes) and last.remote[0] != first.remote[0] and first.last_received - first.opened < UDP_YOUNG_S


def _is_in_gap(at: float, timeline: Timeline, delay_s: float = 0) -> bool:
    """Return whether something that is replicated within `delay_s` fell into a gap that ended with a failover."""
    begins, ends = (timeline.between(0, NEVER, what) for what in (GAP_BEGINS, GAP_ENDS))
    return any(begin.at - delay_s <= at <= end.at + NOTICED_WITHIN_S for begin, end in zip(begins, ends, strict=True))


def _second_record_may_be_lost(opened: float, ended: float, timeline: Timeline) -> bool:
    """Return whether a connection moved to a load balancer that lost power before its log was on the disk."""
    return any(
        power_off.subject == move.subject
        for move in timeline.between(opened, ended, MOVED)
        for power_off in timeline.between(move.at, ended + LOG_SYNCED_WITHIN_S, POWER_OFF)
    )


def _node_died(connection: Connection, timeline: Timeline) -> bool:
    """Return whether a connection's node died. If no server got its request, any node that was off may be its node."""
    client = connection.client
    deaths, returns = (timeline.between(0, NEVER, what) for what in (NODE_OFF, NODE_BACK))
    for off, back in zip(deaths, returns, strict=False):
        if connection.servers:  # A server that closed just before its death may not have sent everything.
            in_use_until = max((end.ended for end in connection.servers if end.machine == off.subject), default=0)
        else:
            in_use_until = min(client.opened + connection.plan[0].pause_s, client.ended)
        if off.at - 1 <= in_use_until and client.opened <= back.at:
            return True
    return False
