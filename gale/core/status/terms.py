"""Defines the words in which the status describes members, nodes and load balancers.

gale-ctl applies them to the API's responses. This module must not import the replicated state, which is slow to load.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gale.core.state.phase import Phase
from gale.core.text.listing import join_some

FAILURES_MAX = 5
HEALTHY, STANDBY, FAILED, EJECTED = "healthy", "standby", "failed", "ejected"
FAILING = "failing"  # The member passes its checks and gets new flows, but fails some or all of its clients.
UNREACHABLE, SLOW, IGNORED = "unreachable", "slow", "ignored"
CHECKS, HEARTBEATS = "checks", "heartbeats"  # These are the values of `servers_lost` in a load balancer's status.
SHOWN_STATES = {Phase.ROUTING.value: HEALTHY, STANDBY: "backup"}
_ORDER = ("failed", "banned", "ejected", "failing", "joining", "draining", "left", "routing", "healthy", "standby")


class ServiceRow(NamedTuple):
    """A ServiceRow sums up the health of a service."""

    name: str
    addresses: Sequence[str]
    states: Mapping[str, int]  # This counts the members in each state. Healthy and failing ones get new flows.
    failures: Mapping[str, str]  # This has the reasons of the first few members that have failed or were ejected.
    mode: str
    stays_on: Sequence[str] = ()  # These backups keep the clients although a better member is healthy.
    waits_for: Sequence[str] = ()  # Healthy members get no clients until these have a verdict.

    @property
    def in_use(self) -> int:
        """Return the number of members that get new flows."""
        return self.states.get(HEALTHY, 0) + self.states.get(FAILING, 0)


def members_text(states: Mapping[str, int]) -> str:
    """Count a service's members in words, such as "1 healthy, 2 draining"."""
    others = sorted((state for state, count in states.items() if count and state != HEALTHY), key=urgency)
    return ", ".join(f"{states.get(state, 0):,} {shown_state(state)}" for state in (HEALTHY, *others))


def urgency(state: str) -> int:
    """Return the place of a node's or member's state in a list that begins with what needs attention most."""
    word = state.partition(",")[0]
    if word in _ORDER and ", failed in " not in state:
        return _ORDER.index(word)
    return _ORDER.index("ejected")


def node_state(phase: str, failed_in: Sequence[str], drained: bool) -> str:
    """Describe a node's state in a few words, which begin with a phase.

    A node that has never passed its check stays in the phase "joining", but for people it has failed.
    """
    words = ["failed" if failed_in and phase == Phase.JOINING else phase]
    if failed_in and phase in (Phase.ROUTING, Phase.DRAINING):
        words.append(f"failed in {join_some(failed_in, 3)}")
    if drained and phase != Phase.DRAINING:
        words.append("stays drained")
    return ", ".join(words)


def shown_role(role: str, in_contact: bool) -> str:
    """Return the role for people. A load balancer whose API is late, but which takes part in Raft, is only slow."""
    return SLOW if role == UNREACHABLE and in_contact else role


def serving_role(role: str, has_clients: bool, can_take_over: bool, drained: bool) -> str:
    """Say what a load balancer with this shown role does for clients. One that does not vote is never a standby."""
    if has_clients and role not in (UNREACHABLE, IGNORED):
        return "active"
    if role not in ("leader", "follower"):
        return role
    return "drained" if drained else STANDBY if can_take_over else "not ready"


def shown_state(state: str) -> str:
    """Return the phase or state of a node or member for people. JSON and metrics keep their released words."""
    word, comma, rest = state.partition(", ")
    if word == Phase.ROUTING and rest.startswith("failed in "):
        return rest
    return SHOWN_STATES.get(word, word) + comma + rest
