"""Tries the services' own ports when a check has failed, to tell a graceful stop from other failures.

gale/core/checks/closed_ports.py keeps what is found.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from gale.core.checks.causes import NO_ANSWER, REFUSED, cause_of
from gale.core.checks.closed_ports import ports_to_try
from gale.core.checks.data_paths import tcp_check
from gale.core.checks.tally import CHECKS_IN_TIMEOUT, CheckTarget, Subject
from gale.core.services.on_failure import AGENT
from gale.lb.controller import Controller
from gale.net.probe import Result

TIMEOUT_S = 0.5  # a live machine refuses at once, and the report of a failure waits for this
AGENTS_AT_ONCE = 25  # in one step of the controller


class ClosedPortProber:
    """`ask(target, timeout_s)` runs one check."""

    def __init__(self, controller: Controller, ask: Callable[[CheckTarget, float], Awaitable[Result]]) -> None:
        self._lb, self._ask, self._closed = controller, ask, controller.watch.closed
        self._silent = Counter[Subject]()  # tries in a row without any answer
        self._agents = set[str]()  # nodes with gale-node whose ports are being tried
        self._due = asyncio.Event()

    async def after_check(self, subject: Subject, target: CheckTarget, problem: str, down: bool) -> None:
        """Call it before a failed result is counted. `down`: the check had failed already."""
        name, key = subject
        state, cause, known = self._lb.state, cause_of(problem), self._closed.of(name, key)
        node = state.nodes.get(name)
        if node is None or not node.has_flows or not (known or (cause != NO_ANSWER and not down)):
            self._silent.pop(subject, None)
            return
        wanted = ports_to_try(state.shared, node, key, cause == REFUSED)
        if down or cause == NO_ANSWER:  # only one question is left: whether the machine still lives
            wanted = [place for place in wanted if place[1] in known][:1] or [(node.info.address, known[0])]
        asked = target.address, target.check.probed_port
        answered = {asked: cause} if asked in wanted and (target.check.tcp or cause == REFUSED) else {}
        answered |= await self._try(place for place in wanted if place not in answered)
        self._closed.add(name, key, (port for (_, port), said in answered.items() if said == REFUSED))
        self._silent[subject] += 1
        if set(answered.values()) != {NO_ANSWER}:
            del self._silent[subject]
        elif self._silent[subject] >= (target.check.fall or CHECKS_IN_TIMEOUT):
            del self._silent[subject]
            self._closed.drop(name, key)

    async def _try(self, places: Iterable[tuple[str, int]]) -> dict[tuple[str, int], str]:
        """Return the cause of each failure. It is empty where the port accepts the connection."""
        asked, timeout_s = list(places), min(TIMEOUT_S, self._lb.policy().checks_timeout_ms / 1_000 / CHECKS_IN_TIMEOUT)
        results = await asyncio.gather(*(self._ask(CheckTarget(at, tcp_check(port)), timeout_s) for at, port in asked))
        return {place: each.problem and cause_of(each.problem) for place, each in zip(asked, results, strict=True)}

    def step(self) -> None:
        if self._closed.awaited and not self._closed.awaited.keys() <= self._agents:
            self._due.set()

    async def run(self) -> None:
        """Try the ports of nodes whose gale-node says that its probe fails, until cancelled."""
        awaited = self._closed.awaited = {}
        try:
            async with asyncio.TaskGroup() as group:
                while await self._due.wait():
                    self._due.clear()
                    for name in [name for name in awaited if name not in self._agents][:AGENTS_AT_ONCE]:
                        self._agents.add(name)
                        group.create_task(self._after_agent(name, awaited[name]))
        finally:
            self._closed.awaited = None

    async def _after_agent(self, name: str, reason: str) -> None:
        state = self._lb.state
        if node := state.nodes.get(name):
            answered = await self._try(ports_to_try(state.shared, node, AGENT, cause_of(reason) == REFUSED))
            self._closed.add(name, AGENT, (port for (_, port), said in answered.items() if said == REFUSED))
        self._agents.discard(name)
        self._lb.watch.ports_tried(name)
        self._lb.wake()
