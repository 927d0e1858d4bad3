"""Implements gale.contracts.Clock with this machine's clocks."""

import time


class SystemClock:
    """The SystemClock reads the operating system's clocks. The time of day can be stepped."""

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000
