"""Checks the nodes of [[node]] from this load balancer. The failure detector gets the results, like the checks that
nodes with gale-node send.

A node that the file has lost is checked on until the leader has drained and dismissed it (core/listed_nodes.py).
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

import structlog

from gale.contracts import Clock
from gale.core.apply import impostor
from gale.core.listed_nodes import checks_of, info_of, lost
from gale.core.operator_commands import may_be_agentless
from gale.core.services.listed_node import ListedNode
from gale.core.state import Node, NodeInfo, Phase
from gale.lb.controller import Controller
from gale.log import Sparing
from gale.net.probe import probe
from gale.net.source_ports import SourcePorts

log = structlog.get_logger()

CHECKS_IN_TIMEOUT = 3  # as gale-node sends
SPREAD_S = 0.002  # between the first checks of two nodes
LOOK_S = 0.3  # between two looks at nodes that are to leave; less than a third of the shortest `checks_timeout`

Key = tuple[str, str]
"""Name and address of a node."""


class NodeChecks:
    """
    reports_to  number of load balancers that check each node
    drained     whether a draining node has no flows left on any load balancer
    """

    def __init__(
        self,
        controller: Controller,
        clock: Clock,
        ports: SourcePorts,
        reports_to: int,
        drained: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._controller = controller
        self._clock = clock
        self._ports = ports
        self._reports_to = reports_to
        self._drained = drained
        self._listed: Mapping[str, ListedNode] = {}
        self._entries: dict[Key, ListedNode] = {}  # what is checked: the list, and nodes that it has lost
        self._tasks: dict[Key, asyncio.Task[None]] = {}
        self._renewed = asyncio.Event()
        self._lines = Sparing("more checks of nodes changed than this")

    def renew(self, nodes: Iterable[ListedNode]) -> None:
        """Check these nodes from now on."""
        self._listed = {node.name: node for node in nodes}
        self._entries.update({(node.name, node.address): node for node in self._listed.values()})
        self._controller.refused.listed = {name for name, node in self._listed.items() if node.address}
        self._controller.watch.doubt(name for name, node in self._listed.items() if not node.address)
        self._renewed.set()

    async def run(self) -> None:
        """Check until cancelled."""
        async with asyncio.TaskGroup() as group:
            seen: Mapping[str, Node] | None = None  # the nodes that were looked at last
            while True:
                if self._renewed.is_set():
                    self._renewed.clear()
                    seen = None
                    for key in self._entries.keys() - self._tasks.keys():
                        delay_s = random.random() * SPREAD_S * len(self._entries)
                        self._tasks[key] = group.create_task(self._check_in_turn(key, delay_s))
                nodes = self._controller.state.nodes
                if nodes is not seen:
                    seen = None if await self._see_off() else nodes
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._renewed.wait(), LOOK_S)

    async def _check_in_turn(self, key: Key, delay_s: float) -> None:
        """Check one node, as often as gale-node would send its checks."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        well = True
        while True:
            await asyncio.sleep(due_s - loop.time())
            interval_s = self._controller.policy().checks_timeout_ms / 1_000 / CHECKS_IN_TIMEOUT
            due_s = max(due_s + interval_s, loop.time())
            node, watch = self._entries[key], self._controller.watch
            address = node.address or watch.doubted.get(node.name)
            if not address:
                continue  # gale-node has not checked in yet
            reason = await self._problem(node, address, interval_s)
            if reason:
                watch.fail(node.name, reason)
            elif not node.address:
                watch.forget(node.name)
            else:
                self._answered(info_of(node, self._reports_to, leaving=not self._is_listed(key)))
            if well != (not reason) and self._lines.may(self._clock.monotonic_ms()):
                if reason:
                    log.warning("node does not pass its check", node=node.name, address=address, reason=reason)
                else:
                    log.info("node passes its check", node=node.name, address=address)
            well = not reason

    async def _problem(self, node: ListedNode, address: str, within_s: float) -> str:
        for check in checks_of(node, self._controller.me.shared.services):
            if reason := (await probe(check, within_s, address, self._ports)).problem:
                return f"{check.at(address)}: {reason}"
        return ""

    def _answered(self, info: NodeInfo) -> None:
        """The node has passed its check."""
        watch, state = self._controller.watch, self._controller.state
        watch.forget(info.id)
        known = state.nodes.get(info.id)
        gone = known is None or known.phase is Phase.LEFT
        if info.leaving and gone:
            return
        if known and not gone and known.info.agentless and known.info.address != info.address:
            return  # the leader first dismisses the node at the earlier address
        if not may_be_agentless(state):
            info = replace(info, agentless=False, backup=False)
        if refusal := impostor(state, info):
            self._controller.refused.refuse(info, refusal)
        else:
            watch.check(info, True, self._clock.monotonic_ms(), listed=True)

    def _is_listed(self, key: Key) -> bool:
        listed = self._listed.get(key[0])
        return listed is not None and listed.address == key[1]

    async def _see_off(self) -> bool:
        """Care for the nodes that the list has lost. Returns whether there are any."""
        leaving = {(node.info.id, node.info.address): node for node in lost(self._controller.state, self._listed)}
        for key in [key for key in self._entries if not self._is_listed(key) and key not in leaving]:
            del self._entries[key]
            self._tasks.pop(key).cancel()
            if key[0] not in self._listed:
                self._controller.watch.forget(key[0])
        for key in leaving.keys() - self._entries.keys():
            # This load balancer does not know how to check it: the list lost it while gale-lb did not run, or only the
            # leader's list has it yet. What the log says of it stays.
            if self._controller.leads or leaving[key].checks.get(self._controller.address):
                self._answered(replace(leaving[key].info, leaving=True))
        end_s = asyncio.get_running_loop().time() + LOOK_S
        for node in random.sample(list(leaving.values()), len(leaving)):
            if self._controller.leads and await self._may_go(node):
                self._controller.watch.dismiss(node.info.id, self._clock.monotonic_ms())
                self._controller.wake()
            if asyncio.get_running_loop().time() > end_s:
                break
        return bool(leaving)

    async def _may_go(self, node: Node) -> bool:
        if node.phase is not Phase.DRAINING:
            return not node.phase.forwards
        return node.info.leaving and await self._drained(node.info.id)
