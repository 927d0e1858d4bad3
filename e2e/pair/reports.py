"""Checks what the machines of a pair report about the time in which one of them was alone."""

import re
from collections.abc import Sequence

from tests.support.machines import Machine
from tests.support.waiting import until


def await_no_impact(machine: Machine, *, quorum: bool) -> None:
    def wrong() -> str | None:
        status = machine.ctl.json("status", code=(0, 1))
        return None if (status["impact"], status["quorum"]) == ("none", quorum) else machine.ctl("status", code=None)

    until(wrong, within_s=10, pause_s=1)


def assert_events(machine: Machine, *stories: Sequence[str]) -> None:
    """Require that after the loss of the quorum, a machine's events match each story's patterns in order."""
    events = machine.ctl.json("events --last 0")
    lines = [f"{event['subject']}: {event['after']}: {event['cause']}" for event in events]
    for story in stories:
        later = iter(lines)
        for pattern in ("quorum: lost", *story):
            assert any(re.match(pattern, line) for line in later), "\n".join(
                [f"{machine.name} lacks {pattern}", *lines]
            )
