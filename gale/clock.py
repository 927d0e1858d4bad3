"""Implements gale.contracts.Clock with this machine's clocks."""

import time


class SystemClock:
    """The SystemClock reads the time of day once, at the start, and then follows the monotonic clock.

    Setting the system clock afterwards therefore does not change when bans end.
    """

    def __init__(self) -> None:
        self._offset_ms = time.time_ns() // 1_000_000 - self.monotonic_ms()

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        return self._offset_ms + self.monotonic_ms()
