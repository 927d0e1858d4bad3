"""Makes the kernel follow the committed state: writes the maps, attaches the programs, and repairs both."""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import structlog

from gale.conditions import ConditionTracker
from gale.contracts import Clock, Reconciled
from gale.core.checks.tracker import HealthTracker
from gale.core.conditions import Condition, Severity
from gale.core.flow_rules import FlowRules
from gale.core.plan import SetServices, Write, plan
from gale.core.services.member_replacement import view_during_replacement
from gale.core.shared_config import FloatingAddress, HealthPolicy, SharedConfig
from gale.core.state import ClusterState
from gale.core.steps import Steps
from gale.core.view import View
from gale.errors import DataplaneError
from gale.lb.checks.drain import DrainCounter
from gale.log import LogRateLimiter
from gale.runner import run_slice

log = structlog.get_logger()

NEIGHBOURS_MS = 1_000  # between two looks at the next hops
INTERFACES_MS = 200  # between two looks at the interfaces
VERIFY_MS = 60_000  # between two comparisons of all maps with what was written
ATTACH_MS = 2_000  # for next hops and nodes to be ready, while the programs of an earlier start forward
WRITES_MAX = 250  # map writes in one step
SLICE_S = 0.02  # and their time

STARTING = Condition("starting", "it starts", severity=Severity.STATE, blocks_addresses=True)
ADDRESS_MISSING = Condition(
    "address missing", "it cannot take up a floating address", severity=Severity.STATE, blocks_addresses=True
)
WRITE_FAILED = Condition("dataplane", blocks_readiness=True)
INTERFACE_FAULT = Condition("interfaces", blocks_readiness=True, blocks_addresses=True)
CHANGE_PENDING = Condition("services")
FLOWS_NOT_ENDED = Condition("flows")
VERIFICATION_FAILED = Condition("verification")


class Reconciler:
    """`wake` asks for the next step at once. `me` is this load balancer's address in the log."""

    def __init__(
        self,
        dataplane: Reconciled,
        health: HealthTracker,
        clock: Clock,
        conditions: ConditionTracker,
        wake: Callable[[], None],
        me: str,
    ) -> None:
        self._dataplane, self._health, self._conditions, self._wake = dataplane, health, conditions, wake
        self.generation = 0  # of the view that the maps hold
        self.attached = False  # the programs of this start forward; their maps held the committed view by then
        self.repairs = 0
        self._draining = DrainCounter(lambda: dataplane.inspection.flows, clock, me)
        self._viewing: tuple[object, Steps[View]] | None = None
        self.floating: tuple[FloatingAddress, ...] | None = (
            None  # as the data plane numbers them; None: not written yet
        )
        self._clock, self._wanted, self._writes = clock, View(), deque[Write]()
        self._planned: object = None  # what the wanted view follows from
        self._complete_since_ms: int | None = None  # since when the maps hold a committed view
        self._neighbours_ms = self._interfaces_checked_ms = 0
        self._verified_ms: int | None = None
        self._rules = FlowRules()  # of the wanted view, and of the newest state that has this view
        self._next_hop_lines = LogRateLimiter("more next hops changed than this")

    def step(self, state: ClusterState, own: SharedConfig, quorum: bool, now_ms: int) -> None:
        """`own`: what this load balancer's file says."""
        self._next_hop_lines.settle(now_ms)
        self._draining.heed(state)
        self._degrade(state, quorum, now_ms)
        self._reconcile(state, state.in_force(own), now_ms)
        self._verify_when_due(now_ms)

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions that are a normal part of a start or a change, and therefore are not logged."""
        if not self.attached or self._dataplane.awaits_secret:
            yield STARTING
        if self._dataplane.floating_address_missing:
            yield ADDRESS_MISSING
        if self._dataplane.loading:
            yield CHANGE_PENDING.because("it loads new programs for a change")

    def flows_left(self, state: ClusterState, node: str) -> int | None:
        if not self.attached:
            return None  # the programs of an earlier start may still give the node new flows
        return self._draining.left(state, node, self.generation)

    def member_flows_left(self, state: ClusterState, service: str, numbers: Collection[int]) -> int | None:
        return self._draining.left_of_members(state, service, numbers, self.generation) if self.attached else None

    def verify(self) -> Sequence[str]:
        return self._record_repairs(self._dataplane.verify())

    def _record_repairs(self, differences: Sequence[str]) -> Sequence[str]:
        self.repairs += len(differences)
        for difference in differences:
            log.warning("data plane repaired: the kernel held something else than was written", difference=difference)
        return differences

    def _degrade(self, state: ClusterState, quorum: bool, now_ms: int) -> None:
        """Without a quorum, remove nodes that are silent from this load balancer's maps. With one, follow the log."""
        before = self.removed
        self._health.update_quorum(state, quorum, now_ms)
        removed = self.removed
        for name in sorted(removed.keys() - before.keys()):
            log.warning("no quorum: node removed on this load balancer only", node=name, cause=removed[name])
        for name in sorted(before.keys() - removed.keys()):
            cause = "the quorum is back, the log decides" if quorum else "it passed its checks again, or left the log"
            log.info("node restored on this load balancer", node=name, cause=cause)

    @property
    def removed(self) -> Mapping[str, str]:
        return self._health.overlay.removed if self._health.overlay else {}

    def _reconcile(self, state: ClusterState, shared: SharedConfig, now_ms: int) -> None:
        """Write the committed view to the maps, a bounded number of writes in each step. After a failure the next step
        goes on: a plan may be interrupted between any two writes."""
        try:
            if not self._write(state, shared):
                return
            with self._conditions.catching(CHANGE_PENDING):
                self._dataplane.apply_service_changes()
            if (
                not self.attached
                and not self._dataplane.loading
                and self._may_attach((state.shared if state.reference else shared).health, now_ms)
            ):
                self._dataplane.attach()
                self.attached = True
                log.info("forwarding", generation=self.generation, **self._dataplane.inspection.attachments)
            if self.attached:
                with self._conditions.catching(FLOWS_NOT_ENDED):
                    self._dataplane.inspection.flows.follow(self._rules)
            if now_ms - self._neighbours_ms >= NEIGHBOURS_MS:
                self._neighbours_ms = now_ms
                changes = self._dataplane.refresh_neighbours()
                for change in changes:
                    if self._next_hop_lines.may(now_ms):
                        log.info("next hop changed", change=str(change))
            self._conditions.clear(WRITE_FAILED)
        except DataplaneError as error:
            self._conditions.report(
                WRITE_FAILED.because("the committed state cannot be written to the kernel", str(error))
            )

    def _may_attach(self, policy: HealthPolicy, now_ms: int) -> bool:
        """Whether to attach the programs now. While the programs of an earlier start forward, this one waits until next
        hops are known and nodes are prepared, but no longer than `checks_timeout`."""
        self._complete_since_ms = now_ms if self._complete_since_ms is None else self._complete_since_ms
        waits_for = self._dataplane.missing_preparation(self._health.detector.seen_addresses())
        if waits_for and now_ms - self._complete_since_ms < max(ATTACH_MS, policy.checks_timeout_ms):
            self._dataplane.refresh_neighbours()
            return False
        if waits_for:
            log.warning("forwarding begins although something is missing", missing=waits_for)
        return True

    def _verify_when_due(self, now_ms: int) -> None:
        """Check the interfaces every 200 ms, and all maps every minute."""
        if self.attached and now_ms - self._interfaces_checked_ms >= INTERFACES_MS:
            self._interfaces_checked_ms = now_ms
            with self._conditions.catching(INTERFACE_FAULT):
                self._record_repairs(self._dataplane.check_attachment())
            if self._verified_ms is None or now_ms - self._verified_ms >= VERIFY_MS:
                self._verified_ms = now_ms
                with self._conditions.catching(VERIFICATION_FAILED):
                    self.verify()

    def plan_again(self) -> None:
        """Compare the maps with the state anew, even if its generation is the one that they were planned for."""
        self._planned = self._viewing = None

    def _write(self, state: ClusterState, shared: SharedConfig) -> bool:
        """Take the next writes. True once the maps hold the view. A plan is finished before the next one is made."""
        refusing = self._health.overlay.refusing if self._health.overlay else {}
        wants = (state.generation, frozenset(self.removed), refusing, shared)
        if not self._writes and wants != self._planned:
            if (view := self._view(state, wants)) is None:
                self._wake()
                return False
            view = replace(view, bans=state.bans, services=shared.services, floating=shared.floating)
            self._wanted = view = view_during_replacement(state, view)
            self._writes, self._planned = deque(plan(self._dataplane.view, self._wanted)), wants
            if self.floating is None and not any(isinstance(write, SetServices) for write in self._writes):
                self._writes.append(SetServices(view.services, view.floating))  # the programs began with the file's
        if wants == self._planned and (self._rules.state is not state or self._rules.view is not self._wanted):
            self._rules = FlowRules(state, self._wanted, self.removed)
        run_slice(self._perform_writes(), SLICE_S, self._now_s)
        if not self._writes:
            self.generation = self._wanted.generation
        if self._writes or wants != self._planned:
            self._wake()
        return not self._writes

    def _view(self, state: ClusterState, wants: object) -> View | None:
        """None while it is being worked out: without a quorum, many slot tables may have to change here."""
        if self._health.overlay is None:
            self._viewing = None
            return state.view()
        if self._viewing is None or self._viewing[0] != wants:
            self._viewing = wants, self._health.overlay.viewing(state)
        progress = run_slice(self._viewing[1], SLICE_S, self._now_s)
        if progress.finished:
            self._viewing = None
        return progress.result

    def _now_s(self) -> float:
        return self._clock.monotonic_ms() / 1_000

    def _perform_writes(self) -> Steps[None]:
        for _ in range(min(WRITES_MAX, len(self._writes))):
            self._perform(self._writes.popleft())
            yield

    def _perform(self, write: Write) -> None:
        try:
            self._dataplane.perform(write)
        except DataplaneError:
            self._writes, self._planned = deque(), None
            raise
        if isinstance(write, SetServices):
            self.floating = write.floating
