"""Turns a seed into the order of the events at the site with BGP."""

import random

from e2e.day.bgp.events import CHANGES
from e2e.day.events import QUIET
from e2e.day.rules import LONG_STRETCH_S
from e2e.day.schedule import Step

IDLE_S = 70.0  # gale's longest timer after a slot has moved is forwarding.learning_time, which is a minute.
SHUFFLED = (
    *("deployment", "reload", "reboot", "follower_death", "leader_snapshot", "server_snapshot", "stalled_disks"),
    *("busy_neighbour", "dead_switch_port", "follower_group", "death", "night"),
    *("rehash", "routing_restart", "no_routing", "silent_uplink", "leader_pause"),
    *("new_server", "weight_with_rehash", "server_drain_with_death", "agent_stop", "agent_stop_with_rehash"),
    "weight_with_death",
)


def step(name: str) -> Step:
    """Return an event with its usual length."""
    if name.startswith(tuple(CHANGES)):
        return Step(name, IDLE_S)
    return Step(name, LONG_STRETCH_S) if name in QUIET else Step(name)


def plan(seed: int) -> list[Step]:
    """Return the whole day. The fourth machine joins late, because the site is meant to have three."""
    names = random.Random(seed).sample(SHUFFLED, len(SHUFFLED))
    return list(map(step, ("upgrade", "quiet", *names, "fourth_machine", "new_server_with_death", "wake", "quiet")))
