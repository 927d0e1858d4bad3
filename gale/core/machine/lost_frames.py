"""Decides what follows when an interface loses frames that gale has already forwarded.

A full queue is only reported, because TC has even less capacity. A driver that refuses frames from XDP gets them
through TC from then on. Drivers also refuse frames while they are reconfigured, so a refusal counts only if it is
repeated on a link that has stayed up, and XDP is tried again whenever the link has changed. The verdict
NO_HEADROOM is followed in the same way. No packet can cause it on a sound card, since gale adds at most 108 bytes.

`vmxnet3` and `st_gmac` do not report a full queue for XDP_TX. Nothing is counted while gale-lb is stopped.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from gale.core.machine.drivers import LITTLE_HEADROOM

REFUSED, QUEUE_FULL, LINK_DOWN, TOO_BIG, DROPPED = "refused", "queue_full", "link_down", "too_big", "dropped"
"""These are the causes. The last one stands for the kernel's statistics of an interface, which cover all senders."""
NO_HEADROOM = "no_headroom"
_FAULTS = {REFUSED: "has refused frames from XDP", NO_HEADROOM: LITTLE_HEADROOM}

LASTING_MS = 900  # Losses count as lasting once they were seen this far apart, which takes two polls.
FORGOTTEN_MS = 30_000  # A streak ends after this long without a loss, unless it has caused a fallback.
REPORTED_PER_S = 10  # Fewer losses than this, other than refusals, are only counted.

Key = tuple[str, str]  # an interface and a cause


@dataclass(frozen=True, slots=True)
class Streak:
    """A Streak is a run of losses with one cause. `link` changes when the interface is reset or reconfigured."""

    link: object
    first_ms: int
    last_ms: int
    frames: int

    @property
    def is_lasting(self) -> bool:
        return self.last_ms - self.first_ms >= LASTING_MS


def next_streaks(
    streaks: Mapping[Key, Streak], lost: Mapping[Key, int], links: Mapping[str, object], now_ms: int
) -> dict[Key, Streak]:
    """Add the frames that were lost since the last call. `links` has the interfaces that are up now."""
    result = {
        (name, cause): streak
        for (name, cause), streak in streaks.items()
        if links.get(name) == streak.link
        and (now_ms - streak.last_ms < FORGOTTEN_MS or (cause in _FAULTS and streak.is_lasting))
    }
    for (name, cause), frames in lost.items():
        if frames > 0 and name in links and cause != LINK_DOWN:
            old = result.get((name, cause), Streak(links[name], now_ms, now_ms, 0))
            result[name, cause] = Streak(old.link, old.first_ms, now_ms, old.frames + frames)
    return result


def fallbacks(streaks: Mapping[Key, Streak], fault: str) -> dict[str, str]:
    """Return the interfaces that need TC because of REFUSED, or of NO_HEADROOM, each with the reason."""
    refusing = (name for (name, cause), streak in streaks.items() if cause == fault and streak.is_lasting)
    return {name: f"the driver of {name} {_FAULTS[fault]}" for name in refusing}


def overloaded(streaks: Mapping[Key, Streak]) -> set[str]:
    """Return the interfaces that keep losing frames for another reason than a refusal."""
    return {
        name
        for (name, cause), streak in streaks.items()
        if cause not in _FAULTS and streak.is_lasting
        if 1_000 * streak.frames >= REPORTED_PER_S * (streak.last_ms - streak.first_ms)
    }
