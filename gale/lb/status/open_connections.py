"""Counts the open connections of each service and member, for the metrics, the status page and `gale-ctl top`.

The packet path cannot keep such a number, because a flow that times out ends without a packet. So the flow table is
read in time slices, and only when somebody asks. Modes l2 and l3 keep no flows, so their services have no count.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable

from gale.contracts import FlowTable
from gale.core.config.service import Member
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.errors import DataplaneError
from gale.runtime.runner import run_steps
from gale.types import FlowChoice, FlowCounts, OpenConnections

REST_S = 0.5
"""A count starts at least this long after the end of the previous one."""
REST_FACTOR = 10
"""The rest also lasts this many times the processor time of that count, so that a large table is read less often."""
WAIT_S = 0.25
"""A request waits this long for a new count, and otherwise gets the previous one."""
VALID_S = 300
"""An older count is not reported."""
ZEROS_MAX = 10_000
"""Members without connections are listed only while all services together have at most this many members."""


class OpenConnectionCounter:
    """The OpenConnectionCounter runs one count at a time, and shares its result between all requests."""

    def __init__(self, flows: Callable[[], FlowTable], state: Callable[[], ClusterState]) -> None:
        self._flows = flows
        self._state = state
        self._latest = OpenConnections()
        self._valid_until_s = -math.inf
        self._next_s = -math.inf
        self._counting: asyncio.Task[None] | None = None

    async def get(self) -> OpenConnections:
        """Return the latest count. It is empty if there is none."""
        if not self._counting and time.monotonic() >= self._next_s:
            self._counting = asyncio.create_task(self._count())
        if self._counting:
            await asyncio.wait([self._counting], timeout=WAIT_S)
        return self._latest if time.monotonic() < self._valid_until_s else OpenConnections()

    async def _count(self) -> None:
        started_cpu_s = time.thread_time()
        try:
            has_l4 = any(service.mode == "l4" for service in self._state().shared.services)
            counts = await self._flows().count(FlowChoice()) if has_l4 else {}
            self._latest = await run_steps(by_name(counts, self._state()))
        except (DataplaneError, OSError):  # A gap in the metric is better than a wrong number.
            self._latest = OpenConnections()
        finally:
            self._counting = None
            self._next_s = time.monotonic() + max(REST_S, REST_FACTOR * (time.thread_time() - started_cpu_s))
        self._valid_until_s = time.monotonic() + VALID_S


def by_name(counts: FlowCounts, state: ClusterState) -> Steps[OpenConnections]:
    """Add up the flows that have not ended. Those of a node that is gone count only for their service."""
    by_number = {service.name: Counter[int | None]() for service in state.shared.services if service.mode == "l4"}
    for (name, _, number, flow_state), flows in counts.items():
        if name in by_number and flow_state != "ended":
            by_number[name][number] += flows
        yield
    owners: dict[int | None, Member] = {}
    for name, node in state.nodes.items():
        owners |= {number: Member(name, port) for port, number in ((0, node.number), *node.ports.items())}
        yield
    serving = 0
    for name in by_number:
        serving += len(state.slot_owners(name))
        yield
    members: dict[str, Counter[str]] = {}
    nodes = Counter[str]()
    for name, opened in by_number.items():
        service = state.shared.by_name[name]
        written = {member.number: member.name for member in state.members_of(service)} if service.members else {}
        members[name] = Counter()
        for number in sorted({*filter(None, opened), *(state.slot_owners(name) if serving <= ZEROS_MAX else ())}):
            if owner := owners.get(number):
                members[name][written.get(number, owner.name)] += opened[number]
                nodes[owner.node] += opened[number]
        yield
    return OpenConnections({name: opened.total() for name, opened in by_number.items()}, members, nodes)
