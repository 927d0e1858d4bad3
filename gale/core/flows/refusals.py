"""Decides when a limit refuses so many different clients that an operator has to act.

Refusing one greedy client is what a limit is for. A limit that keeps refusing many is too low, or the service is too
small. Another load balancer would refuse them too, so the problem blocks neither readiness nor addresses.
"""

from collections.abc import Collection, Mapping

from gale.core.conditions import Condition

LIMIT_REFUSES = Condition("refused clients")
BEGINS_AFTER_MS = 60_000
"""A limit is reported once it has had many recently refused clients at every look for this long."""

_FOR_CLIENTS = "raise it, or add proxies and offices to exempt_clients"
_MANY_AND_REMEDY = {
    "max_connections": (2, "add members, or raise it if the servers can take more"),  # A database has few clients.
    "client_max_connections": (10, _FOR_CLIENTS),
    "client_max_rate": (10, _FOR_CLIENTS),
}


class RefusalWatch:
    """A RefusalWatch remembers since when each limit of each service has been refusing many clients."""

    def __init__(self) -> None:
        self._since_ms: dict[tuple[str, str], int] = {}

    def observe(self, clients: Mapping[tuple[str, str], Collection[str]], now_ms: int) -> list[Condition]:
        """Return the problems, given the clients that were refused in the last ten seconds by service and limit.

        Limits that only report must be left out.
        """
        self._since_ms = {
            (service, limit): self._since_ms.get((service, limit), now_ms)
            for (service, limit), refused in sorted(clients.items())
            if len(set(refused)) >= _MANY_AND_REMEDY[limit][0]
        }
        return [_problem(*key) for key, since_ms in self._since_ms.items() if now_ms - since_ms >= BEGINS_AFTER_MS]


def _problem(service: str, limit: str) -> Condition:
    many, remedy = _MANY_AND_REMEDY[limit]
    message = f"{limit} of service {service} has been refusing {many} or more clients for over a minute"
    return LIMIT_REFUSES.because(message, remedy, subject=f"{service} {limit}")
