"""Exchanges flows of floating addresses with the other load balancers: a flow goes on wherever its address goes.

flow_sender.py tells the flows of the addresses held here; there is one flow_receiver.py for each other load balancer.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Container, Set
from functools import partial

import structlog

from gale.contracts import Clock, FlowSharing, FlowSource
from gale.core.conditions import Condition, Severity
from gale.core.floating.flow_sharing import flow_sync_peers, why_flows_incomplete
from gale.core.state import ClusterState
from gale.lb.floating.flow_receiver import Assignments, FlowReceiver
from gale.lb.floating.flow_sender import FlowSender
from gale.runner import in_slices
from gale.types import FlowSyncMessage, SharedFlows, SharingStatus

log = structlog.get_logger()

MARGIN_S = 2.0
"""A flow that is told again renews its time only when that is older than a second."""
FLOWS_MISSING = Condition("flows missing", severity=Severity.STATE, blocks_addresses=True)


class FlowExchange:
    """`sharing` returns the present Dataplane.sharing. `source` connects to another load balancer; without it this one
    follows nobody. `leased` returns the addresses whose leases are valid at this moment."""

    def __init__(
        self,
        me: str,
        sharing: Callable[[], FlowSharing | None],
        leased: Callable[[], Container[str]],
        clock: Clock,
        source: FlowSource | None = None,
    ) -> None:
        self._me = me
        self._sharing = sharing
        self._leased = leased
        self._had_leases = set[tuple[str, int]]()  # assignments to this load balancer that have had a lease
        self._clock = clock
        self._source = source
        self._teller = FlowSender(sharing, self._lacks_lease)
        self.conditions = self._teller.conditions
        self._following: dict[str, FlowReceiver] = {}
        self._begin_ms: int | None = None
        self._heard = self._not_adopted = 0
        self._early = set[tuple[str, int, str]]()  # listeners whose flows were told before the maps here had them
        self._state, self._held = ClusterState(), frozenset[str]()

    def step(self, state: ClusterState, held: Set[str], serves: bool) -> None:
        """At every turn of the controller, once the programs are attached. `held`: floating addresses. `serves`:
        clients of one may come here."""
        if self._begin_ms is None:
            self._begin_ms = self._clock.monotonic_ms()
        if held - self._held:
            self._teller.start_again()  # an earlier holder may have died before it had told everybody
        self._held, self._state = frozenset(held), state
        self._had_leases = {each for each in self._held_by(self._me) if each[0] in held or each in self._had_leases}
        self._teller.serves = serves
        wanted = flow_sync_peers(state, self._me) if self._sharing() and self._source else {}
        again = self._early and (sharing := self._sharing()) and not self._early.isdisjoint(sharing.destinations())
        if again:  # a new call begins with all flows
            self._early.clear()
        for address in [a for a, follower in self._following.items() if again or wanted.get(a) != follower.api]:
            self._following.pop(address).close()
        for address in wanted.keys() - self._following.keys():
            assert self._source
            theirs = partial(self._held_by, address)
            self._following[address] = FlowReceiver(
                address, wanted[address], self._source, self._adopt, theirs, self._expire, self._clock
            )

    def flows_missing(self, state: ClusterState) -> Condition:
        """Return a condition that holds until this load balancer has received the flows of the current holders."""
        if not self._following or self._begin_ms is None:
            return FLOWS_MISSING
        holders = {floating.holder for floating in state.floating.values()}
        heard = {address: follower.hearing() for address, follower in self._following.items()}
        return FLOWS_MISSING.because(why_flows_incomplete(holders, heard, self._clock.monotonic_ms() - self._begin_ms))

    def tell(self, load_balancer: str) -> AsyncGenerator[FlowSyncMessage, None]:
        return self._teller.tell(load_balancer)

    async def flush(self) -> None:
        """Before an address moves away: return when the followers have all news, or after 200 ms."""
        await self._teller.flush()

    def start_flush(self) -> asyncio.Task[None] | None:
        """As `flush`, in a task. None if nobody follows."""
        return asyncio.get_running_loop().create_task(self.flush()) if self._teller.behind else None

    def status(self, state: ClusterState) -> SharingStatus:
        alive = {address for address, known in state.load_balancers.items() if known.alive}
        behind = {address: flows for address, flows in self._teller.behind.items() if address in alive}
        return SharingStatus(self._teller.told, self._heard, self._not_adopted, behind)

    def close(self) -> None:
        self._teller.close()
        for follower in self._following.values():
            follower.close()
        self._following.clear()

    def _adopt(self, flows: SharedFlows) -> None:
        if flows.records and (sharing := self._sharing()):
            self._heard += flows.count
            self._not_adopted += sharing.adopt(flows)
            self._early |= set(flows.listeners.values()) - sharing.destinations()

    def _lacks_lease(self) -> bool:
        """Say whether a lease has run out. A first lease is not awaited, because it may depend on a complete pass."""
        leased = self._leased()
        return any(name not in leased for name, _ in self._had_leases)

    def _held_by(self, load_balancer: str) -> Assignments:
        floating = self._state.floating.items()
        return frozenset((name, each.index) for name, each in floating if each.holder == load_balancer)

    async def _expire(self, told: Assignments, within_s: float) -> None:
        """End the flows that are only here: they ended while this load balancer was away."""
        if told and (sharing := self._sharing()):
            ended = 0
            async for count in in_slices(sharing.expire({name for name, _ in told}, within_s + MARGIN_S)):
                ended += count
            if ended:
                log.info(
                    "removed flows that had ended while this load balancer was disconnected",
                    addresses=sorted(name for name, _ in told),
                    flows=ended,
                )
