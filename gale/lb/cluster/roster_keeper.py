"""Does one load balancer's part in changing a list of load balancers that the log holds (core/cluster/roster.py)."""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from gale.core.admin.roster_changes import next_roster
from gale.core.cluster.roster import RosterEntry
from gale.core.conditions import Condition, Severity
from gale.core.machine.readiness import KEEPS_ADDRESS
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SetRoster
from gale.core.text.host_port import host_of
from gale.errors import ConsensusError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.proposer import Proposer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler

UNFINISHED = Condition("unfinished change of load balancers", severity=Severity.WARNING)
NOT_LISTED = Condition("not listed", blocks_readiness=True, withdraws_after_ms=0, blocks_addresses=True)
NO_CONTACTS = Condition("no log", blocks_readiness=True)


class RosterKeeper(Feature):
    """The RosterKeeper proposes the first roster, promotes this load balancer, and lets leaving ones go.

    `key` identifies the key in this load balancer's certificate. `founded` is called once the log has a roster.
    """

    name = "list of load balancers"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        programmed: ProgrammedState,
        key: str,
        founded: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._programmed = programmed
        self._consensus = lb.consensus
        self._me = RosterEntry(lb.address, key)
        self._founded: Callable[[], object] | None = founded
        self._proposer = Proposer(lb.consensus, lambda command, outcome: scheduler.wake())
        self.add_job(lambda: self._hand_over() if self._must_hand_over() else None, every_ms=0)

    def step(self, state: ClusterState) -> None:
        status = self._consensus.status()
        if state.roster.version and self._founded:
            self._founded()
            self._founded = None
        if self._me.address in state.roster.addresses and self._lb.me.members != state.roster.addresses:
            self._lb.announce(replace(self._lb.me, members=state.roster.addresses))
        if not self._may_act() or self._must_hand_over():
            return
        leads = status.leader == self._me.address
        if roster := next_roster(state, self._me, leads=leads, forwards=self._programmed.attached):
            self._proposer.propose(SetRoster(self._lb.clock.wall_ms(), roster))

    def _may_act(self) -> bool:
        status = self._consensus.status()
        return status.quorum and not status.learner and self._proposer.idle

    def _must_hand_over(self) -> bool:
        """Return whether this load balancer leaves, and has to find another leader first."""
        return self._me.address in self._state.roster.leaving and self._lb.leads and self._may_act()

    def idle_ms(self, now_ms: int) -> float:
        roster = self._lb.state.roster
        return 0 if roster.joining or roster.leaving or not self._proposer.idle else math.inf

    async def _hand_over(self) -> None:
        with suppress(ConsensusError):  # The next step tries again, and the status shows that it is still leaving.
            await self._consensus.hand_over()

    def conditions(self) -> Iterator[Condition]:
        """Yield warnings about the roster. Only the leader has them, so that the cluster's status shows them once."""
        roster, status = self._lb.state.roster, self._consensus.status()
        if status.learner and not roster.version and len(self._lb.me.members) == 1:
            yield NO_CONTACTS.because(
                "it has no log, and knows no other load balancer to copy it from",
                "add the others to load_balancer_quorum.addresses and restart it",
            )
        is_removed = self._me.key in self._lb.state.revoked
        if roster.version and not (roster.entry(self._me.address) or status.learner or status.quorum or is_removed):
            yield NOT_LISTED.because(
                f"it runs as {self._me.address}, but the load balancers in its log are {', '.join(roster.addresses)}",
                KEEPS_ADDRESS,
            )
        if status.leader != self._me.address or not status.quorum:  # The commands that they advise need a quorum.
            return
        for address in roster.joining:
            if (known := self._consensus.state.load_balancers.get(address)) and not known.alive:
                continue  # The status shows it as unreachable, and it finishes by itself when it returns.
            yield UNFINISHED.because(
                f"{address} is joining, and does not vote until it has caught up",
                "wait for it; if that takes minutes, repeat the join command there, or use gale-ctl cluster"
                f" remove {host_of(address)}",
            )
        for address in roster.leaving:
            yield UNFINISHED.because(
                f"{address} is leaving", "it is removed when other load balancers have taken its floating addresses"
            )
