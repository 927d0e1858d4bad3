"""Sorts the reasons of failed checks into a few causes, for decisions and for the labels of metrics."""

import re

REFUSED, NO_ANSWER = "connection refused", "no answer"
UNEXPECTED = "unexpected answer"
_CAUSES = (
    (REFUSED, r"Connection refused|\[Errno 111\]"),
    (NO_ANSWER, r"no answer within|timed out|No route to host|unreachable"),
    ("command failed", r"ended with code|no such command"),
    ("tls", r"no TLS|certificate is refused"),
)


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
