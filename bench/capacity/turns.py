"""Lets the contestants take turns in one case."""

import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace

from bench.capacity.cases import FEW, Case
from bench.capacity.contestant import HANDSHAKE_WINDOW, Contestant
from bench.capacity.cores import cpu_s
from bench.capacity.machines import Machine
from bench.capacity.reflector import Activity, Flows, Reflector, Side
from bench.capacity.results import Turn, rounded
from bench.capacity.testbed import Testbed
from gale.errors import LabError

GBIT_PER_BYTE = 8e-9


def measure_case(testbed: Testbed, case: Case, rounds: int, seconds: float) -> dict[str, list[Turn]]:
    """Return the turns of every contestant that takes part in the case."""
    names = [name for name in case.contestants if name in testbed.contestants]
    runners = {
        name: _Runner(testbed, testbed.contestants[name], case, Flows(number, case.flows))
        for number, name in enumerate(names)
    }
    turns: dict[str, list[Turn]] = {name: [] for name in names}
    for number in range(rounds):
        for name, runner in runners.items():
            turns[name].append(runner.take_turn(seconds, is_last=number == rounds - 1))
    return turns


class _Runner:
    """A _Runner takes the turns of one contestant in one case. Large sets of flows stay open between its turns."""

    def __init__(self, testbed: Testbed, contestant: Contestant, case: Case, wanted: Flows) -> None:
        self.testbed, self.reflector = testbed, testbed.reflector
        self.contestant, self.case, self.wanted = contestant, case, wanted
        self.flows: Flows | None = None

    def take_turn(self, seconds: float, is_last: bool) -> Turn:
        testbed, contestant, case = self.testbed, self.contestant, self.case
        keeps_flows = case.flows > FEW
        contestant.settle()
        with contestant.watched(case) as incidents:
            if keeps_flows and self.flows is None:
                with testbed.serving(contestant, case, Activity.OPEN):
                    self.flows = self._open(incidents)
                contestant.settle()
            receiver = Side(1 - case.sender)
            needs_offload = case.is_bulk and not contestant.sends_xdp_frames(receiver)
            offload = contestant.machine.segmentation_offload(receiver) if needs_offload else nullcontext()
            with offload, testbed.serving(contestant, case, case.activity):
                flows = self.flows or self._open(incidents)
                turn = self._measure(flows, seconds, incidents)
                if case.needs_handshakes and (is_last or not keeps_flows):
                    self.reflector.reset(flows, HANDSHAKE_WINDOW)
        contestant.settle()  # Its remaining work would otherwise slow the reflector down in the next turn.
        return replace(turn, incidents=incidents)

    def _open(self, incidents: list[str]) -> Flows:
        if not self.case.needs_handshakes:
            self.reflector.forget(self.wanted)
            return self.wanted
        flows = self.reflector.open(self.wanted, HANDSHAKE_WINDOW)
        if not flows.count:
            raise LabError(f"{self.case.label}: {type(self.contestant).__name__} has accepted no connection")
        if failed := self.wanted.count - flows.count:
            incidents.append(f"{failed:,} of {self.wanted.count:,} connections could not be opened")
        return flows

    def _measure(self, flows: Flows, seconds: float, incidents: list[str]) -> Turn:
        reflector, case = self.reflector, self.case
        lost_before = self.contestant.machine.lost_frames()
        reflector.begin(case.activity, flows, window=self.contestant.window(case), sender=case.sender)
        time.sleep(case.warm_up_s)
        turn = observe(reflector, self.contestant.machine, seconds, is_bulk=case.is_bulk)
        incidents += finish(reflector, self.contestant.machine, lost_before)
        incidents += damage(reflector)
        return turn


def observe(reflector: Reflector, machine: Machine, seconds: float, *, is_bulk: bool = False) -> Turn:
    """Measure the current activity for some time."""

    def read() -> tuple[float, ...]:
        work = reflector.tally.bytes * GBIT_PER_BYTE if is_bulk else reflector.tally.done
        return time.monotonic(), work, cpu_s(machine.packet_threads), cpu_s(machine.daemons)

    before = read()
    time.sleep(seconds)
    elapsed_s, work, kernel_s, daemon_s = (now - then for now, then in zip(read(), before, strict=True))
    return Turn(rounded(work / elapsed_s), rounded(kernel_s / elapsed_s), rounded(daemon_s / elapsed_s))


def finish(reflector: Reflector, machine: Machine, lost_before: int) -> Iterator[str]:
    """End the current activity, and yield an incident if some of its work has failed.

    `lost_before` is the machine's count of lost frames from the beginning. It shows whether the links are to blame.
    """
    if failed := reflector.finish():
        lost = machine.lost_frames() - lost_before
        yield f"{failed:,} of {reflector.tally.started:,} failed, while the virtual links lost {lost:,} frames"


def damage(reflector: Reflector) -> Iterator[str]:
    """Yield an incident for each kind of wrong packet that has arrived since the previous call."""
    checks = reflector.take_checks()
    if checks["bad_checksums"]:
        yield f"{checks['bad_checksums']:,} packets had a wrong checksum"
    if checks["bad_payloads"]:
        yield f"{checks['bad_payloads']:,} of {checks['compared']:,} sampled payloads were damaged"
    if reflector.tally.misdirected:
        yield f"{reflector.tally.misdirected:,} requests reached another server or port than their connection"
