"""Simulates operators who change the list of load balancers while other faults happen."""

import asyncio
from collections.abc import Callable
from typing import Any

from pysyncobj.node import Node

from gale.core.state.cluster_state import ClusterState
from tests.sim.machine import Machine
from tests.sim.nemesis import Nemesis

LEAST, MOST = 2, 7


class MembershipChanges(Nemesis):
    """MembershipChanges is a nemesis that also restarts machines with other lists of load balancers.

    `newest` returns the newest state that any machine has had. After `end`, `listed` has the machines that form the
    cluster.

    A machine gets any list that gale allows: the one in force, or one that differs from it by one entry. No list has
    only one entry, because a load balancer that is alone on its list decides alone (gale/core/cluster/membership.py),
    and two of those would be two clusters.
    """

    def __init__(self, *arguments: Any, newest: Callable[[], ClusterState]) -> None:
        super().__init__(*arguments)
        self._newest = newest
        self.listed: list[Machine] = []
        self._grown: tuple[str, ...] = ()

    def end(self) -> None:
        """Give all machines the list that is in force, and stop those that are not on it."""
        members = self._grown or self._in_force()
        self.listed = [machine for machine in self._machines if machine.address in members]
        for machine in self._machines:
            if machine not in self.listed or machine.members != members:
                machine.kill()
            machine.members = members
        self._machines = self.listed
        super().end()

    def refused(self, machine: Machine) -> None:
        """Repair a machine that refuses to start because its list cannot follow the one in its log.

        If it has the current list, it has missed several changes and is started without a log. Otherwise it gets that
        list.
        """
        machine.kill()
        if machine.members == self._in_force():
            machine.lost = True
            machine.drive.wipe()
        elif machine.address in self._in_force():
            machine.members = self._in_force()
        self.ended(machine)

    async def _relist(self) -> None:
        """Restart one machine with another list."""
        machine = self._rng.choice(self._machines)
        lists = [members for members in self._allowed() if machine.address in members]
        if lists:
            await self._restart(machine, self._rng.choice(lists))

    async def _roll(self) -> None:
        """Give one list to all of its machines in turn. Sometimes the operator gives up halfway."""
        members = self._rng.choice(self._allowed())
        self._trace.add(f"roll out {_short(members)}")
        machines = [machine for machine in self._machines if machine.address in members]
        for machine in self._rng.sample(machines, len(machines)):
            if self._rng.random() < 0.1:
                return
            await self._restart(machine, members)
            await asyncio.sleep(self._rng.uniform(0.1, 0.6))

    async def _apart(self) -> None:
        """Let two operators each remove the machine to which the other has just given a new list.

        With an even number of machines, the majorities of the two new lists need not overlap. Leadership is then handed
        to both machines at once, so that the votes split.
        """
        members = self._in_force()
        if len(members) % 2 or len(members) <= LEAST:
            return
        first, second = self._rng.sample([machine for machine in self._machines if machine.address in members], 2)
        for machine, without in ((first, second), (second, first)):
            self._trace_fault(f"a list without {without.ip} for", machine)
            machine.kill()
            machine.members = tuple(address for address in members if address != without.address)
            machine.boot()
        rest = [machine for machine in self._machines if machine.address in members and machine not in (first, second)]
        for _ in range(12):
            await asyncio.sleep(self._rng.uniform(0.1, 0.4))
            if leader := self._leader():
                for machine in (first, second) if leader in rest else (self._rng.choice(rest),):
                    self._hand_over(leader, machine)

    async def _grow(self) -> None:
        """Grow a single load balancer to two or three, which get the new list in any order and are killed in between.

        The first machine is not killed while two others have no log, because those might then start one without it.
        """
        if self._grown:
            return
        first = next(machine for machine in self._machines if machine.process)
        new = self._rng.sample(self._others(first), self._rng.randint(1, 2))
        machines = self._rng.sample([first, *new], 1 + len(new))
        members = tuple(sorted(machine.address for machine in machines))
        for machine in machines:
            await self._restart(machine, members)
            await asyncio.sleep(self._rng.uniform(0.5, 1.0))
            if first.members == members and self._rng.random() < 0.7:
                victim = self._rng.choice([first, *(other for other in new if other.process)])
                self._trace_fault("kill", victim)
                if self._rng.random() < 0.5:
                    victim.kill()
                else:
                    victim.cut_power()
                await asyncio.sleep(self._rng.uniform(0.02, 0.5))
                victim.boot()
        self._grown = members

    def _hand_over(self, leader: Machine, to: Machine) -> None:
        """Transfer leadership, as an operator's command does."""
        if leader.process and leader.replica:
            self._trace_fault("hand over", leader, to)
            hand_over: Callable[[Node], None] = leader.replica.transferLeadership  # type: ignore[assignment]
            leader.process.loop.call_soon(hand_over, Node(to.address))

    async def _restart(self, machine: Machine, members: tuple[str, ...]) -> None:
        self._trace_fault(f"list {_short(members)} for", machine)
        machine.kill()
        machine.members = members
        await asyncio.sleep(self._rng.uniform(0.02, 0.3))
        machine.boot()

    def _allowed(self) -> list[tuple[str, ...]]:
        members = self._in_force()
        changed = (tuple(sorted(set(members) ^ {machine.address})) for machine in self._machines)
        return [members, *(other for other in changed if LEAST <= len(other) <= MOST)]

    def _in_force(self) -> tuple[str, ...]:
        return self._newest().members


def _short(members: tuple[str, ...]) -> str:
    return ",".join(address.rpartition(":")[0].rpartition(".")[2] for address in members)
