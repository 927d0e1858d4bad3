"""Sorts the reasons of failed checks into a few causes, for decisions and for the labels of metrics.

The heartbeats of gale-node and the Raft log have only a text for the reason. No other module takes that text apart.
"""

import re

from gale.core.config.check import PROBE_REASON_PREFIX, Check

REFUSED, NO_ANSWER, COMMAND_FAILED = "connection refused", "no answer", "command failed"
UNEXPECTED = "unexpected answer"
ALIVE = "alive, but not serving"  # A problem begins with this if the server has turned a ready-made check away.
# The reason of a gale-node begins with one of these if its probe gets another role, or no answer from a primary.
WRONG_ROLE, ROLE_UNKNOWN = (
    f"{PROBE_REASON_PREFIX} has the wrong role",
    f"{PROBE_REASON_PREFIX} does not report its role",
)
_HUNG_UP = r"Connection reset by peer|the connection was closed|not an HTTP answer: ''$"  # A full nginx does this.
_CAUSES = (
    (REFUSED, r"Connection refused|\[Errno 111\]"),
    (NO_ANSWER, r"no answer within|timed out|No route to host|unreachable"),
    (COMMAND_FAILED, r"ended with code|no such command"),
    ("tls", r"no TLS|certificate is refused"),
)


def is_from_probe(reason: str) -> bool:
    """Return whether a gale-node does not serve because its probe fails, and not because its machine is unprepared."""
    return reason.startswith(PROBE_REASON_PREFIX)


def shows_life(reason: str) -> bool:
    """Return whether the server has turned the check away. Words that are quoted from the server do not count."""
    return bool(re.match(rf"""((?!the answer is)[^"'])*?({ALIVE}|{_HUNG_UP})""", reason))


def has_wrong_role(check: Check | None, problem: str) -> bool:
    """Return whether a server has denied the role that a check asks for. One that is full or silent has not."""
    is_denial = cause_of(problem).startswith((UNEXPECTED, "status")) and not shows_life(problem)
    return bool(check and is_denial and check.selects_role)


def is_failed_login(check: Check, problem: str) -> bool:
    """Return whether a server may count a check with this result like a wrong password. It may even have passed."""
    if not problem:
        return check.protocol == "mysql" and not check.user
    return bool(re.search(r"Access denied|MySQL delays|the answer is 401", problem))


def cause_of(reason: str) -> str:
    """Name the cause in a few fixed words.

    `reason` is a problem from gale/net/probe.py, possibly within a longer text. It has to be parsed, because the
    reasons of gale-node and those in the log are only text.
    """
    if UNEXPECTED in reason:  # The rest quotes the server, and may contain any words.
        return UNEXPECTED
    if status := re.search(r"the answer is (\d{3})", reason):
        return f"status {status[1]}"
    return next((cause for cause, pattern in _CAUSES if re.search(pattern, reason)), "check failed")
