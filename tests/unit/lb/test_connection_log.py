"""Tests how gale-lb stores, limits and searches the connection log."""

import json
import socket
from collections.abc import AsyncIterator, Iterator
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import Mock

import pytest

from gale.config.lb import ConnectionLogKeys
from gale.config.reading import Size
from gale.core.flows.connection_log import ENDING_NUMBERS, RECORD, Batch, Connection, Query, SearchResult
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.dataplane.encoding.address import packed
from gale.lb.connection_log import journal, recorder, segments
from gale.lb.connection_log.recorder import DIRECTORY, ConnectionLog
from tests.support.timeouts import eventually

SAMPLE = Path(__file__).parents[1] / "samples/connections-format-1.log"
EPOCH_MS = 1_700_000_000_000  # The kernel's clock of these records began at this time.
WEB, DNS = 1, 2


def record(client: str, start_s: int, end_s: int, listener: int = WEB, ending: str = "client_closed") -> bytes:
    ports = map(socket.htons, (40_000, 80, 8080, 40_001))
    node = 1 << 16 | 3, socket.inet_aton("10.0.0.3")
    times = start_s * 10**9, end_s * 10**9
    ends = packed(client), packed("192.0.2.80")
    return RECORD.pack(*ends, *times, 11, 22, *node, *ports, listener, socket.IPPROTO_TCP, ENDING_NUMBERS[ending], 0)


def batch(*records: bytes) -> Batch:
    return Batch(b"".join(records), {WEB: "web", DNS: "dns"}, {1 << 16 | 3: "web-3"}, EPOCH_MS * 10**6)


def at(seconds: int) -> Query:
    return Query(EPOCH_MS + 1_000 * seconds, EPOCH_MS + 1_000 * seconds)


def clients(result: SearchResult) -> list[str]:
    return [connection.client for connection in result.connections]


class Machine:
    """A Machine is a real recorder with its folder. It also plays the kernel, whose records the test supplies."""

    in_use = True

    def __init__(self, state_directory: Path) -> None:
        self.directory = state_directory / DIRECTORY
        self.keys = ConnectionLogKeys()
        self.finished: list[Batch] = []
        self.open: list[Batch] = []
        self.dropped = 0
        self.log = ConnectionLog(lambda: self, state_directory, lambda: self.keys)

    def sweep(self) -> Steps[None]:
        yield

    def take_dropped(self) -> int:
        dropped, self.dropped = self.dropped, 0
        return dropped

    def take_finished(self) -> Iterator[Batch]:
        while self.finished:
            yield self.finished.pop(0)
        yield batch()

    def peek(self) -> Iterator[Batch]:
        yield from self.open

    async def store(self, *batches: Batch, dropped: int = 0) -> None:
        """Wait until the recorder has accounted for these records."""
        counts = self.log.counts
        expected = counts["written"] + counts["dropped"] + sum(map(len, batches)) + dropped
        self.finished += batches
        self.dropped = dropped
        await eventually(lambda: self.log.advance(ClusterState()) or counts["written"] + counts["dropped"] == expected)

    def conditions(self) -> set[str]:
        return {condition.code for condition in self.log.conditions()}


@pytest.fixture
async def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    for name, value in (("INTERVAL_MS", 10), ("SEARCH_S", 3_600), ("SHOWN_S", 3_600)):
        monkeypatch.setattr(recorder, name, value)
    monkeypatch.setattr(segments, "KEPT_FREE", 0)
    machine = Machine(tmp_path)
    yield machine
    machine.log.close()


async def test_a_point_in_time_finds_the_connections_that_spanned_it(machine: Machine) -> None:
    machine.open = [batch(record("10.1.0.4", 60, 61, ending="open"), record("10.1.0.3", 10, 11, ending="open"))]
    await machine.store(batch(record("10.1.0.1", 20, 99)), batch(record("10.1.0.2", 101, 102)))
    await machine.store(batch(record("10.1.0.3", 10, 9_000), record("2001:db8::5", 90, 110, DNS)))
    for _ in range(2):  # The second round uses the index of the first.
        result = await machine.log.search(at(100), 10)
        assert [(connection.client, connection.ended_by) for connection in result.connections] == [
            ("2001:db8::5", "client_closed"),
            ("10.1.0.4", "open"),
            ("10.1.0.3", "client_closed"),
        ]
        assert result == SearchResult(result.connections)
        assert not clients(await machine.log.search(at(5), 10))
    for query, expected in (
        (Query(service="dns"), ["2001:db8::5"]),
        (Query(clients=ip_network("10.1.0.2/31")), ["10.1.0.2", "10.1.0.3"]),
        (Query(clients=ip_network("2001:db8::5"), client_port=40_000, node="web-3"), ["2001:db8::5"]),
        (Query(client_port=40_001), []),
        (Query(node="web-4"), []),
    ):
        assert clients(await machine.log.search(query, 10)) == expected
    limited = await machine.log.search(Query(), 2)
    assert (len(limited.connections), limited.more) == (2, True)


async def test_the_oldest_records_make_room_and_a_search_says_so(machine: Machine) -> None:
    for limit in (2_000_000, 1_000_000):
        machine.keys = ConnectionLogKeys(Size(limit))
        await machine.store(*(batch(record(f"10.1.0.{number}", 1, 2) * 1_000) for number in range(30)))
        assert limit / 2 < sum(path.stat().st_size for path in machine.directory.iterdir()) <= limit
    result = await machine.log.search(Query(clients=ip_network("10.1.0.0")), 10)
    assert not result.connections
    assert result.deleted_before_ms > EPOCH_MS
    assert clients(await machine.log.search(Query(clients=ip_network("10.1.0.29")), 10)) == ["10.1.0.29"]
    await machine.store(*(batch(record(f"10.2.0.{number}", 1, 2) * 1_000) for number in range(2)))
    stopped_early = await machine.log.search(Query(), 1)
    assert (stopped_early.more, stopped_early.deleted_before_ms) == (True, 0)


async def test_the_maps_of_replaced_programs_are_not_read(tmp_path: Path, machine: Machine) -> None:
    def read_until_replaced() -> Iterator[Batch]:
        current.clear()
        yield batch(record("10.1.0.1", 1, 2))
        reads_after_replacement.append(1)

    reads_after_replacement: list[int] = []
    kernel = Mock(peek=read_until_replaced, take_finished=read_until_replaced, sweep=tuple, take_dropped=int)
    current = [kernel]
    log = ConnectionLog(lambda: current[0] if current else None, tmp_path, ConnectionLogKeys)
    assert "new programs are being loaded" in (await log.search(Query(), 10)).problems[0]
    current.append(kernel)
    await eventually(lambda: log.advance(ClusterState()) or log.counts["written"])
    log.close()
    assert not reads_after_replacement


async def test_lost_records_are_reported_also_after_a_restart(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as full_disk:
        full_disk.setattr(segments, "KEPT_FREE", 1 << 60)
        await machine.store(batch(record("10.1.0.1", 1, 2)), dropped=5)
        assert machine.conditions() == {"connection_log_disk", "connection_log_drops"}
        assert (await machine.log.search(Query(), 10)).dropped == 6
    await machine.store(batch(record("10.1.0.2", 3, 4)))
    assert machine.conditions() == {"connection_log_drops"}
    machine.log.close()
    result = await Machine(tmp_path).log.search(Query(), 10)
    assert (clients(result), result.dropped) == (["10.1.0.2"], 6)


async def test_a_torn_end_is_skipped_and_damage_is_reported(machine: Machine) -> None:
    await machine.store(batch(record("10.1.0.1", 1, 2)), batch(record("10.1.0.2", 3, 4)))
    (path,) = machine.directory.iterdir()
    intact = path.read_bytes()
    for content, expected, problem in (
        (intact[:-1], ["10.1.0.1"], ""),
        (intact[:-1] + b"x", ["10.1.0.1"], "it is damaged from byte"),
        (intact.replace(b"format 1", b"format 22"), [], "it does not have format 1"),
    ):
        path.write_bytes(content)
        result = await machine.log.search(Query(), 10)
        assert clients(result) == expected
        assert [f"{path}: {problem}" in line for line in result.problems] == ([True] if problem else [])


async def test_the_journal_gets_json_up_to_its_limit(
    machine: Machine, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "LINES_MAX", 2)
    await machine.store(batch(record("10.1.0.9", 1, 2)))
    machine.keys = ConnectionLogKeys(journal=True)
    await machine.store(batch(*(record(f"10.1.0.{number}", 1, 3) for number in range(3))))
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines() if line.startswith("{")]
    assert [(line["event"], line["client"], line["start"], line["duration_ms"]) for line in lines] == [
        ("connection", f"10.1.0.{number}", "2023-11-14T22:13:21.000+00:00", 2_000) for number in range(2)
    ]
    assert (machine.log.counts["not_in_journal"], machine.conditions()) == (1, {"connection_log_journal"})


async def test_a_segment_of_format_1_can_be_read(machine: Machine) -> None:
    machine.directory.mkdir()
    (machine.directory / "0000000001.log").write_bytes(SAMPLE.read_bytes())
    result = await machine.log.search(Query(), 10)
    rest = "192.0.2.80", 80, "web-3", "10.0.0.3", 8080, 40_001, 11, 22
    assert result.connections == [
        Connection(EPOCH_MS + 3_000, 1_000, "2001:db8::5", 40_000, "tcp", "dns", *rest, "backup_replaced", False),
        Connection(EPOCH_MS + 1_000, 1_000, "10.1.0.1", 40_000, "tcp", "web", *rest, "client_closed", False),
    ]
    assert (result.dropped, result.problems) == (7, [])
