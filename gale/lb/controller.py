"""The control loop of a load balancer. It reports health checks to the log, and writes the committed state to the maps.

    checks ──> failure detector ──> report ──> log ──> state ──> plan ──> writes ──> maps

The decisions are pure functions in gale/core. This file gives them the time and the state, and acts on their results.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import islice
from secrets import token_bytes

import structlog

from gale.contracts import Clock, Consensus, Dataplane, FlowSource, FlowTable
from gale.core.apply import screen
from gale.core.commands import SECRET_BYTES, Announce, Barrier, Command, Order, Report
from gale.core.degraded import Degraded
from gale.core.failure_detector import FailureDetector
from gale.core.next_proposal import next_duty
from gale.core.operator_commands import brief, carry_out, too_new, understood
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.plan import Write, after, parted, plan
from gale.core.readiness import cut_off
from gale.core.shared import HealthPolicy
from gale.core.state import ClusterState, NodeInfo, Phase
from gale.core.state_builder import StateBuilder
from gale.core.view import View
from gale.errors import ConsensusError, DataplaneError
from gale.lb.checks.drain import Draining
from gale.lb.checks.refused_checks import RefusedChecks
from gale.lb.event_log import EventLog
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.routes import RouteAnnouncements
from gale.lb.problems import Problems
from gale.log import Sparing
from gale.types import ConsensusStatus, Counters, Explanation, LocalStatus, NodeStatus, PacketQuery, Reached, ToldFlows

log = structlog.get_logger()

STEP_S = 0.05
NEIGHBOURS_MS = 1_000  # between two looks at the next hops
LOOK_MS = 200  # between two looks at the interfaces
VERIFY_MS = 60_000  # between two comparisons of all maps with what was written
GOODBYE_S = 2.0  # for a goodbye to be committed
HAND_OVER_S = 1.0  # for floating addresses, before a stop
ATTACH_MS = 2_000  # for next hops and nodes to be ready, while the programs of an earlier start forward
WRITES_MAX = 250  # map writes in one step
FLOWLESS = ("no_flow", "taking_over")  # verdicts for a packet in the middle of an unknown flow
ELECTION_MS = 1_000  # An election takes up to this long; a shorter gap without a leader is normal.


class Controller:
    """`me`: how this load balancer announces itself to the others. `flow_source`: see FlowExchange."""

    def __init__(
        self,
        me: Announce,
        consensus: Consensus,
        dataplane: Dataplane,
        clock: Clock,
        takes_unheld: bool = True,
        flow_source: FlowSource | None = None,
    ) -> None:
        self._me, self._clock = me, clock
        self._consensus, self._dataplane = consensus, dataplane
        self._floating = FloatingAddresses(me, consensus, dataplane, clock, takes_unheld, flow_source)
        self._routes = RouteAnnouncements(me, dataplane, self._floating, clock, self.local_status)
        self.watch = FailureDetector(me.load_balancer)
        self._draining = Draining(lambda: dataplane.flows, clock)
        self._wake, self._stepped = asyncio.Event(), asyncio.Event()
        self._proposing: asyncio.Task[None] | None = None
        self._written = View()  # what the maps hold
        self._degraded: Degraded | None = None  # set while there is no quorum
        self._quorum_ms: int | None = None  # when there was a quorum last
        self._reconciled: tuple[int, frozenset[str]] | None = None  # generation and removed nodes that the maps reflect
        self._attached = False
        self.awaits_secret: Callable[[], bool] = lambda: False  # the programs are about to get the shared secret
        self.awaits_tunnels: Callable[[], str] = lambda: ""  # why clients should still go elsewhere
        self._whole_ms: int | None = None  # since when the maps hold a committed view
        self._neighbours_ms = self._looked_ms = self._mended = 0
        self._verified_ms: int | None = None
        self._parted: dict[int, None] = {}  # numbers of removed nodes whose clients are not reset yet
        self._problems = Problems()
        self.refused = RefusedChecks(clock)
        self._next_hop_lines = Sparing("more next hops changed than this")
        self._event_log = EventLog()

    def announce(self, me: Announce) -> None:
        """Announce a reloaded configuration to the others."""
        self._me = me
        self.wake()

    @property
    def forwards(self) -> bool:
        """Whether the programs of this start are attached. Their maps held the committed view by then."""
        return self._attached

    async def stepped(self) -> None:
        """Returns after the next step."""
        await self._stepped.wait()

    async def hand_addresses_over(self) -> None:
        """Before a stop: return when others have taken the floating addresses, or after a time limit."""
        self._floating.stop()
        self.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(HAND_OVER_S):
                while self._floating.to_hand_over:
                    await self._stepped.wait()
        await self._floating.exchange.tell_last()

    # For nodes (gale.contracts.NodeGate).

    def policy(self) -> HealthPolicy:
        return self._consensus.state.shared.health if self._consensus.state.reference else self._me.shared.health

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        info = understood(self.state, info)
        if refusal := self.refused.reason_for(self.state, info):
            self.refused.refuse(info, refusal)
        else:
            self.watch.check(info, serving, self._clock.monotonic_ms(), reason)
        status = self._node_status(info)
        if info.leaving:
            with suppress(DataplaneError):  # it has been logged, and the node asks again
                if status.phase == "unknown" and self._attached:
                    return replace(status, flows=0)
                return replace(status, flows=self.flows_left(info.id))
        return status

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        node = self.state.nodes.get(info.id)
        if node is None or node.info.address != info.address or info.id in self.refused.listed:
            return self._node_status(info)
        self.watch.goodbye(info.id)
        self.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                while self._node_status(info).phase not in (Phase.LEFT.value, Phase.BANNED.value):
                    await self._stepped.wait()
        return self._node_status(info)

    def _node_status(self, info: NodeInfo) -> NodeStatus:
        node = self.state.nodes.get(info.id)
        phase = node.phase.value if node and node.info.address == info.address else "unknown"
        lacks = info.lacks(self.state.shared.services)
        return NodeStatus(phase, self.refused.why(info), lacks)

    # For operators (gale.contracts.Operator).

    @property
    def address(self) -> str:
        return self._me.load_balancer

    @property
    def state(self) -> ClusterState:
        return self._consensus.state

    @property
    def leads(self) -> bool:
        return self._consensus.status().leader == self.address

    def local_status(self) -> LocalStatus:
        status = self._consensus.status()
        deaf = self.watch.deaf(self._clock.monotonic_ms()) and not status.connected - {self.address}
        return LocalStatus(
            address=self._me.load_balancer,
            version=self._me.version,
            config_hash=self._me.shared.hash,
            generation=self._written.generation,
            consensus=status,
            verdicts=self._dataplane.verdicts(),
            attachments=self._dataplane.attachments,
            degraded=tuple(sorted(self._removed_here())),
            not_serving={name: why for name, why in self.watch.reasons().items() if name in self.state.nodes},
            caught_up=self._consensus.ready,
            troubles=dict(self._problems),
            mended=self._mended,
            cut_off=cut_off(self.state, self.address, self._dataplane.no_way, status.quorum, deaf)
            or self.awaits_tunnels(),
            node_interfaces=self._dataplane.node_interfaces,
            leases=self._floating.leases(),
            sharing=self._floating.exchange.status(self.state),
            unannounced=self._routes.refusal,
            doubted=tuple(self.watch.doubted),
        )

    @property
    def flows(self) -> FlowTable:
        return self._dataplane.flows

    def tell_flows(self, load_balancer: str) -> AsyncGenerator[ToldFlows, None]:
        return self._floating.exchange.tell(load_balancer)

    def flows_left(self, node: str) -> int | None:
        if not self._attached:
            return None  # the programs of an earlier start may still give the node new flows
        return self._draining.left(self.state, node, self._written.generation)

    async def counters(self) -> Counters:
        return await self._dataplane.counters()

    async def explain(self, question: PacketQuery) -> tuple[PacketQuery, Explanation]:
        explanation = await self._dataplane.explain(question)
        if explanation.verdict in FLOWLESS and not question.opening:
            return await self.explain(replace(question, opening=True))
        return question, explanation

    def verify(self) -> Sequence[str]:
        return self._note_mended(self._dataplane.verify())

    def _note_mended(self, differences: Sequence[str]) -> Sequence[str]:
        self._mended += len(differences)
        for difference in differences:
            log.warning("data plane repaired: the kernel held something else than was written", difference=difference)
        return differences

    def reached(self, node: str) -> Sequence[Reached]:
        committed = self.state.nodes.get(node)
        return self._dataplane.reached(committed.number) if committed else ()

    async def order(self, order: Order) -> Outcome:
        if reason := too_new(self.state, order):
            return Rejected(reason)
        outcome = await self._consensus.propose(replace(brief(order), time_ms=self._clock.wall_ms()))
        # The first attempt's rejection may have been lost, and its repetition counts as applied.
        again = carry_out(StateBuilder(self.state, 0), order)
        return again if isinstance(again, Rejected) else outcome

    async def hand_over(self, to: str) -> None:
        await self._consensus.hand_over(to)

    async def barrier(self) -> None:
        await self._consensus.propose(Barrier(self._clock.wall_ms()))

    # The loop.

    def wake(self) -> None:
        """Take the next step now, because something has changed."""
        self._wake.set()

    async def run(self) -> None:
        """Take a step every 50 ms, and one at once after each commit. A failure is logged once, and the next step tries
        again."""
        with closing(self._floating.exchange):
            while True:
                self._wake.clear()
                self.step()
                self._stepped.set()
                self._stepped = asyncio.Event()
                await asyncio.sleep(0)  # a task that wakes the loop at every step must not starve the others
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._wake.wait(), self._pause_s())

    def _pause_s(self) -> float:
        """The pause before the next step. It is shorter if a node's timeout ends earlier."""
        until_ms = self.watch.until_silence_ms(self._clock.monotonic_ms())
        return STEP_S if until_ms is None else min(STEP_S, until_ms / 1_000)

    def step(self) -> None:
        now_ms, state = self._clock.monotonic_ms(), self.state
        self.watch.tick(state, now_ms)
        for lines in (self.refused.lines, self._next_hop_lines):
            lines.settle(now_ms)
        self._event_log.write(state.transitions, now_ms, replayed=not self._consensus.ready)
        if not self._consensus.ready:
            return
        self._draining.heed(state)
        status = self._consensus.status()
        self._degrade(state, status.quorum, now_ms)
        self._reconcile(state, now_ms)
        self._verify_in_turn(now_ms)
        ready = self._attached and not self.awaits_secret()
        unfit = self._problems.get("interfaces", "").partition(": ")[0] if ready else "it starts"
        self._problems.during("floating addresses", lambda: self._floating.step(unfit, self._attached, status.quorum))
        self._problems.during("routes", lambda: self._routes.step(state))
        # One report at a time: what happens meanwhile goes into the next one.
        idle = self._proposing is None or self._proposing.done()
        if idle and (command := self._next_command(state, status, now_ms)):
            self._proposing = asyncio.get_running_loop().create_task(self._propose(command))

    def _degrade(self, state: ClusterState, quorum: bool, now_ms: int) -> None:
        """Without a quorum, remove nodes that are silent from this load balancer's maps. With one, follow the log."""
        before = self._removed_here()
        if quorum:
            if self._degraded:
                self.watch.excuse(self._degraded.since_ms)
            self._quorum_ms, self._degraded = now_ms, None
        elif self._quorum_ms is None or now_ms - self._quorum_ms >= ELECTION_MS:
            self._degraded = self._degraded or Degraded()
            self._degraded.look(state, self.watch, now_ms)
        removed = self._removed_here()
        for name in sorted(removed.keys() - before.keys()):
            log.warning("no quorum: node removed on this load balancer only", node=name, cause=removed[name])
        for name in sorted(before.keys() - removed.keys()):
            cause = "the quorum is back, the log decides" if quorum else "it passed its checks again, or left the log"
            log.info("node restored on this load balancer", node=name, cause=cause)

    def _removed_here(self) -> Mapping[str, str]:
        return self._degraded.away if self._degraded else {}

    def _reconcile(self, state: ClusterState, now_ms: int) -> None:
        """Write the committed view to the maps, a bounded number of writes in each step. After a failure the next step
        goes on: a plan may be interrupted between any two writes."""
        try:
            wants = (state.generation, frozenset(self._removed_here()))
            if wants != self._reconciled:
                view = self._degraded.view(state) if self._degraded else state.view()
                if not self._write(view.only(service.name for service in self._me.shared.services)):
                    self.wake()
                    return
                self._reconciled = wants
            for number in tuple(self._parted):
                self._dataplane.farewell(number)
                del self._parted[number]
            if not self._attached and self._may_attach(now_ms):
                self._dataplane.attach()
                self._attached = True
                log.info("forwarding", generation=self._written.generation, **self._dataplane.attachments)
            if now_ms - self._neighbours_ms >= NEIGHBOURS_MS:
                self._neighbours_ms = now_ms
                changes = self._dataplane.refresh_neighbours()
                for change in changes:
                    if self._next_hop_lines.may(now_ms):
                        log.info("next hop changed", change=str(change))
            self._problems.end("dataplane")
        except DataplaneError as error:
            self._problems.begin("dataplane", str(error))

    def _may_attach(self, now_ms: int) -> bool:
        """Whether to attach the programs now. While the programs of an earlier start forward, this one waits until next
        hops are known and nodes are prepared, but no longer than `checks_timeout`."""
        self._whole_ms = now_ms if self._whole_ms is None else self._whole_ms
        waits_for = self._dataplane.unprepared(self.watch.heard())
        if waits_for and now_ms - self._whole_ms < max(ATTACH_MS, self.policy().checks_timeout_ms):
            self._dataplane.refresh_neighbours()
            return False
        if waits_for:
            log.warning("forwarding begins although something is missing", missing=waits_for)
        return True

    def _verify_in_turn(self, now_ms: int) -> None:
        """Check the interfaces every 200 ms, and all maps every minute."""
        if self._attached and now_ms - self._looked_ms >= LOOK_MS:
            self._looked_ms = now_ms
            self._problems.during("interfaces", lambda: self._note_mended(self._dataplane.look()))
            if self._verified_ms is None or now_ms - self._verified_ms >= VERIFY_MS:
                self._verified_ms = now_ms
                self._problems.during("verification", self.verify)

    def _write(self, wanted: View) -> bool:
        """Take the next writes towards this view. True once the maps hold it."""
        writes, done = plan(self._written, wanted), list[Write]()
        try:
            for write in islice(writes, WRITES_MAX):
                self._dataplane.perform(write)
                done.append(write)
                if number := parted(self._written, write):
                    self._parted[number] = None
        finally:
            self._written = after(self._written, *done)
        if len(done) < len(writes):
            return False
        self._written = replace(self._written, generation=wanted.generation)
        return True

    def _next_command(self, state: ClusterState, status: ConsensusStatus, now_ms: int) -> Command | None:
        if not status.quorum:
            self._problems.begin("consensus", "no quorum: nothing can be decided, forwarding goes on without what dies")
            return None
        self._problems.end("consensus")
        wall_ms, me = self._clock.wall_ms(), self._me.load_balancer
        leads = status.leader == me
        duty = next_duty(
            state, self._me, leads=leads, connected=status.connected, time_ms=wall_ms, secret=token_bytes(SECRET_BYTES)
        )
        # A learner cannot vote yet. Its announcement could put a list in force of which it is a member.
        if duty and not status.learner:
            return duty
        if state.ignored(me):
            return None
        seen = Report(wall_ms, me, self.watch.due(state, now_ms, leads))
        report, refusals = screen(state, seen)
        self.refused.note(refusals, seen)
        return report if report.observations else None

    async def _propose(self, command: Command) -> None:
        try:
            outcome = await self._consensus.propose(command)
        except ConsensusError as error:
            log.warning("proposal failed, it will be made again", command=type(command).__name__, reason=str(error))
            return
        if isinstance(outcome, Rejected):
            log.warning("proposal rejected", command=type(command).__name__, reason=outcome.reason)
        elif isinstance(outcome, Applied) and isinstance(command, Report):
            self.refused.note(outcome.refusals, command)
        self.wake()
