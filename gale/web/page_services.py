"""Describes services for the status page: a summary of each one, and the members and settings of a chosen one."""

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from itertools import chain
from typing import Any

from gale.core.services.failed_members import FailedMember
from gale.core.services.owners import owner_of
from gale.core.services.server_names import normalised, patterns_for
from gale.core.services.service import with_port
from gale.core.shared_config import Service
from gale.core.state import ClusterState, MemberState, Phase
from gale.runner import in_slices
from gale.types import Counters, LocalStatus, OpenConnections, Traffic

OUT_MAX = 5
MEMBERS_MAX = 100
ROW_NAMES_MAX, NAMES_MAX = 3, 100  # A service's row has this many server names, and its details this many.
HIDDEN_KEYS = frozenset(
    ("addresses", "port", "ports", "protocols", "server_names", "nodes", "more_nodes", "allow", "deny", "check")
)
"""These keys are not among the settings. The page shows them elsewhere, or they are not for every visitor."""


class ServiceRows:
    """ServiceRows describes the services of one snapshot. `failed` has the failed members of each service."""

    def __init__(
        self,
        state: ClusterState,
        local: LocalStatus,
        counters: Counters,
        opened: OpenConnections,
        failed: Mapping[str, Sequence[FailedMember]],
    ) -> None:
        self._state = state
        self._local = local
        self._counters = counters
        self._opened = opened
        self._failed = failed
        self._backups = [node for node in state.nodes.values() if node.info.backup]

    def summary(self, service: Service, words: Sequence[str] = ()) -> dict[str, Any]:
        """Return the row of one service. `words` are those that the visitor searches for."""
        found = {word: name for word in words if (name := _server_name_for(service, word))}
        names = dict.fromkeys((*found.values(), *service.server_names[:ROW_NAMES_MAX]))
        state, failed = self._state, self._failed.get(service.name, ())
        serving = state.slot_owners(service.name)
        if service.members or service.check or service.drained_nodes or state.shared.nodes:
            members = state.members_of(service)
        else:  # Each member is as healthy as its node, so there is no need to go through thousands of them.
            members = [member for node in self._backups for member in state.members_of(service, node)]
        out = [member for member in members if not member.node or member.state != member.node.phase]
        return {
            "name": service.name,
            "addresses": service.addresses,
            "held_by": self._other_holders(service),
            "nodes": len(serving),
            "standby": sum(_stands_by(member, serving) for member in members),
            "port": service.port,
            "ports": service.ports,
            "protocols": service.protocols,
            "server_names": list(names)[:ROW_NAMES_MAX],
            "server_name_count": len(service.server_names),
            "found_words": list(found),
            "mode": service.mode,
            "owner": owner_of(state, f"service {service.name}"),
            "out": [f"{member.name} {member.state if member.node else 'joining'}" for member in out[:OUT_MAX]],
            "failed": len(failed),
            "failures": [{"member": failure.member, "reason": failure.reason} for failure in failed[:OUT_MAX]],
            "unanswered": self._local.unanswered.get(service.name, ""),
            "open": self._opened.services.get(service.name),
            **asdict(self._counters.services.get(service.name, Traffic())),
        }

    async def details(self, name: str) -> dict[str, Any] | None:
        """Return the settings of a service and up to MEMBERS_MAX members, failed ones first, or None if it is gone."""
        service = self._state.shared.by_name.get(name)
        if service is None:
            return None
        reasons = {failure.member: failure.reason for failure in self._failed.get(name, ())}
        members = self._state.members_of(service)
        known = {member.name for member in members}
        # The log does not know a listed node before it has passed a check.
        members += [MemberState(new, None, 0, 0, 1, 0, None, "unknown") for new in reasons if new not in known]
        ejected = dict(self._local.refusing)
        rows = [self._member(service, member, reasons, ejected) async for member in in_slices(members)]
        ranks = {"failed": 0, "ejected": 0, "healthy": 2, "standby": 3}
        return {
            "name": name,
            "settings": {key: text for key, text in service.pairs.items() if key not in HIDDEN_KEYS},
            "server_names": service.server_names[:NAMES_MAX],
            "found": len(rows),
            "members": heapq.nsmallest(MEMBERS_MAX, rows, key=lambda row: (ranks.get(row["state"], 1), row["name"])),
        }

    def _member(
        self, service: Service, member: MemberState, reasons: Mapping[str, str], ejected: Mapping[int, str]
    ) -> dict[str, Any]:
        state, reason = member.state if member.node else "joining", reasons.get(member.name, "")
        if reason:
            state = "failed"
        elif member.number in ejected:
            state, reason = "ejected", ejected[member.number]
        elif state == Phase.ROUTING:
            state = "standby" if _stands_by(member, self._state.slot_owners(service.name)) else "healthy"
        opened = self._opened.members.get(service.name)
        address = member.node.info.address if member.node else ""
        return {
            "name": member.name,
            "address": with_port(address, member.port) if address else "",
            "hostnames": self._state.shared.hostnames_by_address.get(address, ()),
            "state": state,
            "reason": reason,
            "weight": member.weight,
            "priority": member.priority,
            "open": None if opened is None else opened.get(member.name, 0),
        }

    def _other_holders(self, service: Service) -> list[str]:
        """Return the other load balancers that hold the service's floating addresses, and so get its traffic."""
        floating = self._state.shared.floating_by_address
        held = (self._state.floating.get(floating[ip].name) for ip in service.addresses if ip in floating)
        return sorted({address.holder for address in held if address} - {"", self._local.address})


def _server_name_for(service: Service, word: str) -> str:
    """Return a server name of the service that is, covers or contains the word, or an empty string."""
    names = service.server_names
    matching = (name for name in patterns_for(normalised(word)) if name in names)
    return next(chain(matching, (name for name in names if word in name)), "") if names else ""


def _stands_by(member: MemberState, serving: frozenset[int]) -> bool:
    """Tell whether a member is healthy, but gets no traffic while better ones do."""
    return member.state == Phase.ROUTING and member.number not in serving
