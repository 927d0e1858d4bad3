"""Tests what gale-node reports about its sockets from one scan to the next."""

import asyncio
import errno
from dataclasses import replace
from unittest.mock import Mock

import grpc
import pytest

from gale.core.flows.sockets import RECORD, UNKNOWN, ServiceSlots, SocketQuery, SocketReport, records_outside
from gale.dataplane.encoding.address import packed
from gale.errors import UnknownCallError
from gale.linux.netlink.connections import Connections
from gale.node import sockets
from gale.node.sockets import RECORDS_PER_PART, SocketReporter, _Stream
from gale.rpc.client import Server, node_link
from gale.rpc.socket_messages import query_message, query_of, report_message, report_of
from tests.support.timeouts import eventually

PORT = (80).to_bytes(2)
DRAINED = ServiceSlots("web", (packed("192.0.2.1") + PORT,), False, 64)
QUERY = SocketQuery(7, 1, (DRAINED,))


def key(port: int) -> bytes:
    return packed("198.51.100.7") + packed("192.0.2.1") + port.to_bytes(2) + PORT


def scan(stream: _Stream, ports, query: SocketQuery = QUERY, listening=DRAINED.listeners):
    """Return the clients' ports that are added and removed, and the counts, as they arrive at the load balancer."""
    found, query = Connections(set(map(key, ports)), set(listening)), query_of(query_message(query))
    changes = stream.changes(query, found, records_outside(query.services, found.keys))
    parts = [report_of(report_message(part)) for part in changes]
    assert all(len(part.added) <= RECORDS_PER_PART * RECORD.size for part in parts)
    added, removed = (
        {int.from_bytes(key[32:34]) for part in parts for key, _ in RECORD.iter_unpack(getattr(part, name))}
        for name in ("added", "removed")
    )
    return added, removed, parts[-1].counts if parts else None


def test_only_changes_are_reported_until_a_new_session_begins() -> None:
    stream, many = _Stream(), set(range(1, 2_000))
    assert scan(stream, many) == (many, set(), (1_999,))
    assert scan(stream, many) == (set(), set(), None)
    assert scan(stream, many, replace(QUERY, serial=2)) == (set(), set(), (1_999,))
    assert scan(stream, many, replace(QUERY, session=8)) == (many, set(), (1_999,))


def test_a_socket_that_one_scan_has_missed_is_not_withdrawn() -> None:
    stream = _Stream()
    scan(stream, {1, 2})
    assert [scan(stream, ports)[1] for ports in ({1}, {1, 2}, {1}, {1}, {1})] == [set(), set(), set(), {2}, set()]


def test_a_connection_in_a_slot_that_has_come_back_is_withdrawn_at_once() -> None:
    stream = _Stream()
    scan(stream, {1, 2})
    assert scan(stream, {1, 2}, SocketQuery(7, 2, (replace(DRAINED, own=(0, 64)),))) == (set(), {1, 2}, (0,))


def test_an_agent_that_sees_no_socket_of_a_service_does_not_claim_that_it_has_no_connections() -> None:
    assert scan(_Stream(), (), listening=())[2] == (UNKNOWN,)
    assert scan(_Stream(), ())[2] == (0,)
    assert scan(_Stream(), {1}, listening=())[2] == (1,), "a server that is stopping no longer listens"


def test_scans_that_fail_withdraw_nothing(monkeypatch) -> None:
    stream, reporter = _Stream(), SocketReporter(asyncio.Event())
    scan(stream, {1, 2})
    monkeypatch.setattr(sockets, "accepted_connections", Mock(side_effect=OSError(errno.EMFILE, "too many files")))
    reports = [reporter._scan({stream: QUERY}, set(DRAINED.listeners))[0][1] for _ in range(3)]
    assert reports == [[SocketReport(7, 1, counts=(UNKNOWN,))], [], []]
    assert scan(stream, {1, 2}) == (set(), set(), (2,))


async def test_a_stream_that_ends_leaves_no_task_waiting_for_reports(tmp_path) -> None:
    """A server without services answers as a load balancer before 0.9.0 does."""
    server, address = grpc.aio.server(), f"unix:{tmp_path}/lb.sock"
    server.add_insecure_port(address)
    await server.start()
    try:
        async with node_link(Server(address)) as link:
            reports = sockets._messages("web", _Stream())
            with pytest.raises(UnknownCallError):
                await anext(link.sockets(reports))
            await eventually(lambda: not reports.ag_running, "nothing waits for a report")
    finally:
        await server.stop(None)
