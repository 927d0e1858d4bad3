"""Tracks the active alarms and warnings, and logs each one when it is raised and when it clears.

gale calls them conditions. gale/core/conditions.py defines the type.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import structlog

from gale.core.conditions import Condition, Severity
from gale.errors import DataplaneError

log = structlog.get_logger()


class ConditionTracker:
    """A ConditionTracker lets a loop report the same finding in every round without filling the log.

    A condition is logged when it begins, when its text changes, and when it ends. Conditions are told apart by their
    code and subject. Iterating over the tracker gives those that hold, the oldest first.
    """

    def __init__(self) -> None:
        self._active: dict[tuple[str, str], Condition] = {}

    def __iter__(self) -> Iterator[Condition]:
        return iter(tuple(self._active.values()))

    def text_of(self, kind: Condition, subject: str = "") -> str:
        """Return the text of the condition of this kind, or an empty string if it does not hold."""
        active = self._active.get((kind.code, subject))
        return active.text if active else ""

    def report(self, condition: Condition) -> None:
        """Record a finding. A condition without a message ends the one that has the same code and subject."""
        if not condition:
            self.clear(condition, condition.subject)
            return
        key = condition.code, condition.subject
        previous = self._active.get(key)
        self._active[key] = condition
        is_new = previous is None or previous.severity is not condition.severity
        has_changed = previous is not None and previous.text != condition.text
        if is_new or (has_changed and condition.log_changes):
            _log_beginning(condition)

    def report_all(self, kind: Condition, conditions: Iterable[Condition]) -> None:
        """Record all current findings of one kind. The conditions of that kind with any other subject end."""
        current = {condition.subject: condition for condition in conditions}
        for active in self:
            if active.code == kind.code and active.subject not in current:
                self.clear(kind, active.subject)
        for condition in current.values():
            self.report(condition)

    def clear(self, kind: Condition, subject: str = "") -> None:
        """End the condition of this kind, if it holds."""
        if ended := self._active.pop((kind.code, subject), None):
            _log_end(ended)

    def forget(self, kind: Condition, subject: str = "") -> None:
        """Drop a condition without logging its end, because its subject is gone and has not recovered."""
        self._active.pop((kind.code, subject), None)

    @contextmanager
    def catching(self, kind: Condition) -> Iterator[None]:
        """Run a block of work, and report its failure as a condition of this kind. A success ends the condition.

        It catches errors of the data plane and of the operating system, such as running out of file descriptors.
        """
        try:
            yield
        except DataplaneError as error:
            self.report(kind.because(error.summary, error.remedy))
        except OSError as error:
            self.report(kind.because(str(error)))
        else:
            self.clear(kind)


def _log_beginning(condition: Condition) -> None:
    if condition.severity is Severity.STATE:
        return
    is_problem = condition.severity is Severity.PROBLEM
    write = log.error if is_problem or condition.severity is Severity.ERROR else log.warning
    if condition.event:
        write(condition.event, **condition.log_fields, reason=condition.text)
    elif is_problem:
        write("problem", part=condition.code, **condition.log_fields, reason=condition.text)
    else:
        write(condition.text, **condition.log_fields)


def _log_end(condition: Condition) -> None:
    if condition.cleared_event:
        log.info(condition.cleared_event, **condition.log_fields)
    elif condition.severity is Severity.PROBLEM and not condition.event:
        log.info("problem solved", part=condition.code, **condition.log_fields)
