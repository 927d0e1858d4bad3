"""Searches for signs of life of the machines that fail their checks (gale/core/health/checks/live_machines.py)."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from gale.contracts import Dataplane
from gale.core.health.checks.live_machines import Signs, life_probes
from gale.core.health.checks.tally import CheckTarget
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import Node
from gale.lb.checks.prober import Probe
from gale.lb.loop.local import LocalLoadBalancer
from gale.net.probe import Result

TIMEOUT_S = 0.5  # A live machine answers at once, and a check with `fall = 1` may wait for the search.
SEARCHES_MAX = 128  # Each of those that run at once needs three to nine sockets.


class LifeProber:
    """A LifeProber runs the checks, and the searches for signs of life that go with them."""

    def __init__(self, lb: LocalLoadBalancer, dataplane: Dataplane, health: HealthTracker, probe: Probe) -> None:
        self._lb = lb
        self._dataplane = dataplane
        self._health = health
        self._probe = probe
        self._searches: dict[str, asyncio.Task[None]] = {}  # by the node's name
        self._turns = asyncio.Semaphore(SEARCHES_MAX)

    def close(self) -> None:
        for search in self._searches.values():
            search.cancel()

    async def check(self, target: CheckTarget, timeout_s: float) -> Result:
        """Run a check. The search begins as soon as the check is overdue, so a dead machine fails no later for it."""
        machines = self._health.machines

        def names() -> Iterable[str]:
            return () if target.is_data_path else {name for name, _ in self._health.plan.subjects.get(target, ())}

        limit_s = target.check.timeout_ms / 1_000 or timeout_s
        overdue = asyncio.get_running_loop().call_later(min(TIMEOUT_S, limit_s / 2), lambda: self.search(names()))
        try:
            result = await self._probe(target, timeout_s)
        finally:
            overdue.cancel()
        has_failed = result.problem and result.has_run and not result.drain
        if result.was_answered and not target.check.command:  # A command may decide without asking the machine.
            for name in names() if has_failed or machines.watched else ():
                if has_failed:
                    machines.watch(name)
                machines.note(name, self._lb.clock.monotonic_ms())
        elif has_failed:
            searches = self.search(name for name in names() if machines.watch(name).is_undecided)
            if searches and target.check.fall == 1:  # Otherwise, waiting would delay the attempt that may pass.
                await asyncio.wait(searches, timeout=TIMEOUT_S)
        return result

    def search(self, names: Iterable[str]) -> list[asyncio.Task[None]]:
        """Start the searches that are due for these nodes, and return all that are running for them."""
        now_ms, timeout_ms = self._lb.clock.monotonic_ms(), self._lb.policy().checks_timeout_ms
        running = []
        for name in names:
            signs = self._health.machines.watch(name)
            is_due = name not in self._searches and signs.needs_search(timeout_ms, now_ms)
            if is_due and (node := self._health.with_connections(self._lb.state, name)):
                signs.searched_ms = now_ms
                self._searches[name] = asyncio.create_task(self._search(node, signs))
            if name in self._searches:
                running.append(self._searches[name])
        return running

    async def _search(self, node: Node, signs: Signs) -> None:
        now_ms, inspection = self._lb.clock.monotonic_ms, self._dataplane.inspection
        signs.count_packets(inspection.packets_from(node.numbers), now_ms())
        async with self._turns:
            targets = life_probes(self._lb.state.shared, node)
            probes = [asyncio.ensure_future(self._probe(target, TIMEOUT_S)) for target in targets]
            try:
                with suppress(TimeoutError):
                    for probe in asyncio.as_completed(probes, timeout=TIMEOUT_S):
                        if (await probe).was_answered:
                            signs.note(now_ms())
                            return
                signs.searches += 1
                signs.count_packets(inspection.packets_from(node.numbers), now_ms())
            finally:
                del self._searches[node.info.id]
                for running in probes:
                    running.cancel()
