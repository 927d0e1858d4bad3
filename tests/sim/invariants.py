"""Checks the invariants of Raft and of the replicated state while the simulation runs."""

from collections import Counter
from typing import Any

from pysyncobj.node import Node

from gale.codec.log import LogCodec
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.state.commands import Barrier, Command, Proposal, ProposalId, ReportVerdicts
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.raft import consensus
from gale.raft.replica import COMMAND, Replica
from tests.sim.loop import VirtualLoop
from tests.sim.machine import Machine, Process
from tests.sim.network import Network
from tests.sim.trace import Trace, Violation

LEADER_S = 0.7
PROPOSAL_S = consensus.PROPOSAL_S + 0.15


class InvariantChecker:
    """An InvariantChecker sees every applied entry, message and proposal, and inspects a machine after each turn.

    It knows nothing about Raft except these rules:

    - At each index, the entry and the state after it are the same on every replica, also after a restart or a snapshot.
      Each replica applies each index once, and in order.
    - A term has at most one leader, which has everything that was committed before. No replica votes twice in a term or
      forgets a term that it has announced, even after a power cut.
    - A proposal takes effect at most once, has taken effect if it was acknowledged, and ends in time.
    - A replica that has had no contact with a majority for 0.7 s of its own running time does not claim to lead.
    - No slot names a node that is neither routing nor draining.
    """

    def __init__(self, network: Network, trace: Trace, machines: dict[str, Machine]) -> None:
        self.entries: dict[int, tuple[int, bytes]] = {}
        self.states: dict[int, ClusterState] = {1: ClusterState()}
        self.leaders: dict[int, str] = {}
        self.spoken: Counter[str] = Counter()  # the highest term in any message of each machine
        self.votes: dict[tuple[str, int], str] = {}
        self.acknowledged: Counter[Command] = Counter()
        self.proposed: Counter[Command] = Counter()
        self.effective: Counter[Command] = Counter()
        self.first: dict[Command, tuple[int, float]] = {}  # the index at which each command took effect, and the time
        self.acked = 0
        self._origins: set[Any] = set()
        self._open: dict[Process, dict[int, tuple[float, Command]]] = {}
        self._network = network
        self._trace = trace
        self._machines = machines

    @property
    def last_index(self) -> int:
        return max(self.entries, default=1)

    def newest(self) -> ClusterState:
        return self.states[max(self.states)]

    # Called while a machine runs.

    def applied(self, machine: Machine, replica: Replica, before: ClusterState, entry: bytes, outcome: Any) -> None:
        process, index = machine.process, replica.raftLastApplied + 1
        assert process
        if index <= process.applied_index:
            raise Violation(f"{machine.address} applies index {index} again: it has applied {process.applied_index}")
        if index > process.applied_index + 1:
            self._same_state(machine, index - 1, before)
        process.applied_index = index
        self._same_entry(machine, replica, index)
        if index not in self.states:
            self._first(index, replica.state, entry, outcome, process.loop.time())
        self._same_state(machine, index, replica.state)

    def sent(self, machine: Machine, node: Node, message: dict[str, Any]) -> None:
        kind, peer = message["type"], self._machines[str(node.id)]
        if machine.shared != peer.shared and (machine.enforces or peer.enforces):
            raise Violation(
                f"{machine.address} sends {kind} to {node.id}, whose configuration differs from the one enforced"
            )
        if kind in ("request_vote", "append_entries"):
            self._spoke(machine, message["term"])
        if kind == "request_vote":
            self._voted(machine, message["term"], machine.address)
        elif kind == "response_vote":
            self._spoke(machine, message["term"])
            self._voted(machine, message["term"], str(node.id))

    def proposal_begins(self, machine: Machine, command: Command) -> int:
        assert machine.process
        command = _hashable(command)
        self.proposed[command] += 1
        key = sum(self.proposed.values())
        self._open.setdefault(machine.process, {})[key] = (machine.process.loop.ran_s, command)
        return key

    def proposal_ends(self, machine: Machine, key: int, outcome: Outcome | None) -> None:
        """Note the end of a proposal. `outcome` is None if it ended with an error."""
        if machine.process and (proposal := self._open.get(machine.process, {}).pop(key, None)) and outcome is not None:
            self.acknowledged[proposal[1]] += 1
            self.acked += 1

    # Called between turns.

    def check_after_turn(self, machine: Machine, loop: VirtualLoop) -> None:
        """Check the machine whose loop has just had a turn."""
        process, replica = machine.process, machine.replica
        if loop.failures:
            raise Violation(f"{machine.address}: {loop.failures[0]}")
        if process is None or replica is None or process.loop is not loop:
            return
        if not process.boot_checked:
            process.boot_checked = True
            self._booted(machine, replica)
        if replica.raftLastApplied != process.applied_index:
            self._same_state(machine, replica.raftLastApplied, replica.state)
            process.applied_index = replica.raftLastApplied
        if replica.commit_index > process.commit_index:
            for index in range(max(process.commit_index + 1, replica.journal[0][1]), replica.commit_index + 1):
                self._same_entry(machine, replica, index)
            process.commit_index = replica.commit_index
        if differing := replica.comparison.differing:
            raise Violation(f"{machine.address}: it reports that replicas have diverged: {differing}")
        if replica._isLeader():
            self._leads(machine, process, replica)
        stalls = machine.consensus._stalls
        if stalls.level and loop.time() - stalls.since_s < consensus.STALL_S:  # Proposals wait for slow disks.
            self._open[process] = {key: (loop.ran_s, what) for key, (_, what) in self._open.get(process, {}).items()}
        for started_s, command in self._open.get(process, {}).values():
            if loop.ran_s - started_s > PROPOSAL_S:
                raise Violation(f"{machine.address}: a proposal has not ended within {PROPOSAL_S:g} s: {command}")
            break

    def check_final_counts(self) -> None:
        for command, count in self.acknowledged.items():
            if self.effective[command] < count and not isinstance(command, Barrier):
                raise Violation(f"acknowledged and not in the log: {command}")
        for command, count in self.effective.items():
            if self.proposed[command] and count > self.proposed[command]:
                raise Violation(f"proposed {self.proposed[command]} times, took effect {count} times: {command}")

    # The rules.

    def _first(self, index: int, state: ClusterState, entry: bytes, outcome: Any, now_s: float) -> None:
        """Record and check an entry that is applied for the first time on any replica."""
        self.states[index] = state
        self._check_slots(state)
        if entry[0] == COMMAND:
            proposal = LogCodec.decode_command(entry[1:])
            self._trace.add(f"{index}: {proposal.command} -> {type(outcome).__name__}")
            if isinstance(outcome, Applied | Rejected):
                if proposal.origin in self._origins:
                    raise Violation(f"{proposal.origin} takes effect twice, at index {index} again: {proposal.command}")
                self._origins.add(proposal.origin)
                self.effective[_hashable(proposal.command)] += 1
                if isinstance(outcome, Applied):
                    self.first.setdefault(_hashable(proposal.command), (index, now_s))

    def _same_entry(self, machine: Machine, replica: Replica, index: int) -> None:
        journal = replica.journal
        command, _, term = journal[index - journal[0][1]]
        first = self.entries.setdefault(index, (term, command))
        if first != (term, command):
            raise Violation(
                f"index {index} was committed with term {first[0]}, {machine.address} commits another of term {term}"
            )

    def _same_state(self, machine: Machine, index: int, state: ClusterState) -> None:
        applied = self.states.get(index)
        if applied is None:
            raise Violation(f"{machine.address} has a state of index {index}, which nobody has applied")
        if applied is not state and applied != state:
            raise Violation(f"{machine.address} holds another state at index {index}: {_difference(applied, state)}")

    def _booted(self, machine: Machine, replica: Replica) -> None:
        """Check that a restarted replica remembers its term and its vote, unless its disk was damaged."""
        if machine.lost:
            return
        if replica.term < self.spoken[machine.address]:
            raise Violation(
                f"{machine.address} spoke of term {self.spoken[machine.address]} and has {replica.term} on its disk"
            )
        vote = self.votes.get((machine.address, replica.term))
        if vote and replica.journal.getVotedForNodeId() != vote:
            raise Violation(
                f"{machine.address} voted for {vote} in term {replica.term}; its disk says"
                f" {replica.journal.getVotedForNodeId()}"
            )

    def _leads(self, machine: Machine, process: Process, replica: Replica) -> None:
        term = replica.term
        if self.leaders.setdefault(term, machine.address) != machine.address:
            raise Violation(f"{self.leaders[term]} and {machine.address} both lead term {term}")
        if process.led_term != term:
            process.led_term = term
            self._trace.add(f"leads term {term}", process.loop.time())
            self._is_complete(machine, replica)
        if self._out_of_touch_s(machine, process) > LEADER_S and machine.status().leader == machine.address:
            raise Violation(f"{machine.address} says that it leads and has been cut off for more than {LEADER_S} s")

    def _is_complete(self, machine: Machine, replica: Replica) -> None:
        """Check leader completeness: everything that was committed in previous terms is in the new leader's log."""
        journal = replica.journal
        first, last = journal[0][1], journal[-1][1]
        for index, (term, command) in self.entries.items():
            if (
                term < replica.term
                and index > first
                and (index > last or journal[index - first] != (command, index, term))
            ):
                raise Violation(
                    f"{machine.address} leads term {replica.term} without index {index}, which is committed"
                )

    def _out_of_touch_s(self, machine: Machine, process: Process) -> float:
        """Return for how long, in its own running time, a machine has had no contact with a majority.

        Contact with a peer is the last message from it. If the link to the peer is blocked, contact ends at the latest
        when the peer could have replied to the last message that reached it, or when its last retransmission arrived.
        """
        replica = machine.replica
        members = replica.state.roster.voters if replica and replica.state.roster.version else machine.members
        if members == (machine.address,) or (replica and replica.state.members == (machine.address,)):
            return 0.0  # It needs no peers.
        touched_s = []
        for peer in self._machines.values():
            if peer is not machine:
                at_s = process.host.received_ran_s.get(peer.ip, 0.0)
                if self._network.is_blocked(machine.ip, peer.ip):
                    answers_s = self._network.slowest_s + peer.drive.longest_s + 0.05
                    replied_s = process.host.reached_ran_s.get(peer.ip, 0.0) + answers_s
                    at_s = min(at_s, max(replied_s, process.host.retransmitted_ran_s.get(peer.ip, 0.0)))
                touched_s.append(at_s)
        enough = max(1, len(members) // 2)
        return process.loop.ran_s - sorted(touched_s, reverse=True)[enough - 1]

    def _check_slots(self, state: ClusterState) -> None:
        forwarding = {
            n for node in state.nodes.values() if node.phase in (Phase.ROUTING, Phase.DRAINING) for n in node.numbers
        }
        view = state.view()
        for service in view.slots:
            if unexpected := view.owners(service) - forwarding:
                raise Violation(f"slots of {service} name nodes {sorted(unexpected)}, which neither route nor drain")
        for service, table in state.tables.items():
            if table.numbers - state.weights(service).keys() or bool(table.numbers) != bool(state.weights(service)):
                raise Violation(f"the slots of {service} were not rebalanced")
        in_use = forwarding.union(*(node.numbers for node in state.nodes.values() if node.keeps_flows))
        if view.nodes.keys() != in_use:
            raise Violation(f"the view has nodes {sorted(view.nodes)}, {sorted(in_use)} route, drain or keep flows")

    def _spoke(self, machine: Machine, term: int) -> None:
        self.spoken[machine.address] = max(self.spoken[machine.address], term)

    def _voted(self, machine: Machine, term: int, candidate: str) -> None:
        if self.votes.setdefault((machine.address, term), candidate) != candidate:
            raise Violation(
                f"{machine.address} votes in term {term} for {self.votes[machine.address, term]} and for {candidate}"
            )


def _hashable(command: Command) -> Any:
    return (
        LogCodec.encode_command(Proposal(ProposalId("", 0, 0), command))
        if isinstance(command, ReportVerdicts)
        else command
    )


def _difference(expected: ClusterState, actual: ClusterState) -> str:
    names = [name for name in ClusterState.__slots__ if getattr(expected, name) != getattr(actual, name)]
    first = names[0]
    return f"{first}: {str(getattr(expected, first))[:300]} and {str(getattr(actual, first))[:300]}"
