"""Defines the one type with which every part of gale reports that something is wrong or not ready yet.

A part describes what it has found as a Condition. It does not decide where that is shown. The functions below derive
the problems and warnings in the status, the answer of /readyz and the eligibility for floating addresses from a list
of conditions. The ConditionTracker in gale/runtime/conditions.py derives the log lines.

Code that needs to recognise a condition looks at its code or its flags, and never at its message.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import lru_cache


class Severity(Enum):
    """The Severity of a condition decides whether the status lists it, and at which level it is logged."""

    PROBLEM = auto()
    """An operator has to act. The status and the metric gale_trouble list it by its code. It is logged as an error."""
    ERROR = auto()
    """It is logged as an error, but the status does not list it, because operators learn of it in another way."""
    WARNING = auto()
    """gale works, but unsafely or with a limitation. The status lists it as a warning, and it is logged as one."""
    NOTICE = auto()
    """It is logged as a warning, but the status does not list it."""
    STATE = auto()
    """It is neither listed nor logged, and matters only for what it blocks. Starting up is an example."""


@dataclass(frozen=True, slots=True)
class Condition:
    """A Condition is one finding about this program or its machine, together with the consequences that it has.

    A module usually declares its conditions as constants without a message, and calls `because` when it has a finding.
    A condition without a message does not hold, so the same call can also report that the finding is gone.
    """

    code: str
    """This names the kind of finding. The code of a problem is a public key in the status and the metrics."""
    message: str = ""
    """This says what is wrong."""
    detail: str = ""
    """This is the cause or the remedy, if it is known apart from the message."""
    subject: str = ""
    """This says what the finding is about, if several conditions with this code can hold at once."""
    severity: Severity = Severity.PROBLEM
    blocks_readiness: bool = False
    """While it holds, /readyz asks routers to send clients to other load balancers."""
    withdraws_after_ms: int | None = None
    """Once it has blocked readiness for this long, routes are withdrawn. With None, the machine can still forward."""
    blocks_addresses: bool = False
    """While it holds, the leader gives floating addresses to other load balancers."""
    event: str = ""
    """This log event announces it. The default is "problem" for a problem, and otherwise the text."""
    cleared_event: str = ""
    """This log event announces its end. By default, only the end of a "problem" is logged."""
    log_changes: bool = True
    """It is logged again when its text changes. Turn this off if the text varies while the fault stays the same."""
    log_fields: Mapping[str, object] = field(default_factory=dict, compare=False)
    """These fields are added to both log lines."""

    def __bool__(self) -> bool:
        """Return whether the condition holds."""
        return bool(self.message)

    @property
    def text(self) -> str:
        """Return the message and the detail as one line."""
        return f"{self.message}: {self.detail}" if self.detail else self.message

    def because(self, message: str, detail: str = "", *, subject: str = "", **log_fields: object) -> "Condition":
        """Return this kind of condition with a finding filled in. It does not hold if the message is empty."""
        if not (message or subject or self.message or self.subject):  # Loops ask this in every round.
            return self
        if not (message or log_fields or self.log_fields):
            return _without_finding(self, detail, subject)
        return replace(self, message=message, detail=detail, subject=subject, log_fields=log_fields)


@lru_cache(maxsize=64)
def _without_finding(kind: Condition, detail: str, subject: str) -> Condition:
    return replace(kind, message="", detail=detail, subject=subject)


def problems_by_code(conditions: Iterable[Condition]) -> dict[str, str]:
    """Return the text of each problem by its code. Of several problems with one code, the first is shown."""
    problems: dict[str, str] = {}
    for condition in conditions:
        if condition and condition.severity is Severity.PROBLEM:
            problems.setdefault(condition.code, condition.text)
    return problems


def warning_texts(conditions: Iterable[Condition]) -> tuple[str, ...]:
    """Return one line for each warning. If a warning has a log event of its own, the line begins with that."""
    return tuple(
        f"{condition.event}: {condition.text}" if condition.event else condition.text
        for condition in conditions
        if condition and condition.severity is Severity.WARNING
    )


def not_ready_reasons(conditions: Iterable[Condition]) -> tuple[str, ...]:
    """Return one line for each reason why clients should use another load balancer. There is none if it is ready."""
    return tuple(condition.text for condition in conditions if condition and condition.blocks_readiness)


def ineligible_reason(conditions: Iterable[Condition]) -> str:
    """Return the first reason why this load balancer must not be given floating addresses, or an empty string.

    The leader records the reason in the log as the cause of a move, so the detail is left out.
    """
    return next((condition.message for condition in conditions if condition and condition.blocks_addresses), "")
