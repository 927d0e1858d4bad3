"""Decides whether this load balancer's checks say more about itself than about the servers.

That is so if no server answers it at all, or if an error on this machine keeps its probes from running. It cannot know
whether all servers have really died, so it still votes, and adds its doubt to each report. core/electorate.py then
prefers the votes of load balancers that have no doubt.
"""

from collections.abc import Iterable
from math import inf

from gale.core.checks.tally import CheckTarget, ProbeOutcome
from gale.core.commands import CANNOT_PROBE, REACHES_NO_SERVER
from gale.core.conditions import Condition

LOCAL_ERROR = Condition("local checks", log_changes=False)
SERVER_REACH = Condition("server reach")
RECOVERY_TIMEOUTS = 3
"""After a repair, the servers pass their checks one by one. They get so many times `checks_timeout` for that."""


class SelfDoubt:
    """SelfDoubt tracks why a load balancer should not trust its own checks."""

    def __init__(self) -> None:
        self.local_errors: dict[CheckTarget, str] = {}  # why the last probe of each of these targets did not run
        self.reason = ""  # REACHES_NO_SERVER, CANNOT_PROBE or nothing
        self.is_cut_off = False  # No server has answered for so long that all of them should have failed by now.
        self.unanswered = set[CheckTarget]()  # The last probe of these checks got no answer.
        self._answered: dict[CheckTarget, bool] = {}  # These got one. False stands for a refusal or an error.
        self._heartbeat_ms = -inf
        self._silent_since_ms: int | None = None
        self._recovers_until_ms = self._errs_until_ms = 0

    def note_heartbeat(self, now_ms: int) -> None:
        self._heartbeat_ms = now_ms

    def record(self, target: CheckTarget, outcome: ProbeOutcome) -> None:
        self.forget([target])
        if outcome.problem and not outcome.has_run:
            self.local_errors[target] = outcome.problem
        elif outcome.has_run and not target.is_data_path:
            if outcome.was_answered or not outcome.problem:
                self._answered[target] = not outcome.problem
            else:
                self.unanswered.add(target)

    def forget(self, targets: Iterable[CheckTarget]) -> None:
        for target in targets:
            self.local_errors.pop(target, None)
            self._answered.pop(target, None)
            self.unanswered.discard(target)

    def update(
        self,
        *,
        has_servers: bool,
        has_contact: bool,
        some_fail: bool,
        lacks_command: bool,
        timeout_ms: int,
        now_ms: int,
    ) -> None:
        """Update `reason`.

        `has_contact` says that some check has passed recently, and `some_fail` that it votes against some server.
        """
        has_errors = any(not target.is_data_path for target in self.local_errors)
        if has_errors or lacks_command:
            self._errs_until_ms = now_ms + timeout_ms  # An error that comes and goes must not fill the log.
        gets_answers = bool(self._answered) if has_contact else not all(self._answered.values())
        hears_server = gets_answers or 2 * (now_ms - self._heartbeat_ms) < timeout_ms
        if hears_server or not has_servers or (has_errors and not self.unanswered):
            self._silent_since_ms = None
        elif self._silent_since_ms is None:
            self._silent_since_ms = now_ms
        since_ms = self._silent_since_ms
        self.is_cut_off = since_ms is not None and now_ms - since_ms >= timeout_ms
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
