"""Operators who change the list of load balancers while other things go wrong."""

import asyncio
from collections.abc import Callable
from typing import Any

from pysyncobj.node import Node

from gale.core.state import ClusterState
from tests.sim.machine import Machine
from tests.sim.nemesis import Nemesis

LEAST, MOST = 2, 7


class MembershipChanges(Nemesis):
    """`newest`: the newest state that any machine has had. `listed`: in the end, the machines that make the cluster.

    A machine gets any list that gale allows: the one in force, or one that differs by one entry. No list has one entry,
    because a load balancer that is alone on its list decides alone (gale/core/membership.py), and two of those would be
    two clusters.
    """

    def __init__(self, *arguments: Any, newest: Callable[[], ClusterState]) -> None:
        super().__init__(*arguments)
        self._newest = newest
        self.listed: list[Machine] = []
        self._grown: tuple[str, ...] = ()

    def end(self) -> None:
        """All get the list that is in force then, and who is not on it is stopped."""
        members = self._grown or self._in_force()
        self.listed = [machine for machine in self._machines if machine.address in members]
        for machine in self._machines:
            if machine not in self.listed or machine.members != members:
                machine.kill()
            machine.members = members
        self._machines = self.listed
        super().end()

    def refused(self, machine: Machine) -> None:
        """Its list is not one that may follow what it has for the list in force: it slept through several changes, and
        is started without a log."""
        machine.kill()
        if machine.members == self._in_force():
            machine.lost = True
            machine.drive.wipe()
        elif machine.address in self._in_force():
            machine.members = self._in_force()
        self.ended(machine)

    async def _relist(self) -> None:
        """One machine is started with another list."""
        one = self._rng.choice(self._machines)
        lists = [members for members in self._allowed() if one.address in members]
        if lists:
            await self._restart(one, self._rng.choice(lists))

    async def _roll(self) -> None:
        """One list is given to all, one after the other, unless the operator gives up."""
        members = self._rng.choice(self._allowed())
        self._trace.add(f"roll out {_short(members)}")
        machines = [machine for machine in self._machines if machine.address in members]
        for machine in self._rng.sample(machines, len(machines)):
            if self._rng.random() < 0.1:
                return
            await self._restart(machine, members)
            await asyncio.sleep(self._rng.uniform(0.1, 0.6))

    async def _apart(self) -> None:
        """Two operators take away one machine each: the one that the other has just given a new list. From an even list
        the majorities of the two need not meet. Then leadership is handed to both at once, and votes split."""
        members = self._in_force()
        if len(members) % 2 or len(members) <= LEAST:
            return
        one, other = self._rng.sample([machine for machine in self._machines if machine.address in members], 2)
        for machine, without in ((one, other), (other, one)):
            self._trace_fault(f"a list without {without.ip} for", machine)
            machine.kill()
            machine.members = tuple(address for address in members if address != without.address)
            machine.boot()
        rest = [machine for machine in self._machines if machine.address in members and machine not in (one, other)]
        for _ in range(12):
            await asyncio.sleep(self._rng.uniform(0.1, 0.4))
            if leader := self._leader():
                for machine in (one, other) if leader in rest else (self._rng.choice(rest),):
                    self._hand_over(leader, machine)

    async def _grow(self) -> None:
        """One machine has the log. It and one or two new ones get a list of all, in any order, and are killed in
        between: not the first while there are two that have nothing, because those may begin without it."""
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
                one = self._rng.choice([first, *(other for other in new if other.process)])
                self._trace_fault("kill", one)
                one.kill() if self._rng.random() < 0.5 else one.cut_power()
                await asyncio.sleep(self._rng.uniform(0.02, 0.5))
                one.boot()
        self._grown = members

    def _hand_over(self, leader: Machine, to: Machine) -> None:
        """As an operator orders it."""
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
