"""Turns the results of [local_check] into the fact by which ranking.py compares the load balancers."""

from enum import IntEnum

STEADY_MS = 60_000
"""A program that has failed must pass for this long before an address moves to it for a minor reason, like `prefer`."""


class Program(IntEnum):
    """A Program is the state of a load balancer's local program. The numbers are sent to other load balancers."""

    UNKNOWN = 0  # The load balancer sends no report, as before 0.7.0.
    PASSES = 1  # It passes its check, or there is no check.
    RECOVERED = 2  # It passes, but has failed within STEADY_MS.
    # There is no result yet, or the last probe has failed but too few before it. Its addresses stay, but it attracts
    # none. So an address does not move when the programs of all machines die at about the same time.
    IN_DOUBT = 3
    FAILS = 4

    @classmethod
    def _missing_(cls, value: object) -> "Program":
        return cls.UNKNOWN  # A later version may know more states.

    @property
    def passes(self) -> bool:
        return self in (Program.PASSES, Program.RECOVERED)

    @property
    def is_steady(self) -> bool:
        """Return whether nothing is known against it."""
        return self <= Program.PASSES


class ProgramHistory:
    """A ProgramHistory counts the results of one check. It fails after `fall` probes, and recovers after `rise`."""

    def __init__(self) -> None:
        self.state = Program.IN_DOUBT
        self._passed = self._failed = 0  # These count consecutive results.
        self._is_up = False
        self._failed_ms: int | None = None

    def record(self, has_passed: bool, now_ms: int, rise: int, fall: int) -> None:
        self._passed, self._failed = (self._passed + 1, 0) if has_passed else (0, self._failed + 1)
        if self._failed >= fall:
            self.state, self._is_up = Program.FAILS, False
        self._is_up |= has_passed and self._passed >= rise
        if self._is_up and has_passed:
            is_steady = self._failed_ms is None or now_ms - self._failed_ms >= STEADY_MS
            self.state = Program.PASSES if is_steady else Program.RECOVERED
        elif self.state is Program.FAILS:
            self._failed_ms = now_ms
        else:
            self.state = Program.IN_DOUBT
