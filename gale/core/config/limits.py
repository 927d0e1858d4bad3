"""Reads the keys that limit a service's connections, and represents the limits that the packet path enforces."""

import re
from dataclasses import dataclass
from ipaddress import IPv6Network

from gale.core.config.keys import duration, duration_text, number
from gale.core.config.networks import AccessList, networks

REFUSE, REPORT = "refuse", "report"  # values of `on_limit`
LIMIT_KEYS = ("max_connections", "client_max_connections", "client_max_rate")  # These name the limits in all output.
CONNECTIONS_MAX = 1_000_000
PERIOD_MAX_MS = 3_600_000
EXEMPT_MAX = 1_000
CLIENT_PREFIX6 = 64  # An IPv6 client is a network of this size, because one machine can use all of its addresses.

connection_limit = number(1, CONNECTIONS_MAX)


def rate_of(text: str) -> tuple[int, int]:
    """Return the connections and the milliseconds of a rate such as "30/3s" or "10/s". Raises ValueError."""
    if match := re.fullmatch(r"([0-9]{1,7})/([0-9]{0,7})(ms|s|m|h)", text):
        connections, period_ms = int(match[1]), duration((match[2] or "1") + match[3])
        if 1 <= connections <= CONNECTIONS_MAX and 100 <= period_ms <= PERIOD_MAX_MS:
            return connections, period_ms
    raise ValueError(
        f'write 1 to {CONNECTIONS_MAX} connections in "100ms" to "1h", such as "30/3s" for ten a second and 30 at once'
    )


def read_rate(value: object) -> str:
    """Read a rate, and return it in its shortest form. A plain number is a rate for one second."""
    connections, period_ms = rate_of(f"{value}/s" if type(value) is int else str(value))
    return f"{connections}/{duration_text(period_ms)}"


def exempt_networks(value: object) -> tuple[str, ...]:
    return networks(value, EXEMPT_MAX)


def client_network(text: str) -> str:
    """Widen an IPv6 address or a small network to the /64 that counts as one client."""
    if ":" in text and (parsed := IPv6Network(text)).prefixlen > CLIENT_PREFIX6:
        return str(parsed.supernet(new_prefix=CLIENT_PREFIX6))
    return text


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits holds a service's limits, except for the maximum of each member. 0 stands for no limit."""

    burst: int  # A client may open this many connections at once, and as many in each period.
    period_ms: int
    client_connections: int
    has_maxima: bool  # Some members have a maximum.
    exempt: AccessList | None  # It allows the exempt clients.
    is_enforced: bool

    @property
    def counts_open(self) -> bool:
        """Return whether the service's open connections have to be counted."""
        return bool(self.client_connections or self.has_maxima)
