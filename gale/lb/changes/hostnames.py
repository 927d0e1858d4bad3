"""Looks up the configuration's host names on the leader or without a quorum, and proposes the addresses that change.

gale/core/dns/ makes the decisions. Trouble with DNS is this load balancer's condition, and never enters the log.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable

import structlog

from gale.core.conditions import Condition, Severity
from gale.core.dns.answers import ALL_SERVERS_MAX, has_lookup_request
from gale.core.dns.tracking import Finding, NameTracker, Reply, possible_versions
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import Answer, ClusterState
from gale.core.state.commands import REPORT_BYTES_MAX, Resolve
from gale.core.text.listing import abridged
from gale.core.versions import HOSTNAMES_SINCE, LOOKUP_REQUESTS_SINCE
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.proposer import Proposer
from gale.lb.loop.scheduler import StepScheduler

log = structlog.get_logger()

ROUND_MS = 50
STARTS_MAX = 8  # One round starts this many lookups, which limits the CPU time that short TTLs can cost.
RUNNING_MAX = 128
REVIEWS_MAX = 32  # One round decides on this many names.
FAILING_PAUSE_MS = 3_000  # A name is looked up this often while one of its servers fails a check.
RELOAD_PAUSE_MS = 1_000  # Reloads cause at most one lookup of each name in this time.
SHOWN_MAX = 3  # The status describes this many problems, and counts the rest.

UNRESOLVED = Condition("dns")
UNUSED_RECORDS = Condition("dns records", severity=Severity.WARNING)


class HostnameLookups(Feature):
    """HostnameLookups keeps the answers in the log up to date. `look_up` resolves one name for some IP versions."""

    name = "host names"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        health: HealthTracker,
        look_up: Callable[[str, Collection[int]], Awaitable[Reply]],
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._health = health
        self._look_up = look_up
        self._proposer = Proposer(lb.in_force, lambda *_: scheduler.wake())
        self._trackers: dict[str, NameTracker] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._to_review: dict[str, None] = {}  # the names whose finding may have changed, the oldest first
        self._shared: object = None  # the configuration that the trackers belong to
        self._versions: dict[str, list[int]] = {}  # the IP versions that each name is looked up for
        self._outdated = set[str]()  # the names that need a lookup which starts after now
        self._must_ask_leader = False
        self._event_seen = 0
        self.add_job(self._round, ROUND_MS)

    def reload(self) -> None:
        """Have all names looked up again, by this load balancer or by the one that leads."""
        self._outdated.update(self._trackers)
        self._must_ask_leader = not self._lb.decides
        self._scheduler.wake()

    def step(self, state: ClusterState) -> None:
        if self._must_ask_leader and self._proposer.idle:
            self._must_ask_leader = False
            if state.shared.written.hostnames and not state.why_unsupported(LOOKUP_REQUESTS_SINCE):
                self._proposer.propose(Resolve(self._lb.clock.wall_ms(), {}))

    def _round(self) -> None:
        """Start the lookups that are due, and review their results. A follower tracks no names."""
        state, now_ms = self._state, self._clock.monotonic_ms()
        if not (state.config_in_log and state.shared.written.hostnames and self._lb.decides):
            self._forget_all()
            return
        if state.shared is not self._shared:
            self._track_names(state)
        self._advance_lookups(state)
        due = [name for name, tracker in self._trackers.items() if tracker.due_ms <= now_ms]
        waiting = sorted(set(due) - self._running.keys(), key=lambda name: self._trackers[name].due_ms)
        for name in waiting[: min(STARTS_MAX, RUNNING_MAX - len(self._running))]:
            self._running[name] = asyncio.create_task(self._refresh(self._trackers[name]))
        if self._to_review and self._proposer.idle:
            self._review(state)

    def idle_ms(self, now_ms: int) -> float:
        if self._running or self._to_review or self._outdated:
            return 0
        return min((tracker.due_ms - now_ms for tracker in self._trackers.values()), default=math.inf)

    def _advance_lookups(self, state: ClusterState) -> None:
        """Bring lookups forward after a reload, and for names whose servers fail, because those may have moved."""
        if has_lookup_request(state, self._event_seen):
            self._outdated.update(self._trackers)
        self._event_seen = state.last_event
        for name in self._outdated - self._running.keys():
            self._trackers[name].look_up_sooner(RELOAD_PAUSE_MS)
        self._outdated.intersection_update(self._running)
        for node_name, _ in self._health.check_reasons:
            if node := state.nodes.get(node_name):
                for address in (node.info.address, node.info.address6):
                    for name in state.shared.hostnames_by_address.get(address, ()):
                        self._trackers[name].look_up_sooner(FAILING_PAUSE_MS)

    def _track_names(self, state: ClusterState) -> None:
        """Track the names of a new configuration. It may also have changed which addresses are usable."""
        self._shared, names = state.shared, state.shared.written.hostnames
        for name in self._trackers.keys() - names.keys():
            self._forget(name)
        for name in names:
            if name not in self._trackers:
                self._trackers[name] = NameTracker(name, state.answers.get(name))
            self._to_review[name] = None
            if (versions := possible_versions(state, name)) != self._versions.setdefault(name, versions):
                self._versions[name] = versions
                self._outdated.add(name)

    def _forget(self, name: str) -> None:
        del self._trackers[name], self._versions[name]
        self._outdated.discard(name)
        self._to_review.pop(name, None)
        if task := self._running.pop(name, None):
            task.cancel()
        self._conditions.forget(UNRESOLVED, name)
        self._conditions.forget(UNUSED_RECORDS, name)

    async def _refresh(self, tracker: NameTracker) -> None:
        name = tracker.name
        try:
            reply = await self._look_up(name, self._versions[name])
        except Exception as error:  # Whatever a reply does to the library, the name must be looked up again.
            log.exception("the lookup of a host name has failed", name=name)
            reply = Reply(error=f"the lookup fails: {type(error).__name__}")
        self._running.pop(name, None)
        state = self._lb.state
        if name in state.shared.written.hostnames:
            tracker.record(reply, state, self._lb.clock.monotonic_ms())
            self._to_review[name] = None

    def _review(self, state: ClusterState) -> None:
        """Decide on some of the names, and propose the answers that the log lacks.

        A name is reviewed again until the log has its answer, because a proposal may be lost.
        """
        changed: dict[str, Answer] = {}
        spare = ALL_SERVERS_MAX - sum(len(answer.addresses) for answer in state.answers.values())
        unsupported = state.why_unsupported(HOSTNAMES_SINCE, "host names")
        size = 0
        for name in list(self._to_review)[:REVIEWS_MAX]:
            stored = state.answers.get(name)
            used = len(stored.addresses) if stored else 0
            finding = self._trackers[name].finding(state, used + spare)
            if unsupported and finding.answer != stored:
                finding = Finding(stored, f"the addresses of {name} cannot change: {unsupported}")
            self._conditions.report(UNRESOLVED.because(finding.problem, subject=name))
            self._conditions.report(UNUSED_RECORDS.because(finding.warning, subject=name))
            if finding.answer is None or finding.answer == stored:
                del self._to_review[name]
                continue
            size += 16 + len(name) + sum(4 + len(address) for address in finding.answer.addresses)
            if size > REPORT_BYTES_MAX:
                break
            changed[name] = finding.answer
            spare -= len(finding.answer.addresses) - used
        if changed:
            self._proposer.propose(Resolve(self._lb.clock.wall_ms(), changed))

    def conditions(self) -> Iterable[Condition]:
        """Return one problem and one warning for all names. Names without any address come first."""
        answers = self._lb.state.answers
        found = sorted(
            self._conditions, key=lambda known: (bool(answers.get(known.subject, Answer()).addresses), known.text)
        )
        for kind in (UNRESOLVED, UNUSED_RECORDS):
            texts = [condition.text for condition in found if condition.code == kind.code]
            yield kind.because("; ".join(abridged(texts, SHOWN_MAX, "names, which the log has")))

    def close(self) -> None:
        super().close()
        self._forget_all()

    def _forget_all(self) -> None:
        self._shared = None
        for name in list(self._trackers):
            self._forget(name)
