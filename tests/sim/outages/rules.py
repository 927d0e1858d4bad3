"""Plays one case, and checks that gale causes no outage of its own. Read this module first.

    undisturbed  A fault that leaves the holder's own paths working takes no server from its clients, even briefly.
    recovery     If any load balancer could serve clients, they are served within 15 seconds of the last fault.
    program      If one of those has its local program, the address is with such a one by then.
    stable       After those 15 seconds, the address stays where it is.
    removal      A dead server leaves within `checks_timeout`, and a server that has left for a fault does not return.
    status       If clients are not served, the status says so and names a broken part. Otherwise it claims no outage.
    peers        The load balancers that do not get the clients report their harm too.

The rules are checked ten times a second, whether a client connects at that moment or not. undecidable.py has the cases
in which no load balancer can know enough to keep them.

A case is one fault or a pair of faults (faults.py), played against the real checks, votes and leases, and mostly on an
ideal log instead of Raft (ideal_log.py). The site has one IPv4 address in mode l4, and its links fail in both
directions. Histories also repair faults, and have their own rules (history_rules.py).

`python -m tests.sim.outages 2-listed-busy:standby.no_servers` prints the trace of one case. To test a scenario of your
own, make a `Site` from a `Setup`, and call methods such as `cut_power` and `boot`, as test_histories.py does.
"""

import re
from typing import NamedTuple

from gale.core.status.verdict import Impact
from tests.sim.outages.faults import FIRST_SERVER, HOLDER, ROUTER, Case, Kind
from tests.sim.outages.histories import History
from tests.sim.outages.site import TIMEOUT_S, Site
from tests.sim.outages.undecidable import Doubt, doubts_about

SAMPLE_S = 0.1
RECOVERY_S, STABLE_S = 15.0, 8.0
GAPS_S = 0.0, 0.0, 2.0, RECOVERY_S  # The second fault follows the first after one of these times.
NOTICED_S = 5.0  # The status has this long to follow a change.
REMOVAL_S = TIMEOUT_S + 0.3


class Outcome(NamedTuple):
    case: Case | History
    broken: dict[str, str]  # how each rule was broken
    doubts: list[Doubt]
    trace: list[str]

    @property
    def violations(self) -> dict[str, str]:
        """Return the broken rules that no doubt excuses."""
        return {rule: how for rule, how in self.broken.items() if not any(rule in d.excuses for d in self.doubts)}


def play(case: Case, real_raft: bool = False, seed: int = 0) -> Outcome:
    site = Site(case, real_raft, seed)
    referee = Referee(site)
    *earlier, last = site.rng.sample(case.faults, len(case.faults))
    gap_s = site.rng.choice(GAPS_S)
    with site.running():
        for fault in earlier:
            site.inject(fault)
            referee.watch(gap_s)
        site.inject(last)
        referee.watch(RECOVERY_S + STABLE_S)
        referee.check_status()
    return Outcome(case, referee.broken, doubts_about(case), list(site.trace.last))


class Referee:
    """A Referee compares what clients get with what the true paths would allow."""

    def __init__(self, site: Site) -> None:
        self.broken: dict[str, str] = {}
        self._site = site
        self._usable = None  # the servers that clients could use at the last sample
        self._has_left = False
        self._changed_s = 0.0  # when an outage last began or ended

    def watch(self, seconds: float) -> None:
        """Let time pass after a fault."""
        site, paths, began_s = self._site, self._site.paths, self._site.world.now_s
        possible = set().union(*map(paths.usable_servers, site.lbs))
        protected = possible if paths.usable_servers(site.holders[-1]) == possible else set()
        has_program = [role for role in site.lbs if paths.has_program(role) and paths.usable_servers(role)]
        if self._usable is not None:
            protected = protected & self._usable
        for _ in range(round(seconds / SAMPLE_S)):
            site.wait(SAMPLE_S)
            was_served = bool(self._usable)
            self._usable, after_s = site.usable_servers(), site.world.now_s - began_s
            if was_served != bool(self._usable):
                self._changed_s = site.world.now_s
            if lost := protected - self._usable:
                self._break("undisturbed", f"clients lose {', '.join(sorted(lost))}")
            if after_s > RECOVERY_S and possible and not self._usable:
                self._break("recovery", "clients are not served")
            if after_s > RECOVERY_S and self._usable and has_program and site.forwarder().role not in has_program:
                self._break("program", "clients reach a dead program")
            if possible and site.moved_s > began_s + RECOVERY_S:
                self._break("stable", f"the address goes to the {site.holders[-1]}")
            if self._usable:
                self._check_removal(after_s)

    def _check_removal(self, after_s: float) -> None:
        paths, is_used = self._site.paths, FIRST_SERVER in self._site.forwarder().servers_in_use()
        if is_used and paths.has(HOLDER, Kind.SERVER_DEAD) and after_s > REMOVAL_S:
            self._break("removal", "the dead server is still in use")
        if paths.has(HOLDER, Kind.SERVER_DEAD) or (
            paths.has(HOLDER, Kind.SERVER_FIREWALL) and not self._site.case.agents
        ):
            if is_used and self._has_left:
                self._break("removal", "the broken server is back")
            self._has_left |= not is_used

    def check_status(self) -> None:
        site, verdicts = self._site, self._site.verdicts()
        texts = {role: " ".join([v.text, *(problem.text for problem in v.problems)]) for role, v in verdicts.items()}
        for role, text in texts.items():
            site.trace.add(f"STATUS of the {role}: {text}", site.world.now_s)
        unaware = {role for role, verdict in verdicts.items() if verdict.impact is Impact.NONE}
        if site.world.now_s - max(self._changed_s, site.moved_s if self._usable else 0) < NOTICED_S:
            self._break("stable", "the address or the outage has just changed")
        elif self._usable:
            if verdicts[site.forwarder().role].impact is Impact.NOT_SERVED:
                self._break("status", "the holder claims an outage while clients are served")
            is_dead = not site.paths.has_program(site.forwarder().role)
            if is_dead and unaware:
                rule = "status" if site.forwarder().role in unaware else "peers"
                self._break(rule, "it sees no harm while clients reach a dead program")
        elif unaware and (unaware == verdicts.keys() or site.neighbour_entries[ROUTER].role in unaware):
            self._break("status", "it sees no harm while clients get nothing")
        elif texts and not any(
            re.search(fault.kind.named_by, " ".join(texts.values()).lower()) for fault in site.case.faults
        ):
            self._break("status", "it names no broken part")
        elif unaware:
            self._break("peers", f"the {min(unaware)} sees no harm while clients get nothing")
        blames_server = any("the node's firewall" in text for text in texts.values())
        if blames_server and not site.paths.has(HOLDER, Kind.SERVER_FIREWALL, Kind.SERVERS_FIREWALL):
            self._break("status", "it blames an innocent server's firewall")
        if self.broken and not all(verdict.problems for verdict in verdicts.values()) and not site.warnings():
            self._break("status", "it reports no doubt")

    def _break(self, rule: str, how: str) -> None:
        if rule not in self.broken:
            self.broken[rule] = how
            self._site.trace.add(f"BROKEN: {rule}: {how}", self._site.world.now_s)
