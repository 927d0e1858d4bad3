"""Decides when a SYN flood is reported as having begun and ended.

The packet path decides for each SYN whether it gets a cookie (bpf/splice/syn_flood.c). That can change within one round
trip, for example in a burst of honest clients, which is too short to tell an operator about.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

BEGINS_AFTER_MS = 1_000
"""A flood is reported once a service has had too many half-open connections at every look for this long."""
ENDS_AFTER_MS = 10_000
"""A flood is over after this long without too many. A pulsed attack is therefore reported as one flood."""
SHARED_PORTS = "*"
"""This stands in for the service of all ports at which every service has `server_names`."""


class FloodPeriod(NamedTuple):
    """A FloodPeriod has the first and the latest time at which a service had too many half-open connections."""

    first_ms: int
    last_ms: int

    @property
    def is_flood(self) -> bool:
        return self.last_ms - self.first_ms >= BEGINS_AFTER_MS


def next_floods(before: Mapping[str, FloodPeriod], over_limit: Collection[str], now_ms: int) -> dict[str, FloodPeriod]:
    """Return the period of each service, after a check that has found the services in `over_limit`."""
    floods = {
        service: flood for service, flood in before.items() if flood.is_flood and now_ms - flood.last_ms < ENDS_AFTER_MS
    }
    for service in over_limit:
        floods[service] = FloodPeriod(before[service].first_ms if service in before else now_ms, now_ms)
    return floods
