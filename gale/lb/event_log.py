"""Log lines for committed changes: one for each change of a node's phase, of the leader, and so on."""

from collections.abc import Sequence

import structlog

from gale.core.access.bans import is_expiry
from gale.core.state import Transition
from gale.log import LogRateLimiter

log = structlog.get_logger()

CHANGES_MAX = 100  # lines in a second
EVENTS = {
    "leader": "leader changed",
    "members": "list of load balancers changed",
    "reference configuration": "reference configuration changed",
}


SUBJECTS = (
    ("node ", "node"),
    ("key of node ", "node"),
    ("load balancer ", "load_balancer"),
    ("address ", "address"),
    ("member ", "node"),
    ("listed node ", "node"),
    ("service ", "service"),
    ("floating_address ", "address"),
)
"""First words of a subject -> the field that its name gets in a log line."""


class EventLog:
    def __init__(self) -> None:
        self._last_sequence = 0
        self._lines = LogRateLimiter("more changes than this were committed: gale-ctl events shows them", CHANGES_MAX)

    def write(self, transitions: Sequence[Transition], now_ms: int, *, replayed: bool) -> None:
        """Log the transitions since the last call. `replayed`: they were logged before this program was restarted."""
        self._lines.settle(now_ms)
        if not transitions or transitions[-1].sequence == self._last_sequence:
            return
        for transition in transitions:
            if transition.sequence > self._last_sequence and not replayed and self._lines.may(now_ms):
                log.info(
                    event_name(transition),
                    **_subject_fields(transition.subject),
                    **{"from": transition.before, "to": transition.after},
                    cause=transition.cause,
                    who=transition.who,
                    index=transition.index,
                    sequence=transition.sequence,
                )
        self._last_sequence = transitions[-1].sequence


def event_name(transition: Transition) -> str:
    """One constant text for each kind of change, so that logs can be filtered by it."""
    if transition.subject.startswith("node "):
        return "node weight changed" if transition.before.startswith("weight ") else "node phase changed"
    if transition.subject.startswith("key of node "):
        return "node key changed"
    if transition.subject.startswith("load balancer "):
        return "load balancer changed"
    if transition.subject.startswith("address "):
        return "floating address moved"
    if transition.subject.startswith("member "):
        return "member changed"
    if transition.subject.startswith(("service ", "listed node ", "floating_address ", "node_health", "configuration")):
        return "configuration changed"
    if is_expiry(transition):
        return "client ban expired"
    return EVENTS.get(transition.subject, "operator command")


def _subject_fields(subject: str) -> dict[str, str]:
    """The node, load balancer or address. An operator command names its subject in other words, such as "flows"."""
    for kind, field in SUBJECTS:
        if subject.startswith(kind):
            return {field: subject.removeprefix(kind)}
    return {} if subject in EVENTS else {"subject": subject}
