"""Tests which flows the rounds after a failover probe, and when. The tables are real, and the clocks are not."""

import socket
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gale.dataplane.encoding.address import packed
from gale.dataplane.encoding.packets import ACK, SYN, TCP
from gale.dataplane.flows import inherited
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, VERSION_SHIFT, flags
from gale.dataplane.flows.inherited import PAUSE_MAX_S, TIME_WAIT_S, InheritedFlows
from gale.dataplane.flows.probe_numbers import Numbers
from gale.dataplane.flows.table import forget
from gale.dataplane.programs.program import Program, load
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.linux.bpf import jiffies

CLIENT, SERVICE = "198.51.100.7", "192.0.2.80"
SETTINGS = DataplaneSettings("lo", "lo", "10.0.0.1", None, (Listener("web", SERVICE, 80, "tcp", 80),), 64, 1 << 15)
LISTENER, ARRIVED_S = 1, 1_000.0
OPEN = "used", "answered", "established"


class Holder:
    """A Holder has just got an address. A flow's index is also both of its ports, and decides its numbers."""

    def __init__(self, program: Program) -> None:
        self.maps, self.now_s, self.due_s = program.maps, ARRIVED_S, ARRIVED_S
        self.to_clients: dict[int, tuple[int, int, int]] = {}  # This has the numbers and flags of each flow's probe.
        self.to_nodes: dict[int, tuple[int, int, int]] = {}
        listener = SimpleNamespace(floating=1, protocol="tcp", address=SERVICE, port=80)
        tables = Mock(program=program, held_s=lambda *_: self.now_s - ARRIVED_S)
        tables.maps.directory = SimpleNamespace(entries={LISTENER: listener}, idle_timeouts_s={})
        tables.maps.node.return_value.address = packed("10.0.0.2")
        self.flows = InheritedFlows(tables, lambda: Mock(send=self._send_to_client))
        self.flows.rounds = Mock(request=lambda after_s: setattr(self, "due_s", self.now_s + after_s))

    def write(self, index: int, *names: str, idle_s: float = 0, version: int = 0) -> None:
        path = self.maps["returns"].Leaf(listener=LISTENER)
        path.client_port = path.source_port = socket.htons(index)
        path.client.bytes[:] = packed(CLIENT)
        bits = sum(flags()[name] for name in names)
        path.word = version << VERSION_SHIFT | bits << FLAGS_SHIFT | jiffies.ticks(self.now_s - idle_s)
        self.maps["returns"][index] = path
        self.maps["sequences"][index] = self.maps["sequences"].Leaf(awaited=index << 19, next=index << 20)

    def round(self, takes_s: float = 0) -> None:
        """Wait for the next round, and run it."""
        self.now_s, self.due_s, self.to_clients, self.to_nodes = self.due_s + 0.01, float("inf"), {}, {}
        for _ in self.flows._round():
            self.now_s, takes_s = self.now_s + takes_s, 0

    def send_to_node(self, segment: bytes) -> None:
        port, _, sequence, acknowledged, _, bits, *_ = TCP.unpack(segment)
        self.to_nodes[port] = sequence, acknowledged, bits

    def _send_to_client(self, frame: bytes) -> None:
        _, port, sequence, acknowledged, _, bits, *_ = TCP.unpack(frame[-TCP.size :])
        self.to_clients[port] = sequence, acknowledged, bits

    def answer_until(self, since_s: float) -> list[tuple[float, int]]:
        """Run rounds in which each client answers. Return the time and the number of probed flows of each."""
        rounds = []
        while self.due_s < ARRIVED_S + since_s:
            self.round()
            rounds.append((self.now_s - ARRIVED_S, len(self.to_clients | self.to_nodes)))
            for index in self.to_clients | self.to_nodes:
                self.write(index, *OPEN)
        return rounds


@pytest.fixture(scope="module")
def program(bpf: None) -> Program:
    return load(SETTINGS)


@pytest.fixture
def holder(program: Program, monkeypatch: pytest.MonkeyPatch) -> Iterator[Holder]:
    holder = Holder(program)
    monkeypatch.setattr(inherited, "time", SimpleNamespace(monotonic=lambda: holder.now_s))
    monkeypatch.setattr(inherited, "SegmentSocket", lambda _: Mock(send=holder.send_to_node))
    monkeypatch.setattr(jiffies, "now", lambda: jiffies.ticks(holder.now_s))
    holder.flows.address_arrived()
    yield holder
    list(forget([program.maps["returns"]], {LISTENER}))


def test_each_of_many_flows_is_probed_with_its_own_numbers(holder: Holder) -> None:
    indexes = range(900, 1_200, 3)  # They fill several batches in two slices.
    for index in indexes:
        holder.write(index, *OPEN, "unproven", idle_s=100)
    holder.round()
    guesses = {index: Numbers(index << 19, index << 20).guess() for index in indexes}
    assert holder.to_nodes == {index: (*(number % 2**32 for number in guesses[index]), ACK) for index in indexes}
    for index in indexes:
        holder.write(index, *OPEN)
    while not holder.to_clients:
        holder.round()
    assert holder.to_clients == {index: ((index << 20) - 1, index << 19, ACK) for index in indexes}


@pytest.mark.parametrize("takes_s", [0, 5])
def test_long_rounds_skip_no_kind_of_probe(holder: Holder, takes_s: float) -> None:
    """A reset that answers the SYN/ACK ends a flow, so guesses have to come first."""
    holder.write(1, *OPEN, "unproven", idle_s=100)
    holder.write(2, *OPEN, "unproven", "claimed", idle_s=100)
    kinds = []
    for _ in range(4):
        holder.round(takes_s)
        assert holder.to_nodes.keys() == {1, 2}
        kinds.append({index: bits for index, (*_, bits) in holder.to_clients.items()})
    assert kinds == [{}, {1: ACK}, {1: ACK}, {1: SYN | ACK, 2: ACK}]


def test_rounds_become_rare_while_no_flow_is_in_doubt(holder: Holder) -> None:
    holder.write(1, *OPEN, "unproven", idle_s=100)
    _, settled_s, last_s = (at_s for at_s, probed in holder.answer_until(200) if probed)
    assert last_s - settled_s == pytest.approx(TIME_WAIT_S, abs=0.1)
    assert len(holder.answer_until(200 + 10 * TIME_WAIT_S)) == 10


@pytest.mark.parametrize("after_s", [0, 30, 60])
def test_a_late_fin_is_still_probed_in_time(holder: Holder, after_s: float) -> None:
    holder.write(1, *OPEN, "unproven", idle_s=100)
    holder.answer_until(200)
    holder.now_s = closed_s = holder.now_s + after_s
    holder.write(1, *OPEN, "client_fin")
    while not holder.to_nodes:
        holder.round()
    assert TIME_WAIT_S <= holder.now_s - closed_s <= TIME_WAIT_S + PAUSE_MAX_S + 0.1
    assert holder.due_s == holder.now_s + PAUSE_MAX_S, "the probe may be lost"


@pytest.mark.parametrize(("names", "version"), [((*OPEN, "ended"), 0), (OPEN, 1)], ids=["ended", "replaced"])
def test_the_rounds_end_with_the_last_inherited_flow(holder: Holder, names: tuple[str, ...], version: int) -> None:
    holder.write(1, *OPEN, "unproven", idle_s=100)
    holder.answer_until(10)
    holder.write(1, *names, version=version)
    assert len(holder.answer_until(1_000)) == 1
