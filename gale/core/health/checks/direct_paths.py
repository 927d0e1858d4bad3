"""Decides which servers swallow the clients of l2 and l3 services, from probes at the service's address.

A healthy server's reply may never reach the load balancer, for example if it leaves through a router. So silence alone
proves little, and is weighed against the server's past, the service's other servers, and its own clients:

| the server is silent, and                                                        | result                       |
|----------------------------------------------------------------------------------|------------------------------|
| its clients continue after their SYN                                             | Nothing.                     |
| its clients get stuck, and half of the servers answer                            | It is named, and at fault.   |
| its clients get stuck                                                            | It is named.                 |
| it has answered before, or another server answers, or it was prepared by hand    | It is named for five minutes.|

A server is at fault only while the same port is open at its own address, so an overloaded one keeps its connections.
Earlier answers do not convict it, because a new firewall rule or route may stop only the probes.
A server that is out gets no clients. If no probe may ever show its recovery, it returns for a trial at growing pauses.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from math import inf

from gale.core.config.service import ip_version
from gale.core.flows.unanswered import FLOWS_MIN, HandshakeCounts
from gale.core.health.checks.check_plan import CheckPlan
from gale.core.health.checks.tally import DATA_PATH_GRACE_MS, INITIAL_PROBES, CheckTarget, Subject, Tallies
from gale.core.state.cluster_state import DOWN, ClusterState

REVIEW_MS = 1_000  # A review visits all paths, so there is at most one in this time.
UNCONFIRMED_MS = 300_000
RETRY_MS, RETRY_MAX_MS = 300_000, 3_600_000  # the first and the longest pause before a trial


@dataclass(slots=True)
class _Suspect:
    """A _Suspect is a failing path to a server that is in use, with what has become of its clients meanwhile."""

    number: int  # of the node
    since_ms: int
    is_lasting: bool = False
    serves: bool | None = None  # It is None until enough clients have come.
    syns: int = 0
    repeated: int = 0
    later: int | None = None  # The node had got so many packets other than SYNs before these clients came.
    has_waited: bool = False  # The first of these clients have had the time to repeat their SYNs.
    trial_ms: float = inf  # While the path is at fault, this is when its server gets clients again.


class DirectPaths:
    """DirectPaths judges the data paths of l2 and l3."""

    def __init__(self) -> None:
        self.named = set[CheckTarget]()
        self.at_fault = set[CheckTarget]()
        self.controls = set[CheckTarget]()  # These probes of the servers' own addresses have to run.
        self.suspects: dict[CheckTarget, _Suspect] = {}
        self.has_failures = False  # The caller sets it when a probe fails.
        self._reviewed_ms = -inf
        self._pauses_ms: dict[CheckTarget, int] = {}  # for the silent paths that have served clients, or had a trial

    def note_syns(self, members: Mapping[tuple[str, str], Mapping[int, HandshakeCounts]]) -> None:
        """Take one second's handshake counters, by service, kind and node number."""
        for path, suspect in self.suspects.items() if members else ():
            kind = f"TCP over IPv{ip_version(path.service_address)}"
            if suspect.is_lasting and (counts := members.get((path.service, kind), {}).get(suspect.number)):
                suspect.syns += counts["watched"]
                suspect.repeated += counts["repeated"]

    def note_later_packets(self, totals: Mapping[int, int]) -> None:
        """Take each node's count of packets other than SYNs, every few seconds, and judge its clients."""
        for suspect in self.suspects.values():
            total = totals.get(suspect.number, 0)
            if suspect.has_waited:  # Forged SYNs have no later packets either, so they overturn no good result.
                suspect.serves = 2 * suspect.repeated < suspect.syns and bool(suspect.serves or total != suspect.later)
                suspect.syns = suspect.repeated = 0
            if suspect.has_waited or suspect.later is None:
                suspect.later = total
            suspect.has_waited = suspect.syns >= FLOWS_MIN

    def review(
        self, state: ClusterState, plan: CheckPlan, tallies: Tallies, failing: Container[Subject], now_ms: int
    ) -> None:
        """Update `named` and `at_fault`. The subjects in `failing` fail their own checks, which explains their path."""
        if now_ms - self._reviewed_ms < REVIEW_MS or not (self.has_failures or self.suspects):
            return
        self._reviewed_ms, self.has_failures = now_ms, False
        answers = self._follow(state, plan, tallies, failing, now_ms)
        was_at_fault, self.at_fault, self.named, self.controls = self.at_fault, set(), set(), set()
        unheard = {(path.service, path.service_address) for path, suspect in self.suspects.items() if suspect.serves}
        self._pauses_ms = {path: ms for path, ms in self._pauses_ms.items() if path in tallies and tallies[path].failed}
        for path, suspect in self.suspects.items():
            tally, others = tallies[path], answers[path.service, path.service_address]
            if suspect.serves or not (tally.has_passed or path in self._pauses_ms):
                self._pauses_ms[path] = RETRY_MS
            if path not in was_at_fault:
                suspect.trial_ms = now_ms + self._pauses_ms.get(path, inf)
            elif now_ms >= suspect.trial_ms and path in self._pauses_ms:
                self._pauses_ms[path] = min(2 * self._pauses_ms[path], RETRY_MAX_MS)
                self.suspects[path] = suspect = _Suspect(suspect.number, now_ms)
            suspect.is_lasting = tally.verdict == DOWN and tally.last_ms - suspect.since_ms >= DATA_PATH_GRACE_MS
            info = plan.nodes[plan.subjects[path][0][0]].info
            # Earlier answers do not count, because the fault may be this load balancer's.
            if others[len(others) // 2] > suspect.since_ms and suspect.serves is False:
                self.controls.add(control := CheckTarget(info.address, path.check))
                is_open = control in tallies and tallies[control].passed >= INITIAL_PROBES
                if path in was_at_fault or (suspect.is_lasting and is_open):
                    self.at_fault.add(path)
                is_named = True
            elif suspect.serves is None:
                is_usual = (path.service, path.service_address) in unheard  # Another silent server serves its clients.
                should_answer = others[-1] > suspect.since_ms or (not is_usual and (tally.has_passed or info.agentless))
                is_named = should_answer and now_ms - suspect.since_ms < UNCONFIRMED_MS
            else:
                is_named = not suspect.serves
            if is_named and suspect.is_lasting:
                self.named.add(path)

    def _follow(
        self, state: ClusterState, plan: CheckPlan, tallies: Tallies, failing: Container[Subject], now_ms: int
    ) -> dict[tuple[str, str], list[float]]:
        """Update the suspects. For each service and address, return when its servers have answered, in order."""
        before, self.suspects = self.suspects, {}
        answers: dict[tuple[str, str], list[float]] = {}
        owners: dict[str, Container[int]] = {}
        for path, subjects in plan.subjects.items():
            if path.service and (node := state.nodes.get(subjects[0][0])):
                if path.service not in owners:
                    owners[path.service] = state.slot_owners(path.service)
                tally, is_out = tallies[path], path in self.at_fault
                if is_out or (node.number in owners[path.service] and not any(map(failing.__contains__, subjects))):
                    answered_ms = tally.passed_ms if tally.has_passed and tally.verdict != DOWN else -inf
                    answers.setdefault((path.service, path.service_address), []).append(answered_ms)
                    if tally.failing if is_out else tally.failed:
                        self.suspects[path] = before.get(path) or _Suspect(node.number, now_ms)
        return {key: sorted(times) for key, times in answers.items()}
