"""Decides when a limit refuses so many different clients that an operator has to act.

Refusing one greedy client is what a limit is for. A limit that keeps refusing many is too low, or the service is too
small. A full service that admits nobody is a problem too, even if one proxy stands for all its clients.

Another load balancer would refuse them too, so the problem blocks neither readiness nor addresses.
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
        self._stalled_since_ms: dict[tuple[str, int], int] = {}  # by service, and its count of admitted connections

    def observe(
        self, clients: Mapping[tuple[str, str], Collection[str]], opened: Mapping[str, int], now_ms: int
    ) -> list[Condition]:
        """Return the problems, given the clients that were refused recently by service and limit.

        Limits that only report must be left out. `opened` counts the admitted connections of each service whose
        max_connections has refused somebody.
        """
        self._since_ms = {
            (service, limit): self._since_ms.get((service, limit), now_ms)
            for (service, limit), refused in sorted(clients.items())
            if len(set(refused)) >= _MANY_AND_REMEDY[limit][0]
        }
        self._stalled_since_ms = {key: self._stalled_since_ms.get(key, now_ms) for key in sorted(opened.items())}
        due_ms = now_ms - BEGINS_AFTER_MS
        problems = {key: _problem(*key) for key, since_ms in self._since_ms.items() if since_ms <= due_ms}
        stalled = (service for (service, _), since_ms in self._stalled_since_ms.items() if since_ms <= due_ms)
        return list((problems | {(service, "max_connections"): _stalled(service) for service in stalled}).values())


def _stalled(service: str) -> Condition:
    message = f"service {service} has admitted no connection for over a minute, because of its max_connections"
    remedy = "check whether its servers hang, or else add members or raise the limit"
    return LIMIT_REFUSES.because(message, remedy, subject=f"{service} max_connections")


def _problem(service: str, limit: str) -> Condition:
    many, remedy = _MANY_AND_REMEDY[limit]
    message = f"{limit} of service {service} has been refusing {many} or more clients for over a minute"
    return LIMIT_REFUSES.because(message, remedy, subject=f"{service} {limit}")
