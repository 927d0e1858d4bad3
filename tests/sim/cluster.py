"""Carries out one run of the simulation. Read this module first.

The simulator runs gale's real Raft, controller, leases and health tracker on virtual time (loop.py), virtual disks
(disk.py) and a virtual network (network.py). A workload (workload.py) keeps the cluster busy while a nemesis
(nemesis.py) injects faults, and a checker (invariants.py) watches every step. All randomness comes from the seed, so a
failing run can be repeated exactly. The mutants in mutants.py show that the checks can fail.

`python -m tests.sim --seed 7` repeats one run, and `--profile` chooses its faults. CI runs a few fixed seeds of each
profile. The release check runs many more, and all mutants.
"""

import asyncio
import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from pysyncobj.node import Node

import gale.codec.snapshot
import gale.core.apply
import gale.raft.snapshots
import gale.raft.transport
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.state.commands import Barrier, Command
from gale.core.state.outcome import Outcome
from gale.errors import ConsensusError
from gale.raft.connection import Stream
from gale.raft.consensus import RaftConsensus
from gale.raft.replica import Replica
from gale.raft.transport import PeerTransport
from tests.sim.disk import Drive
from tests.sim.health import EPISODE_S, Servers
from tests.sim.holders import Holders
from tests.sim.invariants import InvariantChecker
from tests.sim.linearizability import linearizable
from tests.sim.loop import VirtualLoop, World, in_virtual_time
from tests.sim.machine import Machine
from tests.sim.membership import MembershipChanges
from tests.sim.nemesis import BY_SEED, LISTS, PROFILES, Nemesis, Weights
from tests.sim.network import Network
from tests.sim.rosters import MajorityChecker, RosterChanges
from tests.sim.services import Editors, in_small_steps
from tests.sim.trace import Trace, Violation
from tests.sim.workload import Workload
from tests.support.rules import has_todays_rules

SLOTS = 61
CONVERGE_S = 3.0
LISTS_S = 10.0
PREPARE_S = 5.0
RECOVER_S = 3.0
ANSWERED_S = 2.0
STABLE_S = 1.0
SPEEDS = (11 / 12, 1.0, 13 / 12)  # Clocks deviate by as much as chrony slews them.
POLICY = HealthPolicy(2, checks_timeout_ms=1_000, black_list_after_fails=3, black_list_expiry_ms=1_500)


@dataclass(frozen=True)
class Setting:
    """A Setting describes one kind of run.

    `seconds` is the time during which faults happen. `entries_before_snapshot`, `append_bytes` and `piece_bytes` can be
    set low, so that even a short run has many snapshots, and sends snapshots and logs in many pieces. `spares` is the
    number of machines that are on no list at first, for runs that change the list. `floating` is the number of floating
    addresses. With any of them, the machines' clocks run at different speeds.
    """

    weights: Weights
    size: int = 3
    seconds: float = 6.0
    faults_a_second: float = 1.5
    latency_max_s: float = 0.003
    bytes_a_second: float = 1e9
    entries_before_snapshot: int | None = None
    append_bytes: int | None = None
    piece_bytes: int = 32 * 1024
    flood: int = 0
    clients_pause_s: float = 0.3
    another_configuration: bool = False
    spares: int = 0
    floating: int = 0
    services: bool = False  # Services are edited (services.py).
    health: bool = False  # Servers are probed, and fail (health.py).
    disasters: int = 0  # So many disasters happen one after another (disasters.py).
    managed: bool = False  # The log holds the list of load balancers.

    @classmethod
    def by(cls, rng: random.Random, profile: str | None) -> "Setting":
        """Draw a setting for the named profile, or for a random one."""
        weights = dict(PROFILES[profile or rng.choice(BY_SEED)])
        outsider = rng.random() < 0.1 and not weights.keys() & {"damage", "forget"}
        setting = cls(
            weights=weights,
            size=5 if rng.random() < 0.15 else 3,
            faults_a_second=rng.choice((0.7, 1.5, 3.0)),
            latency_max_s=rng.choice((0.001, 0.004, 0.02)),
            bytes_a_second=rng.choice((1e9, 1e6, 1e5)),
            entries_before_snapshot=rng.choice((None, 20, 60)),
            append_bytes=rng.choice((None, 300, 2_000)),
            piece_bytes=rng.choice((32 * 1024, 500)),
            flood=rng.choice((0, 0, 10, 60)),
            another_configuration=outsider,
        )
        if profile == "growth":
            return replace(setting, size=1, spares=2, seconds=8.0, faults_a_second=3.0, another_configuration=False)
        if profile == "rosters":
            setting = replace(setting, append_bytes=setting.append_bytes and 2_000, bytes_a_second=1e6)
            return replace(ROSTERS, **{name: getattr(setting, name) for name in VARIED}, floating=rng.randint(0, 1))
        if profile == "disasters":
            varied = {name: getattr(setting, name) for name in ("latency_max_s", "entries_before_snapshot")}
            return replace(disasters(rng.choice((2, 3, 3, 5)), rng.random() < 0.6, **weights), **varied, disasters=2)
        if profile == "services":
            setting = replace(setting, append_bytes=setting.append_bytes and 2_000)  # An entry must fit.
            return replace(setting, services=True, flood=0, clients_pause_s=3.0, another_configuration=False)
        if profile == "health":
            return HEALTH
        if profile == "floating":
            return replace(FLOATING, latency_max_s=setting.latency_max_s, size=setting.size)
        if profile != "lists":
            return setting
        return replace(setting, size=rng.choice((2, 3, 4, 4, 4, 5)), spares=2, seconds=8.0, another_configuration=False)


FLOATING = Setting(PROFILES["floating"], seconds=8.0, faults_a_second=2.0, clients_pause_s=3.0, floating=2)
HEALTH = Setting(PROFILES["health"], seconds=EPISODE_S + 0.1, faults_a_second=1e-9, health=True)
ROSTERS = Setting(PROFILES["rosters"], size=1, spares=4, seconds=8.0, faults_a_second=5.0, clients_pause_s=2.0)
VARIED = ("latency_max_s", "bytes_a_second", "entries_before_snapshot", "append_bytes", "piece_bytes")


def disasters(size: int, managed: bool, **weights: float) -> Setting:
    """Return a setting with one of these disasters."""
    return Setting(weights, size, clients_pause_s=1.5, floating=1, disasters=1, managed=managed)


class Cluster:
    """A Cluster is one run, which has four phases.

    1. The machines start, and commit their configuration and what the workload needs.
    2. The workload runs while faults happen.
    3. The faults end. Within 3 s, all machines must have the same log and follow one leader.
    4. Every machine commits once more. Then the history is checked, and the acknowledged commands are counted.
    """

    def __init__(self, seed: int, setting: Setting) -> None:
        def rng(what: str) -> random.Random:
            return random.Random(f"{seed} {what}")

        self.setting = setting
        self.trace = Trace()
        self.world = World()
        self.network = Network(self.world, rng("network"), setting.latency_max_s, setting.bytes_a_second)
        self.network.freezes_kernels = rng("pauses").random() < 0.5
        self.network.identified = seed % 2 == 0
        self.outside = self.world.make_loop("world")
        addresses = tuple(f"10.0.0.{number}:4321" for number in range(1, setting.size + setting.spares + 1))
        members = addresses[: setting.size]
        services = Service("default", 8080, 80), Service("second", 8081, 81, ("2001:db8::1",), slow_start_ms=3_000)
        floating = tuple(FloatingAddress((f"203.0.113.{n}",), (f"10.0.0.{200 + n}",)) for n in range(setting.floating))
        if setting.services:
            floating = tuple(replace(address, ranges=(f"198.18.{n}.0/24",)) for n, address in enumerate(floating))
        shared = SharedConfig(POLICY, services, floating)
        self.machines = {
            address: Machine(self.world, self.network, Drive(rng(f"disk {address}")), address, members)
            for address in addresses
        }
        self.servers: Servers | None = None
        if setting.health:
            self.servers = Servers(seed, list(self.machines.values()), self.network, rng("servers"), self.trace)
            shared = self.servers.add_to(shared)
        for machine in self.machines.values():
            machine.shared = shared
            machine.servers = self.servers
            machine.entries_before_snapshot = setting.entries_before_snapshot
            machine.append_bytes = setting.append_bytes
            machine.enforces = setting.another_configuration
        if setting.another_configuration:
            self.machines[addresses[-1]].shared = replace(shared, health=replace(POLICY, checks_timeout_ms=1_100))
        self.holders = Holders(self.trace, setting.floating)
        self._held: tuple[list[str], float] = ([], 0.0)  # the holder of each address, and since when
        if setting.floating:
            speeds = rng("clocks")
            for machine in self.machines.values():
                machine.holders = self.holders
                machine.clock.speed = speeds.choice(SPEEDS)
        everybody = list(self.machines.values())
        self.participants = [
            machine for machine in everybody if machine.shared == shared and machine.address in members
        ]
        self.checker = InvariantChecker(self.network, self.trace, self.machines)
        managed = "join" in setting.weights
        self.workload = Workload(
            everybody if managed else self.participants, rng("work"), setting.clients_pause_s, setting.flood
        )
        self.editors = Editors(self.participants, rng("services")) if setting.services else None
        arguments = everybody, self.network, rng("faults"), self.trace, setting.weights, setting.faults_a_second
        self.membership = (
            MembershipChanges(*arguments, newest=self.checker.newest) if LISTS & setting.weights.keys() else None
        )
        self.rosters = RosterChanges(*arguments, newest=self.checker.newest) if managed else None
        self.majorities = MajorityChecker(everybody, self.checker) if managed else None
        if managed:
            for machine in everybody:
                machine.key = f"key of {machine.ip}"
                machine.founds = machine.address in members
                machine.members = tuple(sorted({*members, machine.address}))
        self.nemesis = self.rosters or self.membership or Nemesis(*arguments)
        self.nemesis.holders = self.holders if setting.floating else None
        self.world.after_turn = self._after_turn
        self.world.died = self._died
        self._entropy = rng("entropy")
        random.seed(f"{seed} library")

    def run(self) -> None:
        """Run the simulation. Raises Violation if an invariant does not hold."""
        with self.running():
            self._run()
            self._require_todays_rules()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let machines run in this block, and kill them at its end."""
        self.trace.install()
        with self._patched(), in_small_steps() if self.editors or self.servers else nullcontext():
            try:
                yield
            except Violation as late:
                raise Violation(self.trace.violation or str(late)) from None
            finally:
                for machine in self.machines.values():
                    machine.kill()
                self.world.kill(self.outside)

    def _run(self) -> None:
        """Go through the four phases."""
        for machine in self.machines.values():
            if machine.founds if self.rosters else machine.address in machine.members:
                machine.boot()
        prepared = self.outside.create_task(self.workload.prepare())
        self._until(prepared.done, PREPARE_S, "nothing is committed at the start")
        self._until(lambda: self.checker.newest().config_in_log, PREPARE_S, "no configuration enters the log")
        if self.rosters:
            self._until(lambda: bool(self.checker.newest().roster.version), PREPARE_S, "no cluster is founded")
        if self.editors:
            self._until(self.editors.files_are_seen, PREPARE_S, "the first file does not enter the log")
            self.outside.create_task(self.editors.run())
        if self.servers:
            self.outside.create_task(self.servers.send_heartbeats())
            self._until(self.servers.all_have_slots, PREPARE_S, "members do not join", self.servers.without_slots)
            self.world.run_until(self.world.now_s + STABLE_S)  # until the slowest load balancer has voted too
            self.outside.create_task(self.servers.play_episode())
        else:
            self.workload.start(self.outside)
        faults = self.outside.create_task(self.nemesis.run(self.setting.seconds))
        self.world.run_until(self.world.now_s + self.setting.seconds)
        self.workload.stop()
        if self.editors:
            self.editors.running = False
        faults.cancel()
        self.outside.call_soon(self.nemesis.end)
        self.world.run_until(self.world.now_s + 0.001)
        if self.membership:
            self.participants = self.membership.listed
            self._until(self._has_one_list, LISTS_S, "the machines have different lists", self._describe_machines)
        if self.rosters:
            self._until(self._roster_has_settled, LISTS_S, "a join or a removal does not end", self._describe_roster)
        self._until(self._has_converged, CONVERGE_S, "the replicas do not converge", self._describe_machines)
        if self.editors:
            self._until(self.editors.files_are_seen, LISTS_S, "an edited file is ignored", self._describe_machines)
        if self.servers:
            self._until(self.servers.all_have_slots, RECOVER_S, "members do not return", self.servers.without_slots)
            self.servers.check_log(self.checker.states.values())
        self._all_commit()
        if self.setting.floating:
            self._until(
                self._holders_are_stable,
                ANSWERED_S + STABLE_S,
                "some addresses have no holder, or keep moving",
                self._describe_holders,
            )
        self._until(
            self._same_views,
            CONVERGE_S,
            "the logs or the maps differ after the last commits",
            self._describe_machines,
        )
        if self.setting.another_configuration:
            self._until(
                self._outsider_is_ignored,
                CONVERGE_S,
                "a machine with another configuration is not ignored",
                self._describe_machines,
            )
        self.checker.check_final_counts()
        if self.editors:
            self.editors.check_log(self.checker)
        for register, history in self.workload.finished_history(self.checker.first).items():
            if not linearizable(history, 1 if register[0] == "weight" else False):
                raise Violation(f"the history of {register} is not linearizable")

    def _require_todays_rules(self) -> None:
        """Make sure that the run has not tested the rules for clusters with an older version.

        This raises no Violation, which would count as having noticed a mutant.
        """
        for machine in self.participants:
            assert has_todays_rules(machine.consensus.state), f"{machine.address} follows the rules of an older version"

    def _until(
        self, holds: Callable[[], bool], within_s: float, failure: str, how: Callable[[], str] = lambda: ""
    ) -> None:
        """Let time pass until the condition holds. After `within_s`, raise a Violation with the details from `how`."""
        until_s = self.world.now_s + within_s
        while not holds():
            if self.world.now_s >= until_s:
                raise Violation(f"{failure}, within {within_s:g} s: {how()}")
            self.world.run_until(self.world.now_s + 0.01)

    def _has_converged(self) -> bool:
        statuses = []
        for machine in self.participants:
            consensus = machine.process and machine.process.consensus
            if not consensus or not consensus.ready:
                return False
            statuses.append(machine.status())
        first = statuses[0]
        return first.leader is not None and all(
            status.leader == first.leader
            and status.quorum
            and not status.learner
            and status.applied_index == first.applied_index == self.checker.last_index
            for status in statuses
        )

    def _holders_are_stable(self) -> bool:
        """Return whether the same machines have answered for all addresses for a while."""
        holders = self.holders.holders(self.world.now_s)
        if holders != self._held[0] or "" in holders:
            self._held = (holders, self.world.now_s)
        return self.world.now_s - self._held[1] >= STABLE_S

    def _describe_holders(self) -> str:
        processes = [machine.process for machine in self.participants]
        states = [process.consensus.state.floating for process in processes if process and process.consensus]
        return f"{self._held}; {states}; {self._describe_machines()}"

    def _has_one_list(self) -> bool:
        processes = [machine.process for machine in self.participants]
        return all(
            process and process.consensus and process.consensus.state.members == machine.members
            for machine, process in zip(self.participants, processes, strict=True)
        )

    def _roster_has_settled(self) -> bool:
        assert self.rosters
        self.participants = self.rosters.listed
        if not (self.rosters.has_settled() and self._has_converged()):
            return False
        return all(machine.replica and len(machine.replica.rosters()) == 1 for machine in self.participants)

    def _describe_roster(self) -> str:
        return f"{self.checker.newest().roster}; {self._describe_machines()}"

    def _describe_machines(self) -> str:
        return "; ".join(
            f"{machine.address}: " + (machine.process.refused or str(machine.status()) if machine.process else "down")
            for machine in self.machines.values()
        )

    def _all_commit(self) -> None:
        ended: list[str] = []
        for machine in self.participants:
            machine.spawn(self._commit(machine, ended))
        self._until(lambda: len(ended) == len(self.participants), CONVERGE_S, "a last commit does not end")
        if any(ended):
            raise Violation(f"after the faults a commit fails: {' '.join(ended)}")

    @staticmethod
    async def _commit(machine: Machine, ended: list[str]) -> None:
        try:
            await machine.consensus.propose(Barrier(machine.clock.wall_ms()))
            ended.append("")
        except ConsensusError as error:
            ended.append(str(error))

    def _same_views(self) -> bool:
        views = [machine.process.dataplane.view for machine in self.participants if machine.process]
        return self._has_converged() and all((v.nodes, v.slots) == (views[0].nodes, views[0].slots) for v in views)

    def _outsider_is_ignored(self) -> bool:
        outside = [machine.status() for machine in self.machines.values() if machine not in self.participants]
        return all(not status.leader and len(status.ignored) == len(self.participants) for status in outside)

    # Called during the run.

    def _after_turn(self, loop: VirtualLoop) -> None:
        if self.trace.violation:
            raise Violation(self.trace.violation)
        machine = self.machines.get(loop.name)
        if machine is None:
            if loop.failures:
                raise Violation(f"the simulation itself: {loop.failures[0]}")
            return
        self.checker.check_after_turn(machine, loop)
        if self.majorities:
            self.majorities.check(self.world.now_s)
        process = machine.process
        if process and process.refused and not process.refusal_handled:
            process.refusal_handled = True
            self._refused(machine)
        elif process and process.ended:
            self.trace.add(f"{machine.address} has stopped", self.world.now_s)
            machine.kill()
            self.outside.call_soon(self.nemesis.ended, machine)

    def _refused(self, machine: Machine) -> None:
        """Handle a machine that refused to start, as an operator would.

        The refusal is correct if the disk does not work, or if it has lost synced data. In that case the disk is wiped,
        as the error message advises.
        """
        assert machine.process
        self.trace.add(f"{machine.address} does not start: {machine.process.refused}", self.world.now_s)
        if self.membership and "change one at a time" in machine.process.refused:
            self.outside.call_soon(self.membership.refused, machine)
            return
        if machine.process.because_of_disk:
            machine.kill()
        elif machine.lost:
            machine.kill()
            machine.drive.wipe()
        else:
            raise Violation(f"{machine.address} does not start: {machine.process.refused}")
        self.outside.call_soon(self.nemesis.ended, machine)

    def _died(self, loop: VirtualLoop) -> None:
        machine = self.machines[loop.name]
        self.trace.add(f"{machine.address} dies in the middle of a write", self.world.now_s)
        if machine.drive.rng.random() < 0.7:
            machine.cut_power()
        else:
            machine.kill()
        self.outside.call_soon(self.nemesis.ended, machine)

    @contextmanager
    def _patched(self) -> Iterator[None]:
        """Replace the clock and the source of entropy, and connect the checker.

        Slot tables are made small too, to save time.
        """
        checker = self.checker
        send, write = PeerTransport.send, gale.raft.transport._write
        outbox: dict[int, tuple[bytes, Node, dict[str, Any]]] = {}
        apply, propose = Replica._SyncObj__doApplyCommand, RaftConsensus.propose

        def applied(replica: Replica, entry: bytes) -> Any:
            before = replica.state
            outcome = apply(replica, entry)
            with self.trace.deferring_violations():
                checker.applied(_machine(), replica, before, entry, outcome)
            return outcome

        def sent(transport: PeerTransport, node: Node, message: dict[str, Any]) -> bool:
            queued = len(transport._outbox)
            if (done := send(transport, node, message)) and len(transport._outbox) > queued:
                frame = transport._outbox[-1][1]
                outbox[id(frame)] = (frame, node, message)
            return done

        def written(stream: Stream, frame: bytes) -> None:
            """Show a message to the checker only now, because a process that dies before the sync has sent nothing."""
            write(stream, frame)
            if id(frame) in outbox:
                _, node, message = outbox.pop(id(frame))
                with self.trace.deferring_violations():
                    checker.sent(_machine(), node, message)

        async def proposed(consensus: RaftConsensus, command: Command) -> Outcome:
            machine = _machine()
            key, outcome = checker.proposal_begins(machine, command), None
            try:
                outcome = await propose(consensus, command)
            finally:
                checker.proposal_ends(machine, key, outcome)
            return outcome

        with (
            in_virtual_time(),
            mock.patch.object(os, "urandom", self._entropy.randbytes),
            mock.patch.object(gale.core.apply, "SLOTS", SLOTS),
            # An entry must fit into a batch, which some settings make far smaller than the real one.
            mock.patch("gale.codec.verdicts.REPORT_BYTES_MAX", (self.setting.append_bytes or 12_000) - 100),
            mock.patch.object(gale.raft.snapshots, "PART_BYTES", self.setting.piece_bytes),
            mock.patch.object(gale.codec.snapshot, "PIECE_BYTES", self.setting.piece_bytes),
            mock.patch.object(Replica, "_SyncObj__doApplyCommand", applied),
            mock.patch.object(PeerTransport, "send", sent),
            mock.patch.object(gale.raft.transport, "_write", written),
            mock.patch.object(RaftConsensus, "propose", proposed),
        ):
            yield


def _machine() -> Machine:
    machine: Machine = asyncio.get_running_loop().machine  # type: ignore[attr-defined]
    return machine
