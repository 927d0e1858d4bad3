"""Runs `node.weight_command` at intervals, and takes the node's weight from its output."""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress

import structlog

from gale.core.admin.admin_commands import WEIGHT_MAX
from gale.core.conditions import Condition, Severity
from gale.core.text.redaction import program_of
from gale.net.subprocesses import first_line
from gale.runtime.conditions import ConditionTracker

log = structlog.get_logger()

EVERY_S = 5.0
WITHIN_S = 4.0
LEAST_CHANGE = 0.1
"""A weight is only reported if it differs from the last one by this fraction, because each change moves slots."""
NO_WEIGHT = Condition("weight", severity=Severity.NOTICE, event="no weight from the command, the last one stays")


def weight_of(line: str, configured: int) -> int:
    """Parse a weight such as "30", or "75%", which is relative to the configured weight. Raises ValueError."""
    match = re.match(r"\s*([0-9]{1,4})(%?)(?:\s|$)", line)
    weight = int(match[1]) if match else 0
    if match and match[2] and weight:
        weight = max(1, round(configured * weight / 100))
    if not 1 <= weight <= WEIGHT_MAX:
        # Only a number is quoted, because any other output may be a usage message that repeats a password.
        printed = match[0].strip() if match else "no number"
        raise ValueError(f'it printed {printed}: a weight is 1 to {WEIGHT_MAX}, or a percentage such as "75%"')
    return weight


class WeightCommand:
    """A WeightCommand calls `on_change` with each new weight, and with None when the configured one applies."""

    def __init__(self, command: tuple[str, ...], configured: int, on_change: Callable[[int | None], None]) -> None:
        self._on_change = on_change
        self._changed = asyncio.Event()
        self._conditions = ConditionTracker()
        self._weight: int | None = None
        self.use(command, configured)

    def use(self, command: tuple[str, ...], configured: int) -> None:
        """Switch to a new command and configured weight, and run the command at once."""
        self._command = command
        self._configured = configured
        self._changed.set()

    async def run(self) -> None:
        """Run the command regularly until cancelled. If it fails, the last weight stays in effect."""
        while True:
            self._changed.clear()
            if self._command:
                await self._ask()
            elif self._weight is not None:
                self._weight = None
                self._on_change(None)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), EVERY_S if self._command else None)

    async def _ask(self) -> None:
        """Run the command once, and report its weight if that has changed enough."""
        try:
            weight = weight_of(await first_line(self._command, WITHIN_S), self._configured)
        except ValueError as error:
            self._conditions.report(NO_WEIGHT.because(str(error), command=program_of(self._command)))
            return
        self._conditions.clear(NO_WEIGHT)
        before = self._weight or self._configured
        if self._weight is None or abs(weight - before) >= LEAST_CHANGE * before:
            self._weight = weight
            self._on_change(weight)
            if weight != before:
                log.info("weight changed", command=program_of(self._command), before=before, weight=weight)
