"""Writes a log line for each committed change, such as a node's new phase or a new leader."""

from collections.abc import Sequence
from itertools import takewhile

import structlog

from gale.core.admin.bans import is_expiry
from gale.core.state.cluster_state import Transition
from gale.core.status.events import describe_event
from gale.runtime.log import LogRateLimiter

log = structlog.get_logger()

CHANGES_MAX = 100  # This is the limit of lines per second.

# A transition has no code. Its subject is a phrase, which is part of the replicated state and must replay equally in
# every release. These two tables and `classify_stored_subject` are the only place where gale-lb interprets it.
EVENT_BY_SUBJECT = {
    "leader": "leader changed",
    "members": "list of load balancers changed",
    "quorum": "quorum changed",
    "reference configuration": "reference configuration changed",
    "signing key": "signing key changed",
}
SUBJECT_PREFIXES = (
    # The first words of the subject, the log event, and the log field that gets the rest of the subject.
    ("node ", "node phase changed", "node"),
    ("key of node ", "node key changed", "node"),
    ("load balancer ", "load balancer changed", "load_balancer"),
    ("address ", "floating address moved", "address"),
    ("member ", "member changed", "node"),
    ("host name ", "host name changed", "hostname"),
    ("listed node ", "configuration changed", "node"),
    ("service ", "configuration changed", "service"),
    ("floating_address ", "configuration changed", "address"),
)


class EventLog:
    """The EventLog logs each transition of the replicated state once."""

    def __init__(self) -> None:
        self._seen: Sequence[Transition] = ()
        self._lines = LogRateLimiter(
            "log lines about committed changes were suppressed: gale-ctl events shows them", CHANGES_MAX
        )

    def write(self, transitions: Sequence[Transition], now_ms: int, *, replayed: bool) -> None:
        """Log the transitions that are new since the last call.

        Pass `replayed` while the replica catches up. Those transitions were logged before the restart, and are skipped.
        """
        self._lines.settle(now_ms)
        if transitions is self._seen:
            return
        seen, self._seen = self._seen, transitions
        new = list(takewhile(lambda transition: not seen or transition is not seen[-1], reversed(transitions)))
        # Sequence numbers change when the quorum is back, and events from the time without it enter the log.
        logged = {transition.identity for transition in seen} if len(new) == len(transitions) else ()
        for transition in () if replayed else reversed(new):
            if transition.identity not in logged and self._lines.allows(now_ms):
                event, subject_fields = classify_stored_subject(transition)
                log.info(
                    event,
                    **subject_fields,
                    **{"from": transition.before, "to": transition.after},
                    cause=transition.cause,
                    who=transition.who,
                    index=transition.index,
                    sequence=transition.sequence,
                    text=describe_event(transition.subject, transition.before, transition.after, transition.cause),
                )


def classify_stored_subject(transition: Transition) -> tuple[str, dict[str, str]]:
    """Return the log event of a transition, and the log fields that name its subject.

    Each kind of change has one constant event, so that operators can filter logs by it.
    """
    subject = transition.subject
    if subject in EVENT_BY_SUBJECT:
        return EVENT_BY_SUBJECT[subject], {}
    if subject.startswith("node ") and transition.before.startswith("weight "):
        return "node weight changed", {"node": subject.removeprefix("node ")}
    for prefix, event, field in SUBJECT_PREFIXES:
        if subject.startswith(prefix):
            return event, {field: subject.removeprefix(prefix)}
    if subject.startswith(("node_health", "configuration")):
        return "configuration changed", {"subject": subject}
    # An operator's command names its subject in other words, such as "flows".
    return "client ban expired" if is_expiry(transition) else "operator command", {"subject": subject}
