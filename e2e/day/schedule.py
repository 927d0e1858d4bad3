"""Turns a seed and a length into the order of a day's events. The names are those of the functions in events.py."""

import random
from typing import NamedTuple


class Step(NamedTuple):
    """A Step is an event. `seconds` is the length of those that can have any length."""

    event: str
    seconds: float = 10.0


MAINTENANCE = "wake download reboot reboot"
"""The address moves away and back, while connections are idle that have been used since they were replicated."""
SHORT_DAY = (MAINTENANCE, "deployment", "reload", "server_snapshot", "stalled_disks", "standby_group_with_client")
WITHOUT_RESTARTS = (
    *("deployment", "reload", "stalled_disks", "busy_neighbour", "dead_switch_port"),
    *("server_snapshot", "holder_snapshot", "standby_snapshot", "pair_snapshot"),
    *("standby_group", "standby_group_with_client", "holder_group"),
)
EVERYTHING = (*WITHOUT_RESTARTS, MAINTENANCE, "death", "standby_death", "standby_group_reboot")
EVENT_S = 19  # An event takes about this long on average.
SHORT_MINUTES, MINUTES_PER_ROUND = 4, 15


def plan(minutes: float, seed: int) -> list[Step]:
    """Return rounds of shuffled events, with quiet stretches that fill the time.

    The last of several rounds restarts nothing, so that a leak has time to show.
    """
    chance = random.Random(seed)

    def shuffled(groups: tuple[str, ...]) -> list[str]:
        return [*" ".join(chance.sample(groups, len(groups))).split(), "wake"]

    if minutes <= SHORT_MINUTES:
        return [Step(name) for name in ("quiet", *shuffled(SHORT_DAY))]
    names = ["upgrade", "quiet"]
    rounds = max(1, int(minutes // MINUTES_PER_ROUND))
    for number in range(rounds):
        is_last = 0 < number == rounds - 1
        names += [*shuffled((*WITHOUT_RESTARTS, "quiet") if is_last else (*EVERYTHING, "night")), "quiet"]
    names.append("wake")
    stretches = [name for name in names if name in ("quiet", "night")]
    quiet_s = max(10, (60 * minutes - EVENT_S * (len(names) - len(stretches))) / len(stretches))
    return [Step(name, quiet_s) if name in stretches else Step(name) for name in names]
