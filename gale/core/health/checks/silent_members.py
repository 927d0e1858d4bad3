"""Keeps the connections of a member that has fallen silent, as long as its clients have nowhere else to go.

A reset helps only a client that can reconnect to another member, and a silent server may just be paused for a snapshot.
So without `on_failure`, such a member keeps its open flows. They end after WAIT_MS, when another member is healthy, or
when a database answers with the wrong role. After any other answer, live_machines.py keeps them. For the first
`checks_timeout` of the wait, a member without gale-node also keeps its slots, so that new clients are served the moment
that a short pause ends.

Members that fall silent together fail one after the other. The log cannot tell that the next one is silent already, so
each load balancer decides by its own checks, and changes only its own view. A backup that is silent too therefore
neither ends the wait nor gets the slots.
"""

from dataclasses import dataclass, field, replace
from functools import cache

from gale.core.forwarding.view import View, ipv6_table
from gale.core.health.checks.causes import NO_ANSWER, cause_of
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import DOWN, ClusterState, Node, Phase
from gale.core.state.on_failure import MACHINE, Awaited, member_endpoints

WAIT_MS = 60_000
REVIEWED_PER_MS = 10  # This limits the work while thousands of members are silent.


@dataclass(slots=True)
class _Wait:
    """A _Wait is the time for which one service keeps the flows of its silent members."""

    until_ms: int
    peers: frozenset[int]  # These served together before the wait. Any other owner that answers may be a new primary.
    members: dict[int, tuple[str, str]] = field(default_factory=dict)  # the node's name and the check's key, by number
    were_silent: set[int] = field(default_factory=set)  # This includes members that have not failed, or are back.
    slots: dict[str, bytes] = field(default_factory=dict)  # the service's last tables that one of the peers owned
    slot_owners: frozenset[int] = frozenset()
    slots_until_ms: int = 0


def _owners(view: View, tables: set[str]) -> frozenset[int]:
    return frozenset[int]().union(*map(view.owners, tables))


class SilentMembers:
    """SilentMembers tracks the failed members whose flows this load balancer keeps."""

    def __init__(self, me: str, health: HealthTracker) -> None:
        self._me = me
        self._health = health
        self._view: View | None = None
        self._shared: object = None
        self._waits: dict[str, _Wait] = {}  # by service
        self._review_at_ms = 0
        self.awaited: Awaited = {}
        self.slots: dict[str, bytes] = {}

    def view(self, state: ClusterState) -> View:
        """Return the state's view with what the silent members keep."""
        view = state.view(self.awaited)
        return replace(view, slots={**view.slots, **self.slots})

    def update(self, state: ClusterState, view: View, now_ms: int) -> None:
        """Update `awaited` and `slots`. `view` is the state's own, and is the same object until it changes."""
        if view is not self._view:
            self._add_failed_members(state, view, now_ms)
            for wait in self._waits.values() if state.shared is not self._shared else ():
                wait.slots_until_ms = 0  # The owners may no longer be members.
            self._view, self._shared = view, state.shared
        elif now_ms < self._review_at_ms:
            return
        awaited: dict[str, set[tuple[str, int]]] = {}
        self.slots = {}
        for service, wait in list(self._waits.items()):
            self._review(state, service, wait, now_ms)
            if now_ms >= wait.until_ms or not wait.members:
                del self._waits[service]
                continue
            if now_ms < wait.slots_until_ms and wait.slot_owners <= wait.members.keys():
                self.slots |= {} if wait.peers & state.slot_owners(service) else wait.slots
            for number, (name, _) in wait.members.items():
                awaited.setdefault(name, set()).add((service, number))
        self.awaited = awaited
        self._health.awaited_nodes = awaited.keys()
        self._review_at_ms = now_ms + sum(map(len, awaited.values())) // REVIEWED_PER_MS

    def _add_failed_members(self, state: ClusterState, view: View, now_ms: int) -> None:
        """Add the silent members whose flows the new view would end, or who were the last to own slots.

        After a start, add those of the services without a member, for which the previous gale-lb may have waited.
        """
        before = self._view
        lost = set[int]().union(*view.failed.values(), before.nodes.keys() - view.nodes.keys() if before else ())
        former_owners = cache(lambda name: _owners(before, {name, ipv6_table(name)}) if before else ())
        for node in state.nodes.values():
            is_recent = not before and node.phase is Phase.FAILED and state.clock_ms - node.since_ms < WAIT_MS
            if lost.isdisjoint(node.numbers) and not (is_recent or node.refusing):
                continue
            for service, number, _, key, _ in member_endpoints(state.shared, node):
                name = service.name
                was_last = not state.slot_owners(name) and number in former_owners(name)
                if key is None or service.on_failure or (view.has_flows(name, number) and not was_last):
                    continue
                had_flows = before.has_flows(name, number) if before else not state.slot_owners(name)
                if had_flows and self._is_silent(node, key, now_ms):
                    tables = before.slots.keys() & {name, ipv6_table(name)} if before else set()
                    wait = self._waits.get(name) or _Wait(now_ms + WAIT_MS, _owners(before or view, tables))
                    self._waits[name] = wait
                    wait.members[number] = node.info.id, key
                    wait.were_silent.add(number)
                    if before and node.info.agentless and not (wait.slots or wait.peers & state.slot_owners(name)):
                        wait.slots = {table: before.slots[table] for table in tables}
                        wait.slot_owners = _owners(before, tables)
                        wait.slots_until_ms = now_ms + state.shared.health.checks_timeout_ms

    def _review(self, state: ClusterState, service: str, wait: _Wait, now_ms: int) -> None:
        """Drop the members that are no longer just silent, and shorten the wait if another member serves."""
        for number, (name, key) in list(wait.members.items()):
            node = state.nodes.get(name)
            is_gone = node is None or number not in node.numbers or node.phase in (Phase.BANNED, Phase.LEFT)
            is_demoted = any(self._health.is_demoted(state, (name, check)) for check in {MACHINE, key})
            is_back = node and node.phase.forwards and number not in state.failed.get(service, ())
            if is_gone or is_demoted or is_back:
                del wait.members[number]
            elif node and (node.wants_drain or self._causes(node, key, now_ms) - {NO_ANSWER}):
                wait.slots_until_ms = 0 if number in wait.slot_owners else wait.slots_until_ms
        owners = state.slot_owners(service)
        for member in state.members_of(state.shared.by_name[service]) if owners else ():
            if member.node is None or member.number not in owners:
                continue
            if self._is_silent(member.node, member.key, now_ms):
                wait.were_silent.add(member.number)
            elif member.number in wait.peers and member.number in wait.were_silent:  # The others may return too.
                wait.until_ms = min(wait.until_ms, now_ms + state.shared.health.checks_timeout_ms)
            else:
                wait.until_ms = now_ms
                return

    def _is_silent(self, node: Node, key: str, now_ms: int) -> bool:
        if causes := self._causes(node, key, now_ms):
            return causes == {NO_ANSWER}
        return self._me in node.checks and not self._health.detector.is_heard(node.info.id, now_ms)

    def _causes(self, node: Node, key: str, now_ms: int) -> set[str]:
        """Return why the checks of a member and of its node fail, here and according to the log."""
        reasons = [self._health.health_of((node.info.id, check), now_ms).reason for check in {MACHINE, key}]
        if key in node.results and node.results[key].result == DOWN:
            reasons.append(node.results[key].reason)
        return {cause_of(reason) for reason in reasons if reason}
