"""Test which records the packet path keeps of connections, frame by frame."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from gale.core.flows.connection_log import ENDING_NUMBERS, Connection, Query
from gale.core.flows.flow_rules import Reason
from gale.core.steps import at_once
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.records import KernelRecords, copy_open_records
from gale.dataplane.flows.table import table_slices
from gale.dataplane.programs import program
from gale.dataplane.settings import DataplaneSettings, ListenerOption
from gale.linux.bpf.headers import BPF_DIRECTORY
from tests.packet import floating, live
from tests.packet.balancer import SETTINGS, Balancer, with_listeners
from tests.packet.cases import every_builder, every_tcp
from tests.packet.network import Network
from tests.packet.packets import CLIENT, NODE_A, SPORT, TLS, VIP, WEB, WEB_ON_NODES, FrameBuilder
from tests.packet.restarts import OpenConnections, restarted, start_of

pytestmark = pytest.mark.thorough("loads programs of its own")

TCP, UDP = FrameBuilder(4, "tcp"), FrameBuilder(4, "udp")
CLIENT_FIRST = 2**32 - 3  # The client's first byte has this number, so that its numbers wrap around.
NODE_FIRST = 7_001


def logging(settings: DataplaneSettings) -> DataplaneSettings:
    """Return the settings with `log = true` for the service web."""
    return with_listeners(settings, "web", options=ListenerOption.LOGGED)


class Log:
    """A Log sends frames through a balancer, and reads its records as gale-lb does."""

    def __init__(self, balancer: Balancer) -> None:
        for name in ("logged_flows", "finished", "log_drops"):
            balancer.table(name).clear()
        self.balancer = balancer
        self.source: dict[str, str] = {}

    @property
    def tables(self) -> FlowTables:
        return FlowTables(self.balancer.program, self.balancer.maps, self.balancer.settings)

    @property
    def kernel(self) -> KernelRecords:
        return KernelRecords(self.balancer.program, lambda: FlowClassifier(self.tables))

    def client(self, flags: str, sent: int = 0, received: int = 0, size: int = 0, builder: FrameBuilder = TCP) -> None:
        """Send a client's packet that follows `sent` bytes and acknowledges `received` bytes."""
        frame = builder.from_client(
            flags, seq=(CLIENT_FIRST + sent) % 2**32, ack=NODE_FIRST + received, payload=bytes(size)
        )
        assert self.balancer.public(frame).verdict in ("opened", "forwarded")

    def node(self, flags: str, sent: int = 0, received: int = 0, size: int = 0, builder: FrameBuilder = TCP) -> None:
        ack = (CLIENT_FIRST + received) % 2**32
        frame = builder.from_node(flags, seq=NODE_FIRST + sent, ack=ack, payload=bytes(size), **self.source)
        assert self.balancer.private(frame).verdict == "returned"

    def connect(self, builder: FrameBuilder = TCP, node_offset: int = 0) -> None:
        self.client("S", -1, builder=builder)
        self.node("SA", node_offset - 1, builder=builder)
        self.client("A", 0, node_offset, builder=builder)

    def take(self, after_s: float = 0) -> list[Connection]:
        """Let all flows be idle for this long, and return the finished records."""
        self.balancer.idle(after_s)
        at_once(self.kernel.sweep())
        return sorted(record for batch in self.kernel.take_finished() for _, record in batch.matching(Query()))

    def endings(self, after_s: float = 0) -> list[tuple[str, int, int]]:
        return [(record.ended_by, record.bytes_in, record.bytes_out) for record in self.take(after_s)]


@pytest.fixture(scope="module")
def logging_balancer(bpf: None) -> Balancer:
    return Balancer(logging(SETTINGS), with_dsr=False)


@pytest.fixture
def log(logging_balancer: Balancer) -> Iterator[Log]:
    logging_balancer.reset()
    log = Log(logging_balancer)
    yield log
    assert not logging_balancer.table("logged_flows").items(), "every record must be finished exactly once"


@every_tcp
def test_a_connection_leaves_one_record_with_each_byte_counted_once(log: Log, builder: FrameBuilder) -> None:
    before_ms = time.time_ns() // 1_000_000
    log.connect(builder)
    for _ in range(2):
        log.client("PA", 0, 0, 10, builder)
        log.node("PA", 0, 10, 300, builder)
    log.client("FA", 10, 300, builder=builder)
    log.node("FPA", 300, 11, 5, builder)
    log.client("A", 11, 306, builder=builder)
    (record,) = log.take(after_s=1)
    assert before_ms - 1 <= record.start_ms <= record.start_ms + record.duration_ms <= time.time_ns() // 1_000_000 + 1
    client, address = builder.address(CLIENT), builder.address(VIP)
    expected = client, SPORT, "tcp", "web", address, WEB, NODE_A, NODE_A, WEB_ON_NODES, SPORT, 10, 305
    assert record[2:] == (*expected, "client_closed", False)
    log.client("A", 11, 306, builder=builder)
    assert not log.take()


@pytest.mark.parametrize(
    ("frames", "ending"),
    [
        ([("node", "FA"), ("client", "FA")], "server_closed"),
        ([("client", "R")], "client_reset"),
        ([("node", "RA")], "server_reset"),
        ([("node", "FA"), ("client", "R")], "server_closed"),
    ],
)
def test_the_record_names_the_side_that_closed_first(log: Log, frames: list[tuple[str, str]], ending: str) -> None:
    log.connect()
    for side, flags in frames:
        getattr(log, side)(flags)
    assert log.endings(after_s=1) == [(ending, 0, 0)]


def test_a_fin_accounts_for_the_bytes_that_went_through_another_load_balancer(log: Log) -> None:
    log.connect()
    log.client("FA", 216)
    log.node("FA", 300, 217)
    log.client("FA", 216, 301)
    assert log.endings(after_s=1) == [("client_closed", 216, 300)]


def test_a_forged_reset_and_a_half_close_do_not_end_the_record(log: Log) -> None:
    log.connect()
    log.node("A")
    log.client("R", 2**30)
    assert not log.take(after_s=1)
    log.client("FPA", size=4)
    assert not log.take(after_s=1)
    assert log.endings(after_s=3 * 3_600) == [("idle_timeout", 4, 0)]


def test_a_new_connection_from_the_same_port_gets_its_own_record(log: Log) -> None:
    for node_offset, size in ((0, 3), (100_000, 4)):
        log.connect(node_offset=node_offset)
        log.client("FPA", 0, node_offset, size)
        log.node("FA", node_offset, size + 1)
    assert sorted(log.endings(after_s=1)) == [("client_closed", 3, 0), ("client_closed", 4, 0)]


def test_unfinished_handshakes_and_other_services_leave_no_record(log: Log) -> None:
    log.client("S", -1)
    log.node("SA", -1)
    log.client("A", 0, 2**30)
    assert log.balancer.public(UDP.from_client(dport=TLS)).verdict == "opened"
    assert not log.take(after_s=3_600)


def test_a_udp_flow_is_recorded_when_it_goes_idle_or_is_replaced(log: Log) -> None:
    log.client("", size=30, builder=UDP)
    log.node("", size=100, builder=UDP)
    log.client("", size=30, builder=UDP)
    assert not log.take()
    assert log.endings(after_s=200) == [("idle_timeout", 60, 100)]
    log.client("", size=1, builder=UDP)
    log.balancer.forget_flows()
    log.client("", size=2, builder=UDP)
    assert sorted(log.endings(after_s=200)) == [("evicted", 1, 0), ("idle_timeout", 2, 0)]


@every_builder
@pytest.mark.parametrize("ending", ["evicted", "idle_timeout", Reason.OPERATOR, Reason.MEMBER_FAILED])
def test_a_record_catches_up_with_the_fast_paths_and_has_the_reason(
    log: Log, builder: FrameBuilder, ending: str
) -> None:
    """No FIN makes up for the last bytes of these flows."""
    log.connect(builder)
    for number in range(5):
        log.client("PA", 10 * number, size=10, builder=builder)
        log.node("PA", 300 * number, size=300, builder=builder)
        log.balancer.idle(1.2 * (number == 2))
    ((_, logged),) = log.balancer.table("logged_flows").entries()
    assert sum(logged.record.bytes) < 1_550, "the fast paths leave the record alone"
    if ending == "evicted":
        log.balancer.forget_flows()
    elif ending == "idle_timeout":
        log.balancer.idle(3 * 3_600)
    else:
        (part,) = (part for part in table_slices(log.balancer.table("returns")) if part.used)
        assert log.tables.kill(part, dict.fromkeys(part.used, ending))
    assert log.endings() == [(ending, 50, 1_500)]


def test_a_udp_record_ends_with_its_last_datagram(log: Log) -> None:
    log.connect(UDP)
    log.client("", builder=UDP)
    time.sleep(0.1)
    log.node("", builder=UDP)
    after_ms = time.time_ns() // 1_000_000
    time.sleep(0.2)
    (record,) = log.take(after_s=200)
    assert record.duration_ms >= 70
    assert record.start_ms + record.duration_ms <= after_ms + 100


def test_gigabytes_are_counted_once_and_a_stray_segment_is_not(log: Log) -> None:
    """Each segment stands for the 20 MB before it, so the sequence numbers wrap around."""
    log.connect()
    step, steps = 20_000_000, 220
    for sent in range(step, (steps + 1) * step, step):
        log.client("PA", sent - 10, size=10)
        if sent % (20 * step) == 0:
            log.client("PA", sent - 1_000, size=10)
            log.client("PA", sent + 2**30, size=10)
    log.node("A", 0, steps * step)
    log.client("R", steps * step)
    assert log.endings(after_s=1) == [("client_reset", steps * step, 0)]


def test_the_running_total_of_a_udp_flow_may_wrap_around(log: Log) -> None:
    log.client("", builder=UDP)
    ((key, logged),) = log.balancer.table("logged_flows").entries()
    logged.next[0] = 2**32 - 25
    log.balancer.table("logged_flows").update(key, logged)
    log.node("", builder=UDP)
    for _ in range(6):
        log.client("", size=10, builder=UDP)
    ((_, logged),) = log.balancer.table("logged_flows").entries()
    assert logged.record.bytes[0] < 60, "the fast path counts again"
    assert log.endings(after_s=200) == [("idle_timeout", 60, 0)]


def test_data_after_a_forged_reset_reopens_the_record(log: Log) -> None:
    log.connect()
    log.node("A")
    log.client("PA", size=1)
    log.client("R", 2**30)
    for sent in range(1, 4):
        log.client("PA", sent, size=1)
    log.node("RA", 0, 4)
    assert log.endings(after_s=1) == [("server_reset", 4, 0)]


def test_flows_that_compete_for_one_counter_keep_their_own_bytes(bpf: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "BYTE_COUNTERS", 1)
    log = Log(Balancer(logging(SETTINGS), with_dsr=False))
    counter = log.balancer.table("byte_counters").Leaf.from_buffer(log.balancer.table("byte_counters").mmap())
    owners = []
    for first, second in ((0, 1), (1, 0), (0, 1)):
        for number in (first, first, first, second, second, first, second):
            log.balancer.public(UDP.from_client(sport=SPORT + number, payload=bytes(1 + number)))
            log.balancer.private(UDP.from_node(dport=SPORT + number, payload=bytes(100 + number)))
        owners.append(socket.ntohs(counter.client_port) - SPORT)
        counter.seen = log.balancer.jiffies(-21)
        log.balancer.idle(21)
    assert owners == [0, 1, 0]
    assert sorted(log.endings(after_s=200)) == [("idle_timeout", 11, 1_100), ("idle_timeout", 20, 1_010)]


@pytest.mark.release
@pytest.mark.parametrize("flows", [live.SETTINGS.flows, 2 * live.SETTINGS.flows], ids=["same tables", "larger tables"])
def test_a_restart_keeps_the_bytes_that_no_record_has_yet(net: Network, flows: int) -> None:
    settings = with_listeners(live.SETTINGS4, options=ListenerOption.LOGGED)
    dataplane = live.started(net, settings)
    with ExitStack() as stack:
        connections = OpenConnections(net, stack)
        for _ in range(9):
            connections.assert_alive()
        settings = replace(settings, flows=flows)
        start = start_of(stack.enter_context(closing(restarted(net, dataplane, settings))))
        for _ in range(10):
            connections.assert_alive()
        kernel = KernelRecords(start.program, lambda: FlowClassifier(FlowTables(start.program, start.maps, settings)))
        at_once(kernel.sweep())
        records = [record for batch in kernel.peek() for _, record in batch.matching(Query())]
    counted = sorted((record.protocol, record.bytes_in, record.bytes_out) for record in records)
    assert counted == [("tcp", *[20 * len("hello")] * 2), ("udp", *[20 * len("question")] * 2)]


def test_turning_the_log_on_and_off_records_the_part_in_between(log: Log) -> None:
    log.balancer.begin(SETTINGS)
    log.connect()
    log.client("PA", size=10)
    log.balancer.begin(logging(SETTINGS))
    log.client("PA", 10, size=7)
    log.balancer.begin(SETTINGS)
    log.client("PA", 17, size=1)
    (record,) = log.take()
    assert (record.ended_by, record.bytes_in, record.resumed) == ("log_disabled", 7, True)


def test_a_full_log_drops_and_counts_records_but_forwards(log: Log) -> None:
    """The programs were loaded without the log, so each of its maps has one entry."""
    small = Log(Balancer(SETTINGS, with_dsr=False))
    small.balancer.begin(logging(SETTINGS))
    for port in range(3):
        assert small.balancer.public(UDP.from_client(sport=SPORT + port)).verdict == "opened"
        assert log.balancer.public(UDP.from_client(sport=SPORT + port)).verdict == "opened"
    assert [small.kernel.take_dropped(), small.kernel.take_dropped()] == [2, 0]
    small.balancer.table("logged_flows").clear()
    copy_open_records(log.balancer.table("logged_flows"), small.balancer.program.maps)
    assert (len(small.balancer.table("logged_flows")), small.kernel.take_dropped()) == (1, 2)
    assert len(log.take(after_s=200)) == 3


def test_a_failover_leaves_one_record_on_each_holder(bpf: None) -> None:
    balancers = [floating.SyncingBalancer(logging(floating.FLOATING)) for _ in range(2)]
    old, new = map(Log, balancers)
    old.source = new.source = {"to": floating.SOURCE}
    balancers[0].hold()
    old.connect()
    old.client("PA", size=10)
    for flows in balancers[0].exported():
        assert not balancers[1].sharing.adopt(flows)
    moved_ns = time.monotonic_ns()
    old.balancer.table("leases").update(1, struct.pack("=2Q", moved_ns, 0))
    old.balancer.holders[1] = 2
    new.balancer.table("leases").update(1, struct.pack("=2Q", 1 << 63, moved_ns))
    for key, logged in old.balancer.table("logged_flows").entries():
        logged.record.start -= 10**10
        logged.record.end -= 10**10
        old.balancer.table("logged_flows").update(key, logged)
    new.client("FPA", 10, size=5)
    new.node("FA", 0, 16)
    new.balancer.idle(1)
    (first,), (second,) = old.take(), new.take()
    assert (first.ended_by, first.bytes_in, first.resumed) == ("address_moved", 10, False)
    assert (second.ended_by, second.bytes_in, second.resumed) == ("client_closed", 5, True)
    assert abs(first.start_ms + first.duration_ms - second.start_ms) < 5_000


def test_python_and_the_packet_path_agree_on_the_endings() -> None:
    text = (BPF_DIRECTORY / "flows/connection_log.h").read_text().partition("enum ending {")[2].partition("};")[0]
    renamed = {"still_open": "open", "went_idle": "idle_timeout"}
    names = [line.split(",")[0].strip().lower() for line in text.strip().splitlines()]
    assert [ENDING_NUMBERS[renamed.get(name, name)] for name in names] == list(range(len(names)))
    assert set(Reason) <= ENDING_NUMBERS.keys()
