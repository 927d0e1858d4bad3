"""Simulates operators who change services at random, by files and by commands, and checks the outcome.

- A log entry changes the configuration of at most one owner, and no service passes to another owner.
- An edit of a file takes effect as a whole, changes no key that it leaves alone, and overwrites no other change.
- Each edit of a file takes effect at most once. Restarts, elections and old files change nothing.
- A change that was reported as accepted is in the log, and a refused one is not.
- Addresses come and go with their services, while their floating address keeps its holder.
- In the end, the log has seen every machine's file, or the machine says why its file is refused.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from fnmatch import fnmatch
from itertools import product
from unittest import mock

import gale.codec.changes
import gale.raft.replica
import gale.runtime.runner
from gale.codec.commands import decode
from gale.core.changes.owners import owner_of, undo
from gale.core.conditions import problems_by_code
from gale.core.config.config_change import FILE, OPERATOR, Change
from gale.core.config.service import Service, read_service
from gale.core.config.shared_config import SharedConfig, pairs_of
from gale.core.health.member_health import checks_to_run, next_report
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import AuditInfo, Configure
from gale.core.state.outcome import Rejected
from gale.errors import ConsensusError
from tests.sim.invariants import InvariantChecker
from tests.sim.machine import Machine
from tests.sim.trace import Violation

NAMES = "abcdefghijkl"  # There are few names and ports, so that owners collide.
SERVER_NAMES = ("a.test", "b.test", "*.b.test", "c.b.test", *(f"{name}.example" for name in NAMES))
MEMBERS = ("n1", "n2", "n3", "n1:81", "n2:82", "10.2.0.3:83")


@contextmanager
def in_small_steps() -> Iterator[None]:
    """Split changes into many parts, and yield to the event loop after every step of a computation."""
    with (
        mock.patch.object(gale.codec.changes, "PART_BYTES", 120),
        mock.patch.object(gale.runtime.runner, "SLICE_S", 0),
        mock.patch.object(gale.raft.replica, "APPLY_S", 0),
    ):
        yield


class Editors:
    """Editors makes the random changes, remembers them, and finally compares them with the log."""

    def __init__(self, machines: list[Machine], rng: random.Random) -> None:
        self.running = True
        self._machines = machines
        self._rng = rng
        self._first = machines[0].shared
        self._files = {self._first.digest: self._first}
        self._edits = Counter[tuple[str, str]]()  # by machine and digest of the file
        self._taken, self._refused = set[str](), set[str]()  # Each command is identified by its unique audit reason.
        self._count = 0

    async def run(self) -> None:
        while self.running:
            machine, fate = self._rng.choice(self._machines), self._rng.random()
            if fate < 0.3:
                self._edit(machine)
            elif machine.process and machine.process.controller and not machine.process.stopping:
                machine.spawn(self._command(machine) if fate < 0.65 else self._report(machine))
            await asyncio.sleep(self._rng.expovariate(15))

    def _services(self, most: int) -> tuple[Service, ...]:
        rng, services = self._rng, []
        for name in rng.sample(NAMES, rng.randint(0, most)):
            keys: dict[str, object] = {"name": name, "port": rng.randint(1, 30)}
            if nodes := rng.sample(MEMBERS, rng.randint(0, 3)):
                keys["nodes"] = nodes
            if rng.random() < 0.3:
                keys["check"] = {"tcp": 22}
            if rng.random() < 0.25:  # These services meet at one port, and some of their names overlap.
                keys |= {"port": 30, "server_names": rng.sample(SERVER_NAMES, rng.randint(1, 2))}
            if self._first.floating:  # inside their ranges
                keys["addresses"] = [f"198.18.{rng.randrange(len(self._first.floating))}.{rng.randint(1, 9)}"]
                keys["nodes"] = nodes
            services.append(read_service(keys))
        return tuple(services)

    def _edit(self, machine: Machine) -> None:
        """Edit a machine's file, which usually lags behind. The file is reloaded, or waits for the next start."""
        controller = machine.process.controller if machine.process else None
        file, rng = machine.shared, self._rng
        if controller and "configuration" in problems_by_code(controller.conditions):
            # Its last edit was refused, so the operator reverts it.
            file = self._files.get(controller.state.files.get(machine.address, ""), file)
        if rng.random() < 0.15:
            file = rng.choice(self._machines).shared
        services = {service.name: service for service in file.services}
        chosen, fate = rng.choice(file.services), rng.random()
        if fate < 0.45:
            services |= {service.name: service for service in self._services(3)}
        elif fate < 0.6 and chosen.name in NAMES:
            del services[chosen.name]
        elif fate < 0.8:
            services[chosen.name] = replace(chosen, slow_start_ms=rng.choice((0, 1_000, 2_000)))
        else:
            services[chosen.name] = replace(chosen, affinity=rng.choice(("none", "client")))
        machine.shared = file = replace(file, services=tuple(services.values()))
        self._files[file.digest] = file
        self._edits[machine.address, file.digest] += 1
        if rng.random() < 0.7 and machine.process and controller:
            machine.process.loop.call_soon(controller.local.announce, replace(controller.me, shared=file))

    async def _command(self, machine: Machine) -> None:
        assert machine.process
        assert machine.process.configurator
        owner, state = self._rng.choice((OPERATOR, "shop")), machine.consensus.state
        changes = [
            Change(owner, self._services(1)),
            Change(owner, self._services(4), whole=True),
            Change(owner, remove=(f"service {self._rng.choice(NAMES)}",)),
            *([undo(state)] if state.revision > 1 else []),
        ]
        self._count += 1
        why = str(self._count)
        with suppress(ConsensusError):
            answer = await machine.process.configurator.change(self._rng.choice(changes), AuditInfo("anna", why))
            if isinstance(answer, Rejected):
                self._refused.add(why)
            elif answer.differences:
                self._taken.add(why)

    async def _report(self, machine: Machine) -> None:
        state, results = machine.consensus.state, ("up", "up", "up", "drain", "down", "down")
        plans = sorted(checks_to_run(state, machine.shared).items())
        seen = {(name, key): self._rng.choice(results) for name, plan in plans for key in plan.members}
        if report := next_report(state, machine.address, seen, machine.clock.wall_ms()):
            with suppress(ConsensusError):
                await machine.consensus.propose(report)

    def files_are_seen(self) -> bool:
        """Return whether the log has seen every machine's file, or the machine reports a problem with it."""
        controllers = [machine.process.controller for machine in self._machines if machine.process]
        return all(
            controller
            and (
                controller.state.files.get(controller.address) == controller.me.shared.digest
                or "configuration" in problems_by_code(controller.conditions)
            )
            for controller in controllers
        )

    def check_log(self, checker: InvariantChecker) -> None:
        """Raise Violation if any committed entry breaks one of the rules at the top of this module."""
        logged = set[str]()
        for index, (_, entry) in sorted(checker.entries.items()):
            before, after = checker.states[index - 1], checker.states[index]
            proposal = decode(entry[1:]) if entry[0] == 0 else None
            command = proposal.command if proposal else None
            if isinstance(command, Configure) and not command.more:
                logged.add(command.audit.why)
            if not before.revision or (before.owners, before.shared) == (after.owners, after.shared):
                continue
            if not proposal or not isinstance(command, Configure) or command.audit.why in self._refused:
                raise Violation(f"index {index} changes the configuration: {command}")
            for name in before.shared.entries:
                owner = owner_of(before, name)
                if owner != command.change.owner and after.shared.entries.get(name) != before.shared.entries[name]:
                    raise Violation(f"index {index}: {command.change.owner} changes {name} of {owner}")
            if sum(len(owned.entries) for owned in after.owners.values()) != len(after.shared.entries):
                raise Violation(f"index {index}: an entry has two owners")
            _require_distinct(after)
            if before.floating != after.floating:
                raise Violation(f"index {index}: a change of services moves a floating address")
            if command.file:
                self._edits[proposal.origin.proposer, command.file] -= 1
                if self._edits[proposal.origin.proposer, command.file] < 0:
                    raise Violation(f"index {index}: a file that nobody has edited changes the configuration")
                old = self._files[before.files.get(proposal.origin.proposer, self._first.digest)]
                _require_only_edits(index, old, self._files[command.file], before, after)
        if lost := self._taken - logged:
            raise Violation(f"changes were answered as taken and are not in the log: {sorted(lost)}")


def _require_only_edits(
    index: int, old: SharedConfig, new: SharedConfig, before: ClusterState, after: ClusterState
) -> None:
    """Compare an edit from `old` to `new` with its effect on the cluster, key by key."""
    versions = [_keys(version, before) for version in (old, new, before.file, after.file)]
    for key in sorted(set().union(*versions)):
        was, edited, had, has = (version.get(key) for version in versions)
        if was == edited and has != had:
            raise Violation(f"index {index}: an unrelated edit changes {key} from {had} to {has}")
        if was != edited and has != edited:
            raise Violation(f"index {index}: an edit sets {key} to {edited}, and the cluster has {has}")
        if was != edited and had not in (was, edited):
            raise Violation(f"index {index}: an edit of {key} from {was} to {edited} overwrites {had}")


def _keys(shared: SharedConfig, state: ClusterState) -> dict[tuple[str, str], str]:
    """Return the values of all entries by label and key, except for entries that repeat those of other owners."""
    own = {name: entry for name, entry in shared.entries.items() if owner_of(state, name) in ("", FILE)}
    return {(name, key): text for name, entry in own.items() for key, text in pairs_of(entry).items()}


def _require_distinct(state: ClusterState) -> None:
    """Check that no client could belong to two services, and that no wildcard covers a name of another owner."""
    services = state.shared.services
    endpoints = [
        endpoint
        for service in services
        for endpoint in product(service.addresses or ("",), [service.port], service.server_names or ("",))
    ]
    if len(set(endpoints)) < len(endpoints):
        raise Violation(f"two services have one address, port and server name: {sorted(endpoints)}")
    names = [
        (name, service.port, owner_of(state, f"service {service.name}"))
        for service in services
        for name in service.server_names
    ]
    for (name, port, owner), (pattern, other_port, other_owner) in product(names, names):
        if port == other_port and owner != other_owner and fnmatch(name, pattern):
            raise Violation(f"{pattern} of {other_owner} covers {name} of {owner}")
