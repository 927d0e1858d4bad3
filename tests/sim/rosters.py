"""Simulates operators who add and remove load balancers at run time, and checks that no two majorities exist.

After every few steps, the check works out which elections could be won.
"""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gale.core.cluster.roster import Roster, adding, removing
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SetRoster
from gale.errors import ConsensusError
from gale.raft.replica import Replica
from tests.sim.invariants import InvariantChecker
from tests.sim.machine import Machine, Process
from tests.sim.nemesis import Nemesis
from tests.sim.trace import Violation

CHECK_S = 0.02


class RosterChanges(Nemesis):
    """RosterChanges is a nemesis that also lets machines join and removes them, through any machine and at any time.

    `newest` returns the newest state that any machine has had.
    """

    def __init__(self, *arguments: Any, newest: Callable[[], ClusterState]) -> None:
        super().__init__(*arguments)
        self._newest = newest
        self._orders: list[Process] = []  # the processes that are committing a change

    @property
    def listed(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.address in self._newest().roster.addresses]

    def has_settled(self) -> bool:
        """Repeat each join that was interrupted, and return whether all changes are complete."""
        roster = self._newest().roster
        for machine in self.listed:
            if machine.address in roster.joining and machine.members != roster.addresses:
                self._start(machine)
        busy = any(machine.process in self._orders for machine in self._machines)
        return not busy and roster.voters == roster.addresses

    async def _join(self) -> None:
        """Let a machine join. One that was removed gets a new key and an empty disk. Some are never started."""
        state = self._newest()
        outside = [
            machine
            for machine in self._machines
            if machine.address not in (*state.roster.voters, *state.roster.leaving)
        ]
        if not outside:
            return
        machine = self._rng.choice(outside)
        if machine.key in state.revoked:
            machine.kill()
            machine.drive.wipe()
            machine.lost = True
            machine.key += "'"
        self._trace_fault("join", machine)
        self._order(lambda state: adding(state.roster, state.revoked, machine.address, machine.key))
        await asyncio.sleep(0.15)
        if machine.address in self._newest().roster.joining and self._rng.random() < 0.9:
            self._start(machine)

    async def _remove(self) -> None:
        """Remove a machine, often the leader. The operator takes every running machine for a working one."""
        leader, listed = self._leader(), self.listed
        machine = leader if leader and self._rng.random() < 0.4 else self._rng.choice(listed)
        working = {other.address for other in listed if other.process}
        self._trace_fault("remove", machine)
        self._order(lambda state: removing(state.roster, machine.address, working))

    async def _missed_join(self) -> None:
        """Keep a voter down while the others join and one of those becomes the leader, which it has never heard of."""
        while len(self._newest().roster.voters) < 3:
            await self._join()
        known = self._newest().roster.addresses
        absent = self._rng.choice([machine for machine in self.listed if machine is not self._leader()])
        self._trace_fault("misses the joins", absent)
        absent.kill()
        while len(self._newest().roster.voters) < len(self._machines) - 1:
            await self._join()
        while True:  # The end of all faults cancels this, and starts the absent one again.
            if (leader := self._leader()) and leader.address in known:
                self._trace_fault("stop", leader)
                leader.stop()
            await asyncio.sleep(0.5)

    def _start(self, machine: Machine) -> None:
        machine.kill()
        machine.members = self._newest().roster.addresses
        machine.boot()

    def _order(self, change: Callable[[ClusterState], Roster | None]) -> None:
        """Let some machine propose a change of the roster that it has, which may be out of date."""
        machine = self._rng.choice(self.listed)

        async def commit(process: Process) -> None:
            with suppress(ValueError, ConsensusError):
                if roster := change(machine.consensus.state):
                    await machine.consensus.propose(SetRoster(machine.clock.wall_ms(), roster))
            self._orders.remove(process)

        if machine.process and machine.process.consensus:
            self._orders.append(machine.process)
            machine.spawn(commit(machine.process))


class MajorityChecker:
    """A MajorityChecker looks for elections that could be won now, so that it need not wait for them to happen.

    - A replica that could be elected has every committed entry.
    - No two replicas could be elected by groups that have no member in common.
    - When a roster is committed, most of its voters have it, so a change never leaves the cluster without a quorum.
    """

    def __init__(self, machines: list[Machine], checker: InvariantChecker) -> None:
        self._machines = machines
        self._checker = checker
        self._checked_s = 0.0
        self._index = 1

    def check(self, now_s: float) -> None:
        states = self._checker.states
        while self._index + 1 in states:
            self._index += 1
            if states[self._index].roster != states[self._index - 1].roster:
                self._check_held_by_majority(states[self._index].roster)
        if now_s - self._checked_s >= CHECK_S:
            self._checked_s = now_s
            self._check_elections()

    def _check_held_by_majority(self, roster: Roster) -> None:
        lacking = [
            machine.address
            for machine in self._machines
            if machine.address in roster.voters and machine.replica and machine.replica.logged_index < self._index
        ]
        if 2 * len(lacking) >= len(roster.voters):
            raise Violation(f"the voters {roster.voters} are committed, but {lacking} lack that entry")

    def _check_elections(self) -> None:
        replicas = {
            machine.address: machine.replica
            for machine in self._machines
            if machine.replica and not machine.replica.learner
        }
        majorities: list[tuple[str, set[str]]] = []
        for address, replica in replicas.items():
            willing = sorted(other for other in replicas if _position(replicas[other]) <= _position(replica))
            if not replica.has_majority(set(willing)):
                continue
            if replica.logged_index < self._index:
                raise Violation(f"{willing} could elect {address}, which lacks the committed index {self._index}")
            for size in range(1, len(willing) + 1):
                groups = map(set, itertools.combinations(willing, size))
                if smallest := [group for group in groups if replica.decide_without_me(group)]:
                    majorities += [(address, group) for group in smallest]
                    break
        for (first, one), (second, other) in itertools.combinations(majorities, 2):
            if not one & other:
                raise Violation(f"two majorities: {sorted(one)} for {first}, and {sorted(other)} for {second}")


def _position(replica: Replica) -> tuple[int, int]:
    _, index, term = replica.journal[-1]
    return term, index
