"""Run epochs of fuzzing, and shrink their failures. Each epoch starts with empty tables and depends only on its
seed."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from zlib import crc32

from gale.dataplane.listening.own_ports import write_machine_ports
from tests.packet.fuzz.conversations import SplicedTraffic
from tests.packet.fuzz.harness import LONGEST, SHORTEST_TC, SHORTEST_XDP, Harness
from tests.packet.fuzz.scenarios import SCENARIOS, Scenario, event
from tests.packet.fuzz.traffic import EVENT, PUBLIC, Input, Traffic
from tests.packet.oracle import Model
from tests.packet.oracle.flows import CLOCK_S, Span
from tests.packet.oracle.splicing import SplicingModel

EXPLAINED = 32
"""One in this many frames is explained before it is sent, to check that an explanation is right and leaves no trace."""
UNEXPLAINED = {
    "opened",
    "too_big",
    "too_big_quiet",
    "address_answered",
    "address_claimed",
    "not_held",
    "wrong_connection",
    "client_probed",
}
"""An explanation cannot predict every byte for these verdicts, or it ignores them because they are for ARP and
neighbour discovery. The last two depend on sequence numbers, which an explanation ignores."""
UNFOLLOWED = {"hello_kept", "cookie_unproved", "splice_awaited"}
"""An explanation stops with one of these verdicts at a connection that no node has taken over yet."""
EPOCH = 1000
"""An epoch has this many inputs."""
_SHORTEST_IPV6 = 54


@dataclass
class Failure:
    """A Failure is a disagreement between program and model. `inputs` is the shortest sequence found that shows it."""

    seed: int
    epoch: int
    complaint: str
    inputs: list[Input]

    def __str__(self) -> str:
        lines = [f"seed {self.seed}, epoch {self.epoch}: {self.complaint}"]
        lines += [f"{side} {frame.hex()}" for side, frame in self.inputs]
        return "\n".join(lines)


@dataclass
class Fuzzer:
    """A Fuzzer runs epochs on one harness, one after the other.

    It shrinks a failure by leaving out earlier inputs, and by truncating and zeroing the last one, for as long as the
    program and the model still disagree.
    """

    harness: Harness
    seed: int
    scenario: Scenario = SCENARIOS["all"]
    inputs: int = 0
    verdicts: Counter[str] = field(default_factory=Counter)
    opened: int = 0
    moved: int = 0

    def epoch(self, number: int) -> Failure | None:
        """Run one epoch, and return its failure if there is one."""
        rng, model = self._start_epoch(number)
        traffic = SplicedTraffic(rng, model) if isinstance(model, SplicingModel) else Traffic(rng, model)
        sent: list[Input] = []
        for _ in range(EPOCH):
            side, frame = runnable(self._on_existing_side(traffic.next()))
            sent.append((side, frame))
            if complaint := self._check(model, side, frame):
                return self._minimal(Failure(self.seed, number, complaint, sent))
        if failure := self._miscounted(number, model, sent):
            return failure
        self.inputs += EPOCH
        self.verdicts += model.verdicts
        self.opened += model.flows.opened
        self.moved += model.flows.moved
        return None

    def _start_epoch(self, number: int) -> tuple[Random, Model]:
        rng = Random(f"{self.seed} {number}")
        model = (SplicingModel if self.scenario.splices else Model)(self.scenario.world(rng), self.scenario.crowded)
        self.harness.set_world(model.world)
        self.harness.forget()  # This also forgets that slots have moved since the previous world.
        self.harness.traffic()
        machine_ports = (range(32_768, 61_000), range(33_280, 65_536), range(1_024, 5_000))[number % 3]
        write_machine_ports(self.harness.program.maps, machine_ports)
        model.flows.avoided = dict.fromkeys((model.world.source, model.world.source6), machine_ports)
        return rng, model

    def _on_existing_side(self, sent: Input) -> Input:
        """Redirect an input to the public side if there is no private one, as is the case without mode l4."""
        return sent if sent[0] in self.harness.sides or sent[0] == EVENT else (PUBLIC, sent[1])

    def _check(self, model: Model, side: str, frame: bytes) -> str:
        """Run one input through the program and the model, and return what is wrong with the result, or ""."""
        if side != EVENT and model.world.floating.addresses and model.is_ambiguous(frame):
            return ""
        if side == EVENT:
            change = event(Random(frame), model.world)
            self.harness.change(model.world, change)
            for flow in model.flows.by_node_tuple.values():
                flow.is_suspect |= flow.floats and change[0] == "floating"
            if change[0] == "clock":  # The model does not know when fragments expire, so both sides forget them.
                self.harness.program.maps["fragments"].clear()
                model.fragments.clear()
                model.numbers.clear()
            return ""
        began_s = time.monotonic()
        explained = self.harness.explain(side, frame) if not crc32(frame) % EXPLAINED else None
        got = self.harness.run(side, frame)
        ran = Span(began_s, time.monotonic())
        check = model.public if side == PUBLIC else model.private
        stopped_s = model.world.now_ns / 1e9
        complaint = check(frame, got, Span(stopped_s, stopped_s) if stopped_s else ran)
        if model.world.floating.claimed:
            self.harness.set_floating(model.world.floating)
        if got[0] == "no_node":  # An explanation builds no refusal.
            got = got[0], frame
        held_up = ran.ended_s - ran.began_s > CLOCK_S  # A flow may then have expired between the two runs.
        is_predictable = got[0] not in UNEXPLAINED and not held_up
        if not complaint and explained and explained != got and is_predictable and explained[0] not in UNFOLLOWED:
            return f"{got[0]}, but explained as {explained[0]}: {explained[1].hex()} instead of {got[1].hex()}"
        return complaint

    def _miscounted(self, number: int, model: Model, sent: list[Input]) -> Failure | None:
        """Return a failure if the traffic counters of services and nodes differ from the model's."""
        counted, expected = self.harness.traffic(), {name: tuple(counts) for name, counts in model.traffic.items()}
        if counted == expected:
            return None
        wrong = {
            name: (counted.get(name), expected.get(name))
            for name in counted | expected
            if counted.get(name) != expected.get(name)
        }
        return Failure(self.seed, number, f"counted, and should be: {wrong}", sent[-1:])

    def _minimal(self, failure: Failure) -> Failure:
        """Shrink a failure to as few and as simple inputs as possible."""

        def fails(inputs: list[Input]) -> str:
            """Replay inputs, and return the error for the last one, provided that all others pass."""
            _, model = self._start_epoch(failure.epoch)
            complaints = [self._check(model, *sent) for sent in inputs]
            return complaints[-1] if not any(complaints[:-1]) else ""

        inputs = _shrink_inputs(failure.inputs, lambda some: bool(fails(some)))
        if not fails(inputs):
            return failure
        if self.scenario.splices:  # A changed frame would only have a wrong checksum.
            return Failure(failure.seed, failure.epoch, fails(inputs), inputs)
        *before, (side, frame) = inputs
        frame = _shrink_frame(frame, lambda smaller: bool(fails([*before, runnable((side, smaller))])))
        inputs = [*before, runnable((side, frame))]
        return Failure(failure.seed, failure.epoch, fails(inputs) or failure.complaint, inputs)


def runnable(sent: Input) -> Input:
    """Pad or truncate a frame to a length that the kernel accepts for a test run."""
    side, frame = sent
    if side == EVENT:
        return sent
    if len(frame) > LONGEST:
        frame = frame[:LONGEST]
    if side == PUBLIC:
        return side, frame if len(frame) >= SHORTEST_XDP else frame + bytes(SHORTEST_XDP - len(frame))
    shortest = _SHORTEST_IPV6 if frame[12:14] == b"\x86\xdd" else SHORTEST_TC
    return side, frame if len(frame) >= shortest else frame + bytes(shortest - len(frame))


def _shrink_inputs(inputs: list[Input], fails: Callable[[list[Input]], bool]) -> list[Input]:
    """Remove the inputs before the last one that the failure does not need, starting with large chunks."""
    size = len(inputs) // 2
    while size:
        at = 0
        while at < len(inputs) - 1:
            fewer = inputs[:at] + inputs[min(at + size, len(inputs) - 1) :]
            if len(fewer) < len(inputs) and fails(fewer):
                inputs = fewer
            else:
                at += size
        size //= 2
    return inputs


def _shrink_frame(frame: bytes, fails: Callable[[bytes], bool]) -> bytes:
    """Truncate a frame and zero its bytes, as far as the failure remains."""
    size = len(frame) // 2
    while size:
        if len(frame) - size >= SHORTEST_XDP and fails(frame[:-size]):
            frame = frame[:-size]
        else:
            size //= 2
    for at in range(len(frame)):
        if frame[at]:
            zeroed = frame[:at] + b"\0" + frame[at + 1 :]
            if fails(zeroed):
                frame = zeroed
    return frame
