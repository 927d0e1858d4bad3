"""Generates the work that the simulated cluster does while faults happen."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import (
    Barrier,
    Command,
    Drain,
    DrainLoadBalancer,
    MoveAddress,
    Passed,
    Proposal,
    ProposalId,
    Report,
)
from gale.core.state.outcome import Applied
from gale.errors import ConsensusError
from tests.sim.linearizability import NEVER_S, Operation
from tests.sim.machine import Machine

CHECK_S = 0.25
REGISTERS = 2
Register = tuple[str, str]  # the name of a property, and the name of a node


class Workload:
    """A Workload has four kinds of actors.

    - Nodes send heartbeats to every load balancer, fail, come back and say goodbye.
    - Operators drain and undrain these nodes.
    - Clients write and read registers through each load balancer, and their history must be linearizable. A register is
      a node's weight, or whether it is drained. Nothing else changes the nodes that carry registers.
    - Floods are bursts of proposals, which give a log a long tail of uncommitted entries.
    """

    def __init__(self, machines: list[Machine], rng: random.Random, clients_pause_s: float, flood: int) -> None:
        self.history: dict[Register, list[Operation]] = defaultdict(list)
        self.running = True
        self.floods = 0
        self._unknown: dict[Command, tuple[Register, Operation]] = {}
        self._drains: set[Command] = set()
        self._machines = machines
        self._rng = rng
        self._pause_s = clients_pause_s
        self._flood = flood
        self._weight = 1  # the last one written
        self._written: dict[tuple[Register, Command], Operation] = {}
        self._agents = [
            NodeInfo(f"n{n}", f"10.2.0.{n}", reports_to=len(machines), address6=f"fd00::{n}" if n > 1 else "")
            for n in range(1, 4)
        ]
        self._serving = {agent.id: True for agent in self._agents}

    # These methods run on the loop that stands for the rest of the world.

    async def prepare(self) -> None:
        """Give every register its first value."""
        await asyncio.sleep(0.1)
        for number in range(REGISTERS):
            while self._read(("weight", f"r{number}")) is None:
                for machine in self._machines:
                    machine.spawn(self._settle(machine, self._weigh(machine, number, 1)))
                await asyncio.sleep(0.2)

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        for agent in self._agents:
            loop.create_task(self._agent(agent))
        for machine in self._machines:
            for ask in (self._write_weight, self._write_drained, self._read_some):
                loop.create_task(self._client(machine, ask))
        loop.create_task(self._operator())
        if self._flood:
            loop.create_task(self._flooder())
        if self._machines[0].shared.floating:
            loop.create_task(self._mover())

    def stop(self) -> None:
        self.running = False

    def finished_history(self, applied: Mapping[Command, tuple[int, float]]) -> dict[Register, list[Operation]]:
        """Return the history of each register. `applied` has the index and the time at which each command took effect.

        A write that returned an error, or never returned, has happened by that time. One that is not in the log never
        happens.
        """
        for command, (register, operation) in self._unknown.items():
            if command in applied:
                self._written[register, command] = replace(operation, returned_s=applied[command][1])
        for (register, command), operation in self._written.items():
            order_hint = applied.get(command, (0, 0.0))[0]
            self.history[register].append(replace(operation, order_hint=order_hint))
        return self.history

    async def _agent(self, agent: NodeInfo) -> None:
        """Simulate one node. It keeps sending heartbeats after the clients have stopped."""
        while True:
            fate = self._rng.random()
            if self.running and fate < 0.02:
                await asyncio.sleep(self._rng.uniform(0.5, 2.0))  # It is down.
            elif self.running and fate < 0.03:
                self._send(lambda machine: machine.receive_goodbye(agent))
                await asyncio.sleep(self._rng.uniform(0.2, 1.0))
            elif self.running and fate < 0.04:
                self._serving[agent.id] = not self._serving[agent.id]
            elif not self.running:
                self._serving[agent.id] = True
            self._send(lambda machine: machine.receive_heartbeat(agent, self._serving[agent.id]))
            await asyncio.sleep(CHECK_S)

    def _send(self, take: Callable[[Machine], None]) -> None:
        now_s = asyncio.get_running_loop().time()
        for machine in self._machines:
            if machine.process:
                machine.process.loop.call_at(now_s + self._rng.uniform(0.0, 0.005), take, machine)

    async def _operator(self) -> None:
        while self.running:
            await asyncio.sleep(self._rng.expovariate(1.0))
            machine, agent = self._rng.choice(self._machines), self._rng.choice(self._agents)
            command = Drain(machine.clock.wall_ms(), agent.id, self._rng.random() < 0.5)
            machine.spawn(self._settle(machine, command))

    async def _mover(self) -> None:
        """Move floating addresses, and drain one load balancer from time to time."""
        drained = self._machines[0]
        while self.running:
            await asyncio.sleep(self._rng.expovariate(1.0))
            if not self.running:
                return
            machine, to = self._rng.choice(self._machines), self._rng.choice(self._machines)
            (public,) = self._rng.choice(machine.shared.floating).public
            command: Command = MoveAddress(machine.clock.wall_ms(), public, to.address)
            if self._rng.random() < 0.3:
                command = DrainLoadBalancer(machine.clock.wall_ms(), drained.address, self._rng.random() < 0.5)
            machine.spawn(self._settle(machine, command))

    async def _client(self, machine: Machine, ask: Callable[[Machine], None]) -> None:
        while self.running:
            await asyncio.sleep(self._rng.expovariate(1 / self._pause_s))
            if machine.process and machine.process.consensus and not machine.process.stopping and self.running:
                ask(machine)

    async def _flooder(self) -> None:
        while self.running:
            await asyncio.sleep(self._rng.expovariate(2.0))
            machine = self._rng.choice(self._machines)
            self.floods += 1
            machine.spawn(submit_burst(machine, f"flood {self.floods}", self._rng.randint(1, self._flood), self._rng))

    # These methods run on a machine.

    def _write_weight(self, machine: Machine) -> None:
        number = self._rng.randrange(REGISTERS)
        self._weight += 1
        command = self._weigh(machine, number, self._weight)
        machine.spawn(self._write(machine, ("weight", f"r{number}"), self._weight, command))

    def _write_drained(self, machine: Machine) -> None:
        name, on = f"r{self._rng.randrange(REGISTERS)}", self._rng.random() < 0.5
        command = Drain(machine.clock.wall_ms(), name, on)
        while command in self._drains:  # Each must be unique, so that it can be found in the log.
            command = replace(command, time_ms=command.time_ms + 1)
        self._drains.add(command)
        machine.spawn(self._write(machine, ("drained", name), on, command))

    def _read_some(self, machine: Machine) -> None:
        what, name = self._rng.choice(("weight", "drained")), f"r{self._rng.randrange(REGISTERS)}"
        machine.spawn(self._read_strongly(machine, (what, name)))

    def _weigh(self, machine: Machine, number: int, weight: int) -> Command:
        info = NodeInfo(f"r{number}", f"10.3.0.{number}", weight, reports_to=len(self._machines))
        return Report(machine.clock.wall_ms(), machine.address, (Passed(info, 1),))

    async def _write(self, machine: Machine, register: Register, value: object, command: Command) -> None:
        loop = asyncio.get_running_loop()
        operation = Operation(loop.time(), NEVER_S, True, value)
        self._unknown[command] = (register, operation)
        try:
            outcome = await machine.consensus.propose(command)
        except ConsensusError:
            return
        del self._unknown[command]
        if isinstance(outcome, Applied) and not outcome.refusals:
            self._written[register, command] = replace(operation, returned_s=loop.time())

    async def _read_strongly(self, machine: Machine, register: Register) -> None:
        loop = asyncio.get_running_loop()
        called_s, consensus = loop.time(), machine.consensus
        try:
            await consensus.propose(Barrier(machine.clock.wall_ms()))
        except ConsensusError:
            return
        order_hint, value = consensus.status().applied_index + 0.5, self._value(consensus.state, register)
        self.history[register].append(Operation(called_s, loop.time(), False, value, order_hint))

    async def _settle(self, machine: Machine, command: Command) -> None:
        with suppress(ConsensusError):
            await machine.consensus.propose(command)

    def _read(self, register: Register) -> object:
        """Return a register's value during the preparation, or None until every running machine has it."""
        values = [self._value(machine.consensus.state, register) for machine in self._machines if machine.process]
        return None if None in values else values[0]

    @staticmethod
    def _value(state: ClusterState, register: Register) -> object:
        what, name = register
        if (node := state.nodes.get(name)) is None:
            return None
        return node.info.weight if what == "weight" else node.drained


async def submit_burst(machine: Machine, name: str, count: int, rng: random.Random) -> None:
    """Submit many proposals at once, under a proposer name of their own."""
    replica = machine.replica
    if replica is None:
        return
    for sequence in range(1, count + 1):
        node = "x" * rng.choice((1, 60))  # No node has this name, so the command is rejected. It is still a log entry.
        proposal = Proposal(ProposalId(name, 1, sequence), Drain(machine.clock.wall_ms(), node, True))
        replica.submit(proposal, lambda outcome, reason: None)
    replica.wake()
