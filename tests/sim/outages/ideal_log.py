"""Stands in for Raft with a log that is much cheaper to simulate, so that thousands of cases can run.

It has Raft's quorum and its delays, and the real leases and state machine. The single faults also run on the real Raft.
"""

import asyncio
from collections.abc import Callable, Set
from typing import TYPE_CHECKING

from gale.core.apply import apply
from gale.core.cluster.patience import USUAL_WAIT, Silence
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Command, Proposal, ProposalId
from gale.core.state.outcome import Outcome
from gale.errors import ConsensusError
from gale.raft.lease_messages import LeaseMessage
from gale.raft.leases import RaftLeases
from gale.types import ConsensusStatus

if TYPE_CHECKING:
    from tests.sim.outages.load_balancer import LoadBalancer

TICK_S = 0.1
COMMIT_S = 0.003
NOTICED_S = 0.65  # Raft notices a silent peer after this time.


class IdealLog:
    """An IdealLog commits a command if its proposer and the leader belong to a connected majority."""

    def __init__(self) -> None:
        self.replicas: dict[str, IdealReplica] = {}
        self.state = ClusterState()
        self.index = self.term = 0
        self.leader = ""

    def elect(self, preferred: str = "") -> None:
        """Let all replicas notice who is connected, and replace the leader if it has lost its majority."""
        able = [address for address, replica in self.replicas.items() if replica.has_majority(replica.reached)]
        if able and self.leader not in able:
            self.leader = preferred if preferred in able else able[-1]
            self.term += 1
        for address, replica in self.replicas.items():
            replica.follow(self.leader if address in able else None)


class IdealReplica:
    """An IdealReplica is one load balancer's side of the log. It implements Consensus and LeaseOwner."""

    ready = settled = True
    learner = had_recent_false_alarm = False
    wait = USUAL_WAIT

    def __init__(self, log: IdealLog, lb: "LoadBalancer") -> None:
        self._log = log
        self._lb = lb
        self.state = log.state
        self.term = 0
        self.leads = False
        self.reached: Set[str] = frozenset()  # the running load balancers that it reaches, including itself
        self._reached_ms: dict[str, int] = {}  # when each of them was last reached
        self._status = ConsensusStatus(None, 0, False, 0, frozenset())
        self._changed: Callable[[], None] = lambda: None
        self.leases = RaftLeases(self, lb.address, lb.clock, self._send)
        log.replicas[lb.address] = self

    async def start(
        self, changed: Callable[[], None], status_changed: Callable[[], None], *others: Callable[[], None]
    ) -> None:
        self._changed = self.leases.renewed = changed
        self.leases.eligibility_changed = status_changed
        self.leases.extended, self.leases.link_report_changed = others
        self._tick()

    async def stop(self) -> None:
        pass

    def _tick(self) -> None:
        self._reached_ms |= dict.fromkeys(self.reached, self._lb.clock.monotonic_ms())
        self.leases.tick()
        if self.reached != self._status.connected:  # Late heartbeats end the controller's rest.
            self.leases.eligibility_changed()
        self._lb.loop.call_later(TICK_S, self._tick)

    def follow(self, leader: str | None) -> None:
        self.leads = leader == self._lb.address
        if leader:
            self.term, self.state = self._log.term, self._log.state
        self._status = ConsensusStatus(leader, self.term, bool(leader), 0, frozenset({*self.reached, self._lb.address}))
        if self.reached:
            self._lb.loop.call_soon(self._changed)

    def leader(self) -> str | None:
        return self._status.leader

    def connected(self) -> Set[str]:
        return self._reached_ms.keys() - {self._lb.address}

    def silence(self, peer: str) -> Silence:
        silent_ms = 0 if peer in self.reached else self._lb.clock.monotonic_ms() - self._reached_ms.get(peer, 0)
        return Silence(silent_ms, silent_ms)

    def status(self) -> ConsensusStatus:
        return self._status

    def has_majority(self, yes: Set[str]) -> bool:
        return 2 * len({*yes, self._lb.address}) > len(self._log.replicas)

    async def propose(self, command: Command) -> Outcome:
        log = self._log
        await asyncio.sleep(COMMIT_S)
        if log.leader not in self.reached or not self.has_majority(self.reached):
            await asyncio.sleep(NOTICED_S)
            raise ConsensusError("not committed: there is no leader")
        log.index += 1
        proposal = Proposal(ProposalId(self._lb.address, 1, log.index), command)
        log.state, outcome = apply(log.state, proposal, log.index, log.term)
        for replica in map(log.replicas.get, sorted(self.reached)):
            replica.state = log.state
            replica._lb.loop.call_soon(replica.leases.tick)
            replica._lb.loop.call_soon(replica._changed)
        return outcome

    def _send(self, peer: str, message: LeaseMessage) -> None:
        if peer in self.reached:
            replica = self._log.replicas[peer]
            replica._lb.loop.call_soon(replica.leases.take, self._lb.address, message)
