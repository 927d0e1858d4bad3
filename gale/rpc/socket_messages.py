"""Converts the queries and reports about a node's sockets to and from their messages."""

from gale.core.flows.sockets import RECORD, ServiceSlots, SocketQuery, SocketReport
from gale.rpc.v1 import node_pb2 as pb


def query_message(query: SocketQuery) -> pb.SocketQuery:
    services = [
        pb.ServiceSlots(name=s.name, listeners=s.listeners, affinity=s.affinity, slots=s.slots, own=s.own)
        for s in query.services
    ]
    return pb.SocketQuery(session=query.session, serial=query.serial, services=services)


def query_of(message: pb.SocketQuery) -> SocketQuery:
    services = (ServiceSlots(s.name, tuple(s.listeners), s.affinity, s.slots, tuple(s.own)) for s in message.services)
    return SocketQuery(message.session, message.serial, tuple(s for s in services if 0 < s.slots <= 1 << 16))


def report_message(report: SocketReport) -> pb.SocketReport:
    return pb.SocketReport(
        session=report.session,
        serial=report.serial,
        added=report.added,
        removed=report.removed,
        last=report.counts is not None,
        counts=report.counts,
    )


def report_of(message: pb.SocketReport) -> SocketReport:
    """Raises ValueError if the message does not consist of whole records."""
    if len(message.added) % RECORD.size or len(message.removed) % RECORD.size:
        raise ValueError(f"a report of sockets must consist of records of {RECORD.size} bytes")
    counts = tuple(message.counts) if message.last else None
    return SocketReport(message.session, message.serial, message.added, message.removed, counts)
