"""Plays one history, and compares the cluster with a single load balancer that sees the same servers.

    members   Whoever answers for the address uses the same members and client bans, at most five seconds later.
    outdated  While a machine answers, no verdict that it has replaced comes back, even for one write.
    flows     While a machine answers, a member that stays healthy keeps its node number and its entry.
    writers   Those that answer use two databases only if both pass their checks, so that HAProxy would use both too.
    recovery  If a load balancer could serve clients, the address is with such a one 15 seconds after the last change.
    stays     A repair leaves a working address where it is, and does not interrupt it.
    events    In the end, the log has the failures and recoveries of the servers.

A machine that has just started, thawed or regained its link to the servers first gets the time that its checks need.
One that has just started may also be ahead by that time, because its first probes have no pauses.
"""

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import groupby, pairwise

from gale.core.state.cluster_state import Transition
from tests.sim.machine import EPOCH_MS
from tests.sim.outages.faults import FIRST_SERVER, HOLDER, Kind
from tests.sim.outages.histories import History
from tests.sim.outages.recording import Entry, Moment, Recorder
from tests.sim.outages.rules import RECOVERY_S, Outcome
from tests.sim.outages.site import Site
from tests.sim.outages.undecidable import doubts_about

LATE_S = 5.0
EARLY_S = 3.5  # The cluster may be ahead by one interval, because its checks run at other moments.
MOVE_S = 3.0  # A move that a fault has caused is over after this time.

Breaches = Iterator[tuple[float, str]]  # when and how a rule was broken


def play_history(history: History) -> Outcome:
    site = Site(history.setup, seed=history.seed)
    site.trace.last = deque()
    with site.running():
        referee, began_s = HistoryReferee(site), site.world.now_s
        for step in history.steps:
            _wait_until(site, began_s + step.at_s)
            getattr(site, step.method)(*step.arguments)
        _wait_until(site, site.world.now_s + history.setup.verdict_s + LATE_S + EARLY_S + 1)
        broken = referee.broken_rules()
        trace = sorted(site.trace.last, key=lambda line: float(line.split()[0]))
    return Outcome(history, broken, doubts_about(history), [str(history.setup), *trace])


def _wait_until(site: Site, until_s: float) -> None:
    while until_s - site.world.now_s > 1e-6:
        site.wait(min(0.5, until_s - site.world.now_s))


class HistoryReferee:
    """A HistoryReferee watches a running site that has a Setup, and judges it afterwards."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._moments = Recorder(site).moments
        self._verdict_s = site.setup.verdict_s

    def broken_rules(self) -> dict[str, str]:
        """Return how each rule was first broken. The events count only once all faults are repaired."""
        self._changes = [next(same) for _, same in groupby(self._moments, lambda moment: moment.single)]
        self._faults = [next(same) for _, same in groupby(self._moments, lambda moment: moment.paths)]
        broken = {}
        for rule in ("members", "outdated", "flows", "writers", "recovery", "stays", "events"):
            if breach := min(getattr(self, f"_{rule}")(), default=None):
                at_s, how = breach
                broken[rule] = f"at {at_s:.2f} s, {how}"
                self._site.trace.add(f"BROKEN: {rule}: {how}", at_s)
        return broken

    # The rules.

    def _members(self) -> Breaches:
        for moment in self._moments:
            for role, own in moment.answering.items():
                for entry in own.used ^ moment.single.used:
                    is_used = entry in own.used
                    near = self._around(moment.at_s, self._verdict_s)
                    agrees = any((entry in other.single.used) == is_used for other in near)
                    # Lost replies to its probes can make a machine lack a member, but not keep a failed one.
                    if agrees or not moment.has_servers or (not is_used and self._has_shared_source(role, moment.at_s)):
                        continue
                    if self._knows_servers(role, moment.at_s):
                        yield moment.at_s, f"the {role} {'has' if is_used else 'lacks'} {_text(entry)}"

    def _outdated(self) -> Breaches:
        """Require that each change in a machine's view matches another change in the single load balancer's."""
        for role, moments in self._terms():
            matched_s: dict[Entry, float] = {}
            for before, moment in pairwise(moments):
                used = moment.answering[role].used
                for entry in used ^ before.answering[role].used:
                    is_used, last_s = entry in used, matched_s.get(entry, -math.inf)
                    phases = [next(same) for _, same in groupby(self._changes, lambda m, e=entry: e in m.single.used)]
                    near = _during(phases, moment.at_s - LATE_S, moment.at_s + self._verdict_s)
                    if times := [m.at_s for m in near if (entry in m.single.used) == is_used and m.at_s > last_s]:
                        matched_s[entry] = times[0]
                    elif self._has_link(role, moment.at_s):
                        yield moment.at_s, f"the {role} {'adds' if is_used else 'removes'} {_text(entry)}"
                    else:
                        matched_s.pop(entry, None)

    def _flows(self) -> Breaches:
        for role, moments in self._terms():
            with_flows = set[tuple[Entry, int]]()
            for moment in moments:
                own = moment.answering[role]
                for entry, number in with_flows - own.numbers:
                    is_kept = all(entry in dict(other.single.numbers) for other in self._around(moment.at_s))
                    if is_kept and self._has_link(role, moment.at_s):
                        yield moment.at_s, f"the {role} ends the flows of {_text(entry)}, which had number {number}"
                with_flows = {known for known in own.numbers if known in with_flows or known[0] in own.used}

    def _writers(self) -> Breaches:
        passed_s: dict[str, float] = {}
        for moment in self._moments:
            passed_s |= dict.fromkeys(moment.primaries, moment.at_s)
            views = (own for role, own in moment.answering.items() if self._knows_servers(role, moment.at_s))
            used = {server for own in views for service, server in own.used if service == "db"}
            for server in used if len(used) > 1 else ():
                if moment.at_s - passed_s.get(server, -math.inf) > self._verdict_s + MOVE_S:
                    yield moment.at_s, f"clients write to {server} beside the primary"

    def _recovery(self) -> Breaches:
        for (paths, has_servers), same in groupby(self._moments, lambda moment: (moment.paths, moment.has_servers)):
            first, *later = same
            able = [role for role in self._site.lbs if has_servers and paths.usable_servers(role)]
            for moment in later if able else ():
                if moment.at_s > first.at_s + RECOVERY_S and moment.forwarder not in able:
                    yield moment.at_s, f"clients are not served, although the {able[0]} could serve them"

    def _stays(self) -> Breaches:
        keeper, fault_s = "", -math.inf
        for before, moment in pairwise(self._moments):
            if set(moment.paths.faults) - set(before.paths.faults):
                keeper, fault_s = "", moment.at_s
            elif moment.paths is not before.paths and not keeper and moment.at_s > fault_s + MOVE_S:
                recent = _during(self._moments, before.at_s - MOVE_S, before.at_s)
                is_alone = before.forwarder and all(other.answering.keys() <= {other.forwarder} for other in recent)
                if is_alone and all(m.gets_replies and m.paths.usable_servers(before.forwarder) for m in recent):
                    keeper = before.forwarder
            if keeper and moment.forwarder != keeper:
                yield moment.at_s, f"the address goes from the {keeper} to {moment.forwarder or 'nobody'}"

    def _events(self) -> Breaches:
        if self._site.paths.faults:
            return
        logged = list(self._site.lbs[HOLDER].consensus.state.transitions)
        for event in self._site.single.consensus.state.transitions:
            at_s = _seconds(event)
            is_health = event.subject.startswith(("node ", "member ")) and event.after in ("failed", "left", "routing")
            if is_health and self._has_witness(at_s):
                same = (e for e in logged if (e.subject, e.after) == (event.subject, event.after))
                if match := next((e for e in same if _seconds(e) > at_s - self._verdict_s), None):
                    logged.remove(match)
                else:
                    yield at_s, f"{event.subject} became {event.after}, which the log does not say"

    # What the load balancers could know.

    def _around(self, at_s: float, early_s: float = EARLY_S) -> list[Moment]:
        """Return a moment for each view of the single load balancer that the cluster may have at this time."""
        return _during(self._changes, at_s - LATE_S, at_s + early_s)

    def _terms(self) -> Iterator[tuple[str, list[Moment]]]:
        """Yield the periods in which one machine answers without a break."""
        for role in self._site.lbs:
            for answers, moments in groupby(self._moments, lambda moment, role=role: role in moment.answering):
                if answers:
                    yield role, list(moments)

    def _recent_faults(self, at_s: float) -> list[Moment]:
        return _during(self._faults, at_s - self._verdict_s - LATE_S, at_s)

    def _has_link(self, role: str, at_s: float) -> bool:
        """Return whether none of a machine's recent checks has failed because of its own link."""
        return not any(m.paths.has(role, Kind.PRIVATE_LINK, Kind.NO_SERVERS) for m in self._recent_faults(at_s))

    def _knows_servers(self, role: str, at_s: float) -> bool:
        """Return whether a machine has been checking the servers for long enough to have a verdict on each."""
        return all(m.paths.runs(role) and m.paths.server(role, FIRST_SERVER, False) for m in self._recent_faults(at_s))

    def _has_shared_source(self, role: str, at_s: float) -> bool:
        """Return whether a second holder has lately got the replies to this machine's probes of the data path."""
        recent = _during(self._moments, at_s - LATE_S, at_s)
        return any(role in m.answering and m.forwarder in m.answering.keys() - {role} for m in recent)

    def _has_witness(self, at_s: float) -> bool:
        """Return whether one machine served clients around this time, and kept running until it had a quorum."""
        if not self._moments[0].at_s < at_s < self._moments[-1].at_s - LATE_S:
            return False
        around = _during(self._moments, at_s - EARLY_S, at_s + LATE_S)
        role = around[0].forwarder
        if not role or not all(m.forwarder == role and self._knows_servers(role, m.at_s) for m in around):
            return False
        alone_s = at_s
        for moment in _during(self._moments, at_s, math.inf):
            if moment.paths.has(role, Kind.POWER, Kind.STOPPED):
                break
            if role not in moment.with_quorum:
                alone_s = moment.at_s
            elif moment.at_s > alone_s + LATE_S:
                return True
        return False


def _during(moments: list[Moment], from_s: float, until_s: float) -> list[Moment]:
    """Return the moments of a period, beginning with the last one before it."""
    first = bisect_left(moments, from_s, key=lambda moment: moment.at_s)
    return moments[max(0, first - 1) : bisect_right(moments, until_s, key=lambda moment: moment.at_s)]


def _seconds(event: Transition) -> float:
    return (event.time_ms - EPOCH_MS) / 1_000


def _text(entry: Entry) -> str:
    return f"{entry[1]} in {entry[0]}"
