"""Makes the kernel follow the committed state: it writes the maps, attaches the programs, and repairs both.

The controller steps the reconciler regularly and after each commit. The reconciler compares the view that the state
asks for with the view that the maps hold, and turns the difference into a plan of single writes
(gale/core/forwarding/plan.py). A plan is safe to interrupt between any two writes, so a large one is spread over many
steps.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

import structlog

from gale.contracts import Clock, DataplaneControl
from gale.core.balancing.affinity import with_sticky_members
from gale.core.balancing.maxima import with_maxima
from gale.core.balancing.member_replacement import view_during_replacement
from gale.core.balancing.round_robin import with_weights
from gale.core.conditions import Condition, Severity
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.floating.confirmation import STARTS
from gale.core.flows.flow_rules import FlowRules
from gale.core.forwarding.plan import SetServices, Write, plan
from gale.core.forwarding.view import View
from gale.core.health.checks.silent_members import WAIT_MS, SilentMembers
from gale.core.health.checks.tracker import HealthTracker
from gale.core.replication.key_rotation import keys_in_force
from gale.core.state.cluster_state import ClusterState
from gale.core.status.problems import LOADING
from gale.core.steps import Steps
from gale.core.text.listing import join_some
from gale.errors import DataplaneError
from gale.lb.loop.drain_counts import DrainCounter, SocketCounts
from gale.runtime.conditions import ConditionTracker
from gale.runtime.log import LogRateLimiter
from gale.runtime.runner import Job, run_slice

log = structlog.get_logger()

NEIGHBOURS_MS = 1_000  # The next hops are refreshed this often.
INTERFACES_MS = 200  # The attachment of the programs is checked this often, and sooner after a change of interfaces.
PAUSE_PER_CHECK = 5  # Such an early check waits this many times as long as the previous check took.
VERIFY_MS = 60_000  # All maps are compared with what was written this often.
ATTACH_MS = 2_000  # While the previous programs forward, next hops and nodes get at least this long to become ready.
WRITES_MAX = 250  # One step performs at most this many writes.
SLICE_S = 0.02  # One step spends at most this long on writes.

STARTING = Condition("starting", STARTS, severity=Severity.STATE, blocks_addresses=True)
ADDRESS_MISSING = Condition(
    "address missing", "it cannot set up a floating address", severity=Severity.STATE, blocks_addresses=True
)
WRITE_FAILED = Condition("dataplane", blocks_readiness=True)
INTERFACE_FAULT = Condition("interfaces", blocks_readiness=True, withdraws_after_ms=0, blocks_addresses=True)
CHANGE_PENDING = Condition("services")
FLOWS_NOT_ENDED = Condition("flows")
VERIFICATION_FAILED = Condition("verification")


@dataclass(slots=True)
class ProgrammedState:
    """The ProgrammedState says what the kernel has been given so far. Only the Reconciler changes it."""

    generation: int = 0
    """This is the generation of the view that the maps hold."""
    written: ClusterState = field(default_factory=ClusterState)
    """This is the newest state that has that view."""
    attached: bool = False
    """This is true once this process's programs forward. Their maps held the committed view by then."""
    floating: tuple[FloatingAddress, ...] | None = None
    """These are the floating addresses in the order that the data plane uses, or None until they are written."""


class Reconciler:
    """A Reconciler keeps one load balancer's data plane in line with the cluster's state.

    `wake` asks the controller for the next step at once. `me` is this load balancer's address in the log.
    `services_for` returns the services to write for a configuration.

    Two things delay the first attachment of the programs. Each of the `prerequisites` returns what is still missing,
    and is awaited for a limited time. `is_held_back` has no such limit.
    """

    def __init__(
        self,
        dataplane: DataplaneControl,
        health: HealthTracker,
        clock: Clock,
        conditions: ConditionTracker,
        wake: Callable[[], None],
        me: str,
        programmed: ProgrammedState,
        *,
        services_for: Callable[[ClusterState, SharedConfig], tuple[Service, ...]] = lambda _, shared: shared.services,
        prerequisites: Sequence[Callable[[ClusterState], str]] = (),
        is_held_back: Callable[[], bool] = lambda: False,
        reported_sockets: SocketCounts = lambda node: {},
    ) -> None:
        self._dataplane = dataplane
        self._health = health
        self._clock = clock
        self._conditions = conditions
        self._wake = wake
        self.programmed = programmed
        self._services_for, self._prerequisites, self._is_held_back = services_for, prerequisites, is_held_back
        self.repairs = 0
        self.draining = DrainCounter(lambda: dataplane.inspection.flows, clock, me, reported_sockets)
        self._silent = SilentMembers(me, health)
        self._state_view = View()  # the state's own view, from which the desired one is derived
        self._desired = View()
        self._writes = deque[Write]()  # the rest of the current plan
        self._planned: object = None  # the inputs from which the desired view was computed
        self._private_base: ClusterState | None = None
        self._rules = FlowRules()  # They follow from the desired view and the newest state that has this view.
        self._complete_since_ms: int | None = None  # when the maps first held a committed view
        # After a failure every step tries again, so no step without a refresh can end the problem.
        self._neighbours = Job(self._refresh_neighbours, every_ms=NEIGHBOURS_MS, retry_s=0, clock=self._now_s)
        self._interfaces_checked_ms = self._interfaces_check_took_ms = 0
        self._have_interfaces_changed = False
        self._verified_ms: int | None = None
        self._next_hop_lines = LogRateLimiter("further changes of next hops were not logged")

    def step(self, state: ClusterState, own: SharedConfig, private_base: ClusterState | None, now_ms: int) -> None:
        """Do the work of one step of the controller. `own` is the configuration in this load balancer's own file.

        If the state is a private one, `private_base` is the committed state that it builds on.
        """
        self._next_hop_lines.settle(now_ms)
        self.draining.forget_ended_drains(state)
        if private_base is not self._private_base:  # Each private state counts its generations by itself.
            self._private_base = private_base
            self.plan_again()
        self._reconcile(state, state.in_force(own), now_ms)
        self._verify_when_due(now_ms)

    @property
    def is_steady(self) -> bool:
        """Return whether the programs forward by the committed view, and no change is under way."""
        return self.programmed.attached and not self._writes and not any(self.conditions())

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions that are a normal part of a start or a change, and therefore are not logged."""
        if not self.programmed.attached or self._dataplane.awaits_secret:
            yield STARTING
        if self._dataplane.floating_address_missing:
            yield ADDRESS_MISSING
        if self._dataplane.loading:
            yield CHANGE_PENDING.because(LOADING)

    def flows_left(self, state: ClusterState, node: str) -> int | None:
        """Return how many flows a draining node still has here, or None if that is not known yet."""
        if not self.programmed.attached:
            return None  # The previous programs may still give the node new flows.
        return self.draining.left(state, node, self.programmed.generation)

    def member_flows_left(self, state: ClusterState, service: str, numbers: Collection[int]) -> int | None:
        """Return how many flows these members of a service still have here, or None if that is not known yet."""
        return (
            self.draining.left_of_members(state, service, numbers, self.programmed.generation)
            if self.programmed.attached
            else None
        )

    def verify(self) -> Sequence[str]:
        """Compare all maps and programs with what they should be, repair them, and return the differences."""
        return self.record_repairs(self._dataplane.verify())

    def record_repairs(self, differences: Sequence[str]) -> Sequence[str]:
        """Count and log differences that were repaired, and return them."""
        self.repairs += len(differences)
        for difference in differences:
            log.warning("data plane repaired: the kernel differed from what was written", difference=difference)
        return differences

    def _reconcile(self, state: ClusterState, shared: SharedConfig, now_ms: int) -> None:
        """Perform the next writes. Once the maps hold the view, attach the programs and do the periodic work.

        After a failure the next step tries again, because a plan may be interrupted between any two writes.
        """
        try:
            self._dataplane.use_keys(keys_in_force(state))
            if not self._write(state, shared):
                return
            with self._conditions.catching(CHANGE_PENDING):
                self._dataplane.apply_service_changes()
            policy = (state.shared if state.reference else shared).health
            if not self.programmed.attached and not self._dataplane.loading and self._may_attach(state, policy, now_ms):
                self._dataplane.attach()
                self.programmed.attached = True
                log.info("forwarding", generation=self.programmed.generation, **self._dataplane.inspection.attachments)
            if self.programmed.attached:
                with self._conditions.catching(FLOWS_NOT_ENDED):
                    self._dataplane.inspection.flows.follow(self._rules)
            self._neighbours.advance()
            self._conditions.clear(WRITE_FAILED)
        except (DataplaneError, OSError) as error:
            self._conditions.report(
                WRITE_FAILED.because("the committed state cannot be written to the kernel", str(error))
            )

    def _refresh_neighbours(self) -> None:
        for change in self._dataplane.refresh_neighbours():
            if self._next_hop_lines.allows(self._clock.monotonic_ms()):
                log.info("next hop changed", change=str(change))

    def _may_attach(self, state: ClusterState, policy: HealthPolicy, now_ms: int) -> bool:
        """Decide whether to attach the programs now.

        While the programs of the previous gale-lb forward, this one waits until next hops are known and nodes are
        prepared. A first start waits for the first checks. The limit is `checks_timeout`, or ATTACH_MS if that is more.
        """
        if self._is_held_back():
            return False
        if self._complete_since_ms is None:
            self._complete_since_ms = now_ms
        waits_for = self._dataplane.inspection.missing_preparation(self._health.detector.seen_addresses())
        for missing in self._prerequisites:
            waits_for = waits_for or missing(state)
        if waits_for and now_ms - self._complete_since_ms < max(ATTACH_MS, policy.checks_timeout_ms):
            self._dataplane.refresh_neighbours()
            return False
        if waits_for:
            log.warning("forwarding starts although not everything is ready", missing=waits_for)
        return True

    def note_interface_change(self) -> None:
        """Check the interfaces in the next step, unless those checks are slow at present.

        Until gale's filter is on a container's new interface, the kernel refuses that container's connections to the
        services. The filter should therefore be there before the container's program has started.
        """
        self._have_interfaces_changed = True

    def _verify_when_due(self, now_ms: int) -> None:
        """Check the interfaces, and once a minute all maps."""
        pause_ms = INTERFACES_MS
        if self._have_interfaces_changed:
            pause_ms = min(pause_ms, PAUSE_PER_CHECK * self._interfaces_check_took_ms)
        if self.programmed.attached and now_ms - self._interfaces_checked_ms >= pause_ms:
            self._interfaces_checked_ms, self._have_interfaces_changed = now_ms, False
            began_ms = self._clock.monotonic_ms()
            with self._conditions.catching(INTERFACE_FAULT):
                self.record_repairs(self._dataplane.check_attachment())
            self._interfaces_check_took_ms = self._clock.monotonic_ms() - began_ms
            if self._verified_ms is None or now_ms - self._verified_ms >= VERIFY_MS:
                self._verified_ms = now_ms
                with self._conditions.catching(VERIFICATION_FAILED):
                    self.verify()

    def plan_again(self) -> None:
        """Compare the maps with the state again, even if they were already planned for its generation."""
        self._planned = None

    def _write(self, state: ClusterState, shared: SharedConfig) -> bool:
        """Perform the next writes, and return whether none is left. A plan is finished before the next one is made."""
        services = self._services_for(state, shared)
        inputs = state.generation, shared, services
        if not self._writes and (view := self._next_view(state, is_new=inputs != self._planned)):
            view = replace(view, services=services, floating=shared.floating)
            view = with_weights(state, view_during_replacement(state, view), self._dataplane.view)
            self._desired = view = with_maxima(state, with_sticky_members(state, view))
            self._writes = deque(plan(self._dataplane.view, view))
            self._planned = inputs
            if self.programmed.floating is None and not any(isinstance(write, SetServices) for write in self._writes):
                # The programs were loaded with the services of the file, which may differ from those of the log.
                self._writes.append(SetServices(view.services, view.floating))
        if inputs == self._planned and (self._rules.state is not state or self._rules.view is not self._desired):
            self._rules = FlowRules(state, self._desired, is_private=self._private_base is not None)
        run_slice(self._perform_writes(), SLICE_S, self._now_s)
        if not self._writes:
            self.programmed.generation, self.programmed.written = self._desired.generation, self._rules.state
        if self._writes or inputs != self._planned:
            self._wake()
        return not self._writes

    def _next_view(self, state: ClusterState, is_new: bool) -> View | None:
        """Return the state's view with the silent members that keep their flows, or None if nothing has changed."""
        if is_new:
            self._state_view = state.view()
        before, slots_before = self._silent.awaited, self._silent.slots
        self._silent.update(state, self._state_view, self._clock.monotonic_ms())
        awaited = self._silent.awaited
        if not is_new and (awaited, self._silent.slots) == (before, slots_before):
            return None
        if added := sorted(awaited.keys() - before.keys()):
            text = "keeping the connections of silent nodes, because no other member answers"
            log.info(text, nodes=join_some(added, 3), at_most_s=WAIT_MS // 1_000)
        return self._silent.view(state) if awaited else self._state_view

    def _now_s(self) -> float:
        return self._clock.monotonic_ms() / 1_000

    def _perform_writes(self) -> Steps[None]:
        for _ in range(min(WRITES_MAX, len(self._writes))):
            self._perform(self._writes.popleft())
            yield

    def _perform(self, write: Write) -> None:
        """Perform one write. If it fails, drop the plan, so that the next step makes a new one."""
        try:
            self._dataplane.perform(write)
        except DataplaneError:
            self._writes, self._planned = deque(), None
            raise
        if isinstance(write, SetServices):
            self.programmed.floating = write.floating
