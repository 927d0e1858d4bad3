"""Compares the timestamps in the maps, which are the kernel's jiffies in 32 bits."""

JIFFIES_MODULUS = 1 << 32
"""Timestamps are jiffies modulo this number."""
LEAD = 1 << 16  # A timestamp may be ahead of `now` by this many jiffies, like CLOCK_LEAD in bpf/flows/flow.h.


def age(moment: int, now: int) -> int:
    """Return the jiffies between two timestamps, also across a wrap. A moment just after `now` has the age 0."""
    return ticks if (ticks := (now - moment) % JIFFIES_MODULUS) < JIFFIES_MODULUS - LEAD else 0
