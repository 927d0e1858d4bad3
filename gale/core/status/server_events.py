"""Shows people one event when a whole server fails, and one when it returns.

The state records an event for the node, and one for each check of its members. These come seconds apart, and in any
order. A member's events are left out only if the node has failed at about that time, and if the member returns with it.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from gale.core.state.cluster_state import Phase, Transition
from gale.core.steps import Steps

FAILS_WITHIN_MS = 6_000
"""A node's failure explains those of its members in this time before it. `events --follow` delays them for as long."""
RETURNS_WITHIN_MS = 20_000
"""A member that returns later than this after its node has a fault of its own."""
_CHECK = re.compile(r"its check for (.*?) says (?:up|down)\b")


@dataclass(slots=True)
class _Server:
    """A _Server has the events of one node's members that are held back."""

    held: list[Transition] = field(default_factory=list)
    failing: set[str] = field(default_factory=set)  # `held` has a failure in these services, but no recovery.
    until_ms: float = 0  # Then `held` is shown after all. It is infinite while the node is down.
    has_failed: bool = False  # The node's own failure explains `held`.


class ServerEvents:
    """ServerEvents decides which events people see. It gets them one by one, so that it can also follow new ones."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}

    def add(self, event: Transition) -> list[Transition]:
        """Return the events to show now, which may include earlier ones."""
        kind, _, name = event.subject.partition(" ")
        if kind not in ("node", "member"):
            return [event]
        if event.before.startswith("node "):  # It was renamed.
            return [*self._release(event.before.removeprefix("node ")), event]
        overdue = self._release(name) if name in self._servers and self._servers[name].until_ms < event.time_ms else []
        return overdue + (self._add_of_node if kind == "node" else self._add_of_member)(name, event)

    def due(self, now_ms: float) -> list[Transition]:
        """Return the events that were held back in vain. `now_ms` is the cluster's time."""
        names = [name for name, server in self._servers.items() if server.until_ms < now_ms]
        return [event for name in names for event in self._release(name)]

    def _add_of_node(self, name: str, event: Transition) -> list[Transition]:
        server = self._servers.get(name)
        if event.after in (Phase.FAILED, Phase.BANNED) and not event.cause.startswith("an operator"):
            server = self._servers.setdefault(name, _Server())
            server.until_ms, server.has_failed = inf, True
        elif server and server.until_ms == inf and event.after in (Phase.LEFT, "forgotten"):
            del self._servers[name]
        elif server and server.until_ms == inf and event.after in (Phase.JOINING, Phase.ROUTING, Phase.DRAINING):
            server.until_ms = event.time_ms + RETURNS_WITHIN_MS
        elif server and not server.has_failed:  # Keep the order of this server's events.
            return [*self._release(name), event]
        return [event]

    def _add_of_member(self, name: str, event: Transition) -> list[Transition]:
        server, services = self._servers.get(name), _services(event)
        if services and event.after == Phase.FAILED:
            # A failure after the node's return is a new one.
            earlier = self._release(name) if server and server.has_failed and server.until_ms < inf else []
            server = self._servers.setdefault(name, _Server(until_ms=event.time_ms + FAILS_WITHIN_MS))
            server.held.append(event)
            server.failing |= services
            return earlier
        if not (server and server.has_failed and services):
            return [*self._release(name), event]
        is_folded = services <= server.failing
        server.held += [event] * is_folded
        server.failing -= services
        if not server.failing:
            server.held.clear()
        return [] if is_folded else [event]

    def _release(self, name: str) -> list[Transition]:
        """Return the failures from which members have not recovered, and any recoveries that correct these."""
        server = self._servers.pop(name, _Server())
        failures = [event for event in server.held if event.after == Phase.FAILED and _services(event) & server.failing]
        named = set[str]().union(*map(_services, failures))
        recoveries = [event for event in server.held if event.after != Phase.FAILED and _services(event) & named]
        return sorted(failures + recoveries, key=server.held.index)


def _services(event: Transition) -> set[str]:
    check = _CHECK.match(event.cause)
    return set(re.split(", | and ", check[1])) if check else set()


def fold_server_events(events: Iterable[Transition], folder: ServerEvents | None = None) -> Steps[list[Transition]]:
    """Return the events that people see, oldest first. Pass `folder` to go on with later events."""
    folder, shown = folder or ServerEvents(), list[Transition]()
    for event in events:
        shown += folder.add(event)
        yield
    return sorted((*shown, *folder.due(inf)), key=lambda event: event.sequence)
