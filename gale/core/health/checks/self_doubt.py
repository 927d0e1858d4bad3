"""Decides whether this load balancer's checks say more about itself than about the servers.

That is so if no server answers it at all, or if an error on this machine keeps its probes from running. It cannot know
whether all servers have really died, so it still votes, and adds its doubt to each report. core/health/electorate.py
then prefers the votes of load balancers that have no doubt.

This is the only place that decides whether any server is reached. It goes by the most frequent checks or heartbeats.
The old answer to a slower check proves nothing, so a few such servers get control probes while all others are silent.
"""

from collections.abc import Iterable
from dataclasses import replace
from math import inf

from gale.core.conditions import Condition
from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.data_paths import tcp_check
from gale.core.health.checks.tally import CHECKS_IN_TIMEOUT, CheckTarget, ProbeOutcome
from gale.core.state.commands import CANNOT_PROBE, REACHES_NO_SERVER

LOCAL_ERROR = Condition("local checks", log_changes=False)
SERVER_REACH = Condition("server reach")
CONTROLS_MAX = 4
OVERDUE, OUTDATED = 1.2, 1.5  # An answer is that after so many intervals of the most frequent check.
RECOVERY_TIMEOUTS = 3
"""After a repair, the servers pass their checks one by one. They get so many times `checks_timeout` for that."""


class SelfDoubt:
    """SelfDoubt tracks why a load balancer should not trust its own checks."""

    def __init__(self) -> None:
        self.local_errors: dict[CheckTarget, str] = {}  # why the last probe of each of these targets did not run
        self.reason = ""  # REACHES_NO_SERVER, CANNOT_PROBE or nothing
        self.is_cut_off = False  # No server has answered for so long that all of them should have failed by now.
        self.unanswered = set[CheckTarget]()  # The last probe of these checks got no answer.
        # These got one at this time, if only a refusal. The newest is last.
        self._answered: dict[CheckTarget, int] = {}
        self.contact_ms: int | None = None  # the last heartbeat or passed check
        self.has_lost_contact = False  # That was `checks_timeout` ago, and no server answers.
        self.pace_ms = 0  # the interval of the most frequent checks or heartbeats, but at least the default one
        self._has_agents = False
        self._heartbeat_ms = self._remote_heartbeat_ms = -inf
        self.colocated = set[str]()  # Servers at these addresses of load balancers say nothing about the network.
        self._silent_since_ms: int | None = None
        self._recovers_until_ms = self._errs_until_ms = 0

    def note_heartbeat(self, address: str, now_ms: int) -> None:
        self._heartbeat_ms = self.contact_ms = now_ms
        if address not in self.colocated:
            self._remote_heartbeat_ms = now_ms

    def record(self, target: CheckTarget, outcome: ProbeOutcome, now_ms: int) -> None:
        self.forget([target])
        if outcome.problem and not outcome.has_run:
            self.local_errors[target] = outcome.problem
        elif outcome.has_run and not target.is_data_path:
            if outcome.was_answered or not outcome.problem:
                self._answered[target] = now_ms + 2 * (now_ms - outcome.started_ms)  # A slow server gets more time.
                self.contact_ms = self.contact_ms if outcome.problem else now_ms
            else:
                self.unanswered.add(target)

    def forget(self, targets: Iterable[CheckTarget]) -> None:
        for target in targets:
            self.local_errors.pop(target, None)
            self._answered.pop(target, None)
            self.unanswered.discard(target)

    def reaches_server(self, now_ms: int, *, remote: bool) -> bool | None:
        """Return whether a server has answered lately. None means that the answers are old, but nothing is silent."""
        if self._has_answer(now_ms - OUTDATED * self.pace_ms, reversed(self._answered), remote):
            return True
        return None if self._answered and not (self.unanswered or self._has_agents) else False

    def _has_answer(self, since_ms: float, targets: Iterable[CheckTarget], remote: bool) -> bool:
        heartbeat_ms, ignored = (self._remote_heartbeat_ms, self.colocated) if remote else (self._heartbeat_ms, set())
        answers_ms = (self._answered[target] for target in targets if target.address not in ignored)
        return heartbeat_ms > since_ms or any(at_ms > since_ms for at_ms in answers_ms)

    def is_slow(self, target: CheckTarget) -> bool:
        return target.check.interval_ms > self.pace_ms

    def controls(self, plan: CheckPlan, now_ms: int) -> set[CheckTarget]:
        """Return the probes that have to run at the default pace. They count neither for nor against a server."""
        frequent = (
            target for target in reversed(self._answered) if target in plan.subjects and not self.is_slow(target)
        )
        since_ms = now_ms - OVERDUE * self.pace_ms
        if not (self.unanswered or self._has_agents) or self._has_answer(since_ms, frequent, remote=True):
            return set()
        slow = [target for target in plan.subjects if self.is_slow(target)]
        slow.sort(key=lambda target: (target.address in self.colocated, target in self.unanswered, target.address))
        return {_control_of(target) for target in slow[:CONTROLS_MAX]}

    def update(
        self, plan: CheckPlan, *, has_servers: bool, has_agents: bool, some_fail: bool, timeout_ms: int, now_ms: int
    ) -> None:
        """Update `reason`. `some_fail` says that this load balancer votes against some server."""
        self._has_agents = has_agents
        self.pace_ms = max(timeout_ms // CHECKS_IN_TIMEOUT, 0 if has_agents else min(+plan.intervals_ms, default=0))
        has_errors = any(not target.is_data_path for target in self.local_errors)
        if has_errors or plan.lacking_command:
            self._errs_until_ms = now_ms + timeout_ms  # An error that comes and goes must not fill the log.
        hears_server = self.reaches_server(now_ms, remote=False) is not False
        if hears_server or not has_servers or (has_errors and not self.unanswered):
            self._silent_since_ms = None
        elif self._silent_since_ms is None:
            self._silent_since_ms = now_ms
        since_ms = self._silent_since_ms
        silent_ms = 0 if since_ms is None else now_ms - since_ms
        self.is_cut_off = silent_ms >= timeout_ms
        is_contact_old = self.contact_ms is not None and now_ms - self.contact_ms >= timeout_ms
        self.has_lost_contact = is_contact_old and 2 * silent_ms >= timeout_ms
        if since_ms is not None and some_fail:
            self._recovers_until_ms = now_ms + RECOVERY_TIMEOUTS * timeout_ms
        elif not some_fail:
            self._recovers_until_ms = 0
        if since_ms is not None or now_ms < self._recovers_until_ms:
            self.reason = REACHES_NO_SERVER
        else:
            self.reason = CANNOT_PROBE if now_ms < self._errs_until_ms else ""

    @property
    def hears_no_server(self) -> bool:
        return self._silent_since_ms is not None

    def needs_own_report(self, logged: str) -> bool:
        """Return whether the log must learn of `reason` even without a vote. One lost probe does not justify that."""
        return self.reason != logged and (self.reason != REACHES_NO_SERVER or self.is_cut_off)

    @property
    def error_condition(self) -> Condition:
        error = min(self.local_errors.values(), default="")
        message = "some checks cannot run on this machine, and count neither for nor against a server"
        return LOCAL_ERROR.because(message if error else "", error)


def _control_of(target: CheckTarget) -> CheckTarget:
    port = target.check.probed_port
    return CheckTarget(target.address, tcp_check(port) if port else replace(target.check, interval_ms=0, timeout_ms=0))
