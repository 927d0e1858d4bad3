"""Reports services that lose new flows, and warns before source ports or the flow table run out.

gale/core/flows/unanswered.py and gale/core/flows/occupancy.py make the decisions.
"""

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import replace
from typing import Protocol

from gale.contracts import Clock
from gale.core.conditions import Condition, Severity
from gale.core.config.shared_config import Service
from gale.core.flows.judgement import ANSWERING_PORTS
from gale.core.flows.occupancy import PORTS_LIMIT, TABLE_LIMIT, Occupancy, helpful_timeout_s
from gale.core.flows.outcomes import Connection
from gale.core.flows.unanswered import (
    MORE_PORTS,
    MORE_ROOM,
    RETRIED,
    SHORTAGES,
    HandshakeCounts,
    HandshakeHistory,
    describe_loss,
)
from gale.core.machine.filter_order import Obstacle, describe_obstacles
from gale.core.steps import Steps
from gale.core.text.listing import abridged, join_some
from gale.lb.loop.feature import Feature
from gale.types import LocalStatus

ROUND_MS = 1_000  # A round starts this often. With many busy services, it may take longer.
NAMED_MAX = 3
UNANSWERED = Condition("answers")
LOST = Condition("lost flows")
UNCERTAIN = Condition("uncertain answers", severity=Severity.WARNING)
SCARCE = Condition("capacity", severity=Severity.WARNING, cleared_event="ports and the flow table have room again")

MemberCounts = Mapping[tuple[str, str], Mapping[int, HandshakeCounts]]


class HandshakeSource(Protocol):
    """A HandshakeSource returns the counts since the last call (gale/dataplane/counters.py)."""

    def take(self, name: str) -> Mapping[str, HandshakeCounts]: ...
    def take_members(self) -> MemberCounts: ...


class ConnectionSource(Protocol):
    """A ConnectionSource follows a sample of the connections (gale/dataplane/flows/followed.py)."""

    def read(self) -> Steps[dict[tuple[str, str], list[Connection]]]: ...
    def keep(self, judged: Container[int], further: Container[int], busy_members: int) -> None: ...


class Sources(Protocol):
    """Sources are those of the programs that run now."""

    @property
    def handshakes(self) -> HandshakeSource: ...
    @property
    def followed(self) -> ConnectionSource: ...


class UnansweredFlowsMonitor(Feature):
    """The UnansweredFlowsMonitor reads each service's handshake counters and followed connections once a second.

    It never makes the load balancer unready, because anybody can forge the packets that it counts.
    """

    name = "answers"

    def __init__(
        self,
        source: Callable[[], Sources],
        clock: Clock,
        obstacles: Callable[[], Iterable[Obstacle]] = tuple,
        on_members: Callable[[MemberCounts], None] = lambda _: None,
    ) -> None:
        super().__init__(clock)
        self._obstacles = obstacles
        self._source = source
        self._on_members = on_members  # It gets the members' counts too.
        self._histories: dict[str, dict[str, HandshakeHistory]] = {}
        self._outages: dict[str, str] = {}
        self._lost: dict[tuple[str, str], float] = {}
        self._member_faults: dict[tuple[str, str], str] = {}
        self._attempts: dict[str, dict[int, tuple[int, int]]] = {}
        self._evicted, self._reused = Counter[str](), Counter[str]()
        self._table = Occupancy(TABLE_LIMIT)
        self._ports: dict[tuple[str, str, int], Occupancy] = {}  # by service, kind and node number
        self._scarce: tuple[tuple[str, str], ...] = ()
        self.add_job(self._round, ROUND_MS)

    def has_findings(self) -> bool:
        return bool(self._outages)

    def status(self, status: LocalStatus) -> LocalStatus:
        status = replace(status, evicted=dict(self._evicted), reused=dict(self._reused))
        status = replace(status, member_faults={**status.member_faults, **self._member_faults}, attempts=self._attempts)
        return replace(status, unanswered=self._outages, lost=self._lost, scarce=self._scarce)

    def _round(self) -> Steps[None]:
        """Examine each service once, forget the services that are gone, and report the findings."""
        services = self._state.shared.services
        self._histories = {service.name: self._histories.get(service.name, {}) for service in services}
        self._attempts = {service.name: self._attempts.get(service.name, {}) for service in services}
        members: MemberCounts | None = None
        source, judged, further = self._source(), set[int](), set[int]()
        totals, active = Counter[str](), dict[str, Service]()
        for service in services:
            name = service.name
            counts, histories = source.handshakes.take(name), self._histories[name]
            if counts or not all(history.is_idle for history in histories.values()):
                active[name] = service
                if members is None:
                    members, followed = source.handshakes.take_members(), (yield from source.followed.read())
                histories |= {
                    kind: HandshakeHistory(kind.startswith("UDP")) for kind in counts.keys() - histories.keys()
                }
                for kind, history in histories.items():
                    second = counts.get(kind, {})
                    if service.port in ANSWERING_PORTS and len(counts) > 1:  # The replies may be of another kind.
                        second = {name: count for name, count in second.items() if name != "replies"}
                    judged.update(connection.slot for connection in followed.get((name, kind), ()))
                    further.update(history.judge.follow(service, followed.get((name, kind), ())))
                    self._count_attempts(self._attempts[name], members.get((name, kind), {}))
                    history.add(service, second, members.get((name, kind), {}), self._state.slot_owners(name))
                    totals.update(second if service.mode == "l4" else {})
                    self._evicted[name] += second.get("evicted", 0)
                    self._reused[name] += second.get("reused", 0)
            yield
        if members is not None:
            source.followed.keep(judged, further, sum(len(members[key]) for key in members if "TCP" in key[1]))
        self._on_members(members or {})
        if active or self._outages or self._lost:
            yield from self._report_losses(active)
        if active or self._scarce or self._ports or self._table.left_s:
            self._table.add(totals["entries_probed"] / 16, totals["entries_taken"] / 16, totals["begun"] > 0)
            self._report_capacity(services, members or {})

    @staticmethod
    def _count_attempts(totals: dict[int, tuple[int, int]], members: Mapping[int, HandshakeCounts]) -> None:
        for number, counts in members.items():
            retries, errors = totals.get(number, (0, 0))
            totals[number] = retries + counts["retried"], errors + counts["refused"] + counts["dropped"]

    def _report_losses(self, services: Mapping[str, Service]) -> Steps[None]:
        outages, lost = dict[str, str](), dict[tuple[str, str], float]()
        member_faults = dict[tuple[str, str], str]()
        unanswered, uncertain, losses = list[str](), list[str](), list[str]()
        for name, service in sorted(services.items()):
            histories = dict(sorted(self._histories[name].items()))
            for kind, history in histories.items():
                if seen := history.member_faults(service, self._state.slot_owners(name)):
                    faulty = (member for member in self._state.members_of(service) if member.number in seen)
                    member_faults |= {(name, member.name): seen[member.number] for member in faulty}
                if retried := history.retried_members(service):
                    uncertain.append(
                        f"new flows of {name} ({kind}) are delayed at {self._names(service, retried)}: {RETRIED}"
                    )
                for loss in history.losses.values():
                    lost[name, loss.cause] = max(loss.share, lost.get((name, loss.cause), 0))
                    members = self._names(service, loss.members if len(losses) < NAMED_MAX else ())
                    losses.append(describe_loss(loss, name, kind, members, history.describe(loss.cause, service)))
            if causes := [history.outage for history in histories.values() if history.outage]:
                cause = outages[name] = min(causes, key=lambda cause: cause == "silent_udp")  # That is the weakest.
                kinds = [kind for kind, history in histories.items() if history.outage == cause]
                why = histories[kinds[0]].describe(
                    cause, service, next(iter(describe_obstacles(self._obstacles())), "")
                )
                members = self._names(service, self._state.slot_owners(name) if len(unanswered) < NAMED_MAX else ())
                line = f"new flows of {name} ({', '.join(kinds)}) get no answer: {why}{members and f' ({members})'}"
                may_be_scan = cause == "silent_udp" and service.ports
                if cause not in SHORTAGES:  # A shortage is among the losses, even while it costs every flow.
                    (uncertain if may_be_scan else unanswered).append(line)
            yield
        self._report(UNANSWERED, unanswered, "services")
        self._report(UNCERTAIN, uncertain, "services")
        self._report(replace(LOST, log_changes=lost.keys() != self._lost.keys()), losses, "losses")
        self._outages, self._lost, self._member_faults = outages, lost, member_faults

    def _report_capacity(self, services: Iterable[Service], members: MemberCounts) -> None:
        for (name, kind), by_node in members.items():
            for node, counts in by_node.items():
                if counts["ports_taken"]:
                    self._ports.setdefault((name, kind, node), Occupancy(PORTS_LIMIT))
        crowded: dict[str, set[int]] = {}
        for (name, kind, node), ports in list(self._ports.items()):
            counts = members.get((name, kind), {}).get(node, {})
            ports.add(counts.get("ports_probed", 0), counts.get("ports_taken", 0), bool(counts))
            if not ports.left_s:
                del self._ports[name, kind, node]
            elif ports.is_high and node in self._state.slot_owners(name):
                crowded.setdefault(name, set()).add(node)
        lines = {("table", ""): f"the flow table is nearly full: {MORE_ROOM}"} if self._table.is_high else {}
        for service in services:
            if names := self._names(service, crowded.get(service.name, ())):
                lines["ports", service.name] = (
                    f"{service.name} has few source ports left for {names}: {self._more_ports(service)}"
                )
        self._scarce = tuple(lines)
        self._report(SCARCE, list(lines.values()), "services")

    def _more_ports(self, service: Service) -> str:
        rate = max((history.datagram_flows_per_s for history in self._histories[service.name].values()), default=0)
        seconds = helpful_timeout_s(rate / len(self._state.slot_owners(service.name)), service.idle_timeout_ms // 1_000)
        advice = f'add servers, or set idle_timeout = "{seconds}s" if none sends after a longer silence'
        return advice if seconds else MORE_PORTS

    def _names(self, service: Service, numbers: Collection[int]) -> str:
        members = self._state.members_of(service) if numbers else ()
        names = sorted(member.name for member in members if member.number in numbers)
        return f"member{'s' * (len(names) > 1)} {join_some(names, NAMED_MAX)}" if names else ""

    def _report(self, kind: Condition, lines: list[str], noun: str) -> None:
        self._conditions.report(kind.because("; ".join(abridged(lines, NAMED_MAX, noun))))
