"""Restores gale-lb's addresses and routes as soon as another program, such as a network manager, removes them."""

from collections.abc import Callable, Sequence

from gale.errors import GaleError
from gale.lb.loop.reconciler import VERIFICATION_FAILED
from gale.linux.host.removals import repair_after_removals
from gale.runtime.conditions import ConditionTracker

Repair = Callable[[], Sequence[str] | None]
"""A Repair returns a line for each thing that it has restored, or None if it cannot run at the moment."""

_SUBJECT = "addresses and routes"


async def keep_host_repaired(
    repairs: Sequence[Repair], record: Callable[[Sequence[str]], object], conditions: ConditionTracker
) -> None:
    """Run the repairs after each removal and pass their lines to `record`, until this is cancelled.

    A repair that fails is tried again, and is a problem in the status until it succeeds.
    """

    async def attempt() -> bool:
        failure, is_postponed = "", False
        for repair in repairs:
            try:
                lines = repair()
            except (GaleError, OSError) as error:
                failure = f"a removed address or route cannot be restored: {error}"
            else:
                is_postponed |= lines is None
                record(lines or ())
        conditions.report(VERIFICATION_FAILED.because(failure, subject=_SUBJECT))
        return not failure and not is_postponed

    await repair_after_removals(attempt)
