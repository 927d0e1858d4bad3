"""Shortens long lists for messages: the first few items are named, and the others are counted.

Some of these texts become events in the replicated state, so their wording must not change.
"""

from collections.abc import Sequence


def abridged(lines: Sequence[str], most: int, what: str = "") -> list[str]:
    """Return the first `most` lines, and one more that counts the others, such as "and 4 more services"."""
    if len(lines) <= most:
        return list(lines)
    return [*lines[:most], f"and {len(lines) - most} more {what}".rstrip()]


def join_some(names: Sequence[str], most: int = 10, separator: str = ", ") -> str:
    """Join names into a phrase such as "a, b, c and 4 more". The phrase for no names is "none"."""
    shown = abridged(names, most)
    return " ".join([separator.join(shown[:most]), *shown[most:]]) or "none"


def counted(count: int, noun: str) -> str:
    """Return words such as "no problems", "1 problem" or "1,200 problems"."""
    return f"1 {noun}" if count == 1 else f"{f'{count:,}' if count else 'no'} {noun}s"
