"""Describes services for the status page: a summary of each one, and the members and settings of a chosen one."""

import heapq
from collections.abc import Mapping, Sequence, Set
from dataclasses import asdict
from itertools import chain
from typing import Any

from gale.contracts import PastStatistics
from gale.core.changes.owners import owner_of
from gale.core.config.server_names import normalised, patterns_for
from gale.core.config.shared_config import Service
from gale.core.state.cluster_state import ClusterState
from gale.core.status.services import MemberRow, ServiceRows
from gale.core.status.terms import STANDBY, ServiceRow, urgency
from gale.core.text.host_port import with_port
from gale.runtime.runner import in_slices
from gale.types import NO_USAGE, Counters, LocalStatus, OpenConnections, Traffic
from gale.web.page_traffic import ClusterTraffic

OUT_MAX = 5
MEMBERS_MAX = 100
TOTALS_SINCE = (0, 9)  # An older load balancer reports no totals of members, which would look like zero.
ROW_NAMES_MAX, NAMES_MAX = 3, 100  # A service's row has this many server names, and its details this many.
HIDDEN_KEYS = frozenset(
    ("addresses", "port", "ports", "protocols", "server_names", "nodes", "more_nodes", "allow", "deny", "check")
) | {"exempt_clients"}
"""These keys are not among the settings. The page shows them elsewhere, or they are not for every visitor."""


class PageServices:
    """PageServices adds traffic and settings to the core's description of the services of one snapshot."""

    def __init__(
        self,
        state: ClusterState,
        local: LocalStatus,
        counters: Counters,
        opened: OpenConnections,
        rows: ServiceRows,
        holds: Mapping[str, Set[str]],
        traffic: ClusterTraffic,
    ) -> None:
        self._state = state
        self._local = local
        self._counters = counters
        self._opened = opened
        self._rows = rows
        self._traffic = traffic
        self._holds = holds  # This has the floating addresses of each load balancer.

    def summary(self, service: Service, words: Sequence[str] = ()) -> tuple[ServiceRow, dict[str, Any]]:
        """Return the health of one service, and its row on the page. The visitor searches for `words`."""
        found = {word: name for word in words if (name := _server_name_for(service, word))}
        names = dict.fromkeys((*found.values(), *service.server_names[:ROW_NAMES_MAX]))
        health, unused = self._rows.summary(service)
        out = [row for row in unused if row.state != STANDBY][:OUT_MAX]
        holders = self._holders(service)
        return health, {
            "name": service.name,
            "addresses": service.addresses,
            "held_by": [lb for lb in holders if lb and lb != self._local.address],
            "holders": holders,
            "cluster_traffic": None if self._is_unseen(holders) else self._traffic.service(service.name),
            "nodes": health.in_use,
            "standby": health.states.get(STANDBY, 0),
            "states": list(health.states.items()),
            "at_limit": self._local.limits.get(service.name, NO_USAGE).full_members,
            "port": service.port,
            "ports": service.ports,
            "protocols": service.protocols,
            "server_names": list(names)[:ROW_NAMES_MAX],
            "server_name_count": len(service.server_names),
            "found_words": list(found),
            "mode": service.mode,
            "owner": owner_of(self._state, f"service {service.name}"),
            "out": [f"{row.member.name} {row.state}" for row in out],
            "remarks": [f"{row.member.name}: {row.reason}" for row in out if row.reason],
            "failed": len(self._rows.failed(service)),
            "failures": [{"member": member, "reason": reason} for member, reason in health.failures.items()],
            "unanswered": self._local.unanswered.get(service.name, ""),
            "open": self._opened.services.get(service.name),
            **asdict(self._counters.services.get(service.name, Traffic())),
        }

    async def details(self, name: str, statistics: PastStatistics | None) -> dict[str, Any] | None:
        """Return the settings of a service and up to MEMBERS_MAX members, failed ones first, or None if it is gone."""
        service = self._state.shared.by_name.get(name)
        if service is None:
            return None
        rows = [row async for row in in_slices(self._rows.members(service))]
        first = heapq.nsmallest(MEMBERS_MAX, rows, key=lambda row: (urgency(row.state), row.member.name))
        return {
            "name": name,
            "settings": {key: text for key, text in service.pairs.items() if key not in HIDDEN_KEYS},
            "server_names": service.server_names[:NAMES_MAX],
            "found": len(rows),
            "members": [self._member(service, row, statistics) for row in first],
            "counted_for_ms": statistics.age_ms if statistics else 0,
        }

    def _member(self, service: Service, row: MemberRow, statistics: PastStatistics | None) -> dict[str, Any]:
        member, opened = row.member, self._opened.members.get(service.name)
        address = member.node.info.address if member.node else ""
        last_check, outages, downtime_ms = statistics.of_member(service.name, member) if statistics else (None, 0, 0)
        is_unseen = self._is_unseen(self._holders(service))
        lacks_totals = is_unseen or self._state.why_unsupported(TOTALS_SINCE)
        return {
            "name": member.name,
            "address": with_port(address, member.port) if address else "",
            "hostnames": self._state.shared.hostnames_by_address.get(address, ()),
            "state": row.state,
            "reason": row.reason,
            "max_connections": member.max_connections,
            "at_limit": self._local.limits.get(service.name, NO_USAGE).is_full(member.number),
            "weight": member.weight,
            "priority": member.priority,
            "open": None if opened is None else opened.get(member.name, 0),
            "cluster_open": None if is_unseen else self._traffic.member_open(service.name, member.name),
            "cluster_totals": None if lacks_totals else self._traffic.member_totals(service.name, member.name),
            "has_agent": bool(member.node and not member.node.info.agentless),
            "last_check": last_check and last_check._asdict(),
            "outages": outages,
            "downtime_ms": downtime_ms,
        }

    def _holders(self, service: Service) -> list[str]:
        """Return the holders of the service's floating addresses. An empty text stands for an address without one."""
        floating = self._state.shared.floating_by_address
        names = {floating[ip].name for ip in service.addresses if ip in floating}
        holders = [lb for lb, held in self._holds.items() if not held.isdisjoint(names)]
        return [*holders, ""] if names.difference(*self._holds.values()) else holders

    def _is_unseen(self, holders: Sequence[str]) -> bool:
        """Return whether a service's traffic may pass through a holder whose figures are missing."""
        missing = self._traffic.missing
        return bool(missing) and any(holder in ("", *missing) for holder in holders)


def _server_name_for(service: Service, word: str) -> str:
    """Return a server name of the service that is, covers or contains the word, or an empty string."""
    names = service.server_names
    matching = (name for name in patterns_for(normalised(word)) if name in names)
    return next(chain(matching, (name for name in names if word in name)), "") if names else ""
