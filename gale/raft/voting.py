"""Adds pre-vote and safe changes of membership to the library's elections, and tracks who the leader is.

A replica that was cut off and returns must not depose a working leader. So before it raises its term, it asks its peers
whether they would vote for it, and only a majority starts an election (pre-vote, Raft thesis 9.6).

The library counts majorities of the configured list of load balancers only. While another list is in force, a majority
of that list is needed too (gale/core/cluster/membership.py). The winner of the library's election therefore waits for
further votes, the library is shown no higher match indexes than may be committed, and a leader steps down when a
majority of either list does not reply.

If the log holds the list, the same means enforce a majority of each roster that counts (gale/core/cluster/roster.py).

A replica whose kernel still answers gets more time before it is given up, as a leader and as a follower
(gale/core/cluster/patience.py). Only elections wait for it. The status shows no quorum after the usual election
timeout.
"""

import math
import random
from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass

import pysyncobj.syncobj
import structlog
from pysyncobj import SyncObj
from pysyncobj.node import Node

from gale.core.cluster.membership import agreed, decides, majority_index
from gale.core.cluster.patience import LONGEST_WAIT, Silence
from gale.core.cluster.roster import Roster
from gale.core.floating.leader_placement import better_leaders
from gale.core.state.cluster_state import ClusterState
from gale.raft import transport
from gale.raft.append_entries import Message
from gale.raft.journal import Journal

log = structlog.get_logger()

ELECTION_MIN_S = 0.3
ELECTION_MAX_S = 0.6
STARVED_LEADER_MS = 1_500
"""The wait for a silent leader grows no further than this, because the holders need a lease before their grace ends."""
AWAIT_S = 0.05, 0.3
"""A follower that still waits for its leader looks again after a random time in this range, to avoid split votes."""
HOLDER_DELAY_MS = 300
"""A holder of floating addresses campaigns this much later, so that another load balancer wins if it can."""
LEADER_CONTACT_S = 0.25
"""A leader that was in contact within this time counts as working. Its heartbeats come five times as often."""
RESUME_S = 0.5
"""After a pause of its own, a leader waits this long for replies. If all machines paused, that saves an election."""
LISTEN_S, LISTEN_MAX_S = 1.0, 10.0
"""After its start, a replica waits so long for the hellos of others, which may show that its log is obsolete.

The second time applies while somebody keeps calling, because TLS handshakes time out on a machine that is busy booting.
"""


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A LogPosition says how far a replica's log reaches, for a pre-vote."""

    term: int
    last_log_term: int
    last_log_index: int
    has_leader: bool = False  # It is the leader, or has just been in contact with the leader.


def would_vote(candidate: LogPosition, voter: LogPosition) -> bool:
    """Return whether the voter grants the candidate a pre-vote."""
    # A replica with a greater term cannot follow the current leader. Only an election brings it back.
    if candidate.term != voter.term:
        return candidate.term > voter.term
    if voter.has_leader:
        return False
    return (candidate.last_log_term, candidate.last_log_index) >= (voter.last_log_term, voter.last_log_index)


class Voter(SyncObj):
    """A Voter is the part of a replica that votes, campaigns and leads."""

    state: ClusterState
    journal: Journal
    _SyncObj__raftElectionDeadline: float

    def __init__(self, members: tuple[str, ...], managed: bool, founds: bool) -> None:
        """Set up the voter. This must run before the library's own `__init__`, which already calls this object."""
        self._members = members
        self._managed = managed  # The log holds the list of load balancers, and `members` has only first contacts.
        self._founds = founds  # It may start such a log.
        self._prevotes: set[str] = set()  # the replicas that would vote for this one in the next term
        self._may_campaign = False
        self._votes: tuple[int, set[str]] = (0, set())  # the last term in which it got votes, and their senders
        self._leader_contact: tuple[Node, float] | None = None  # the leader, and the time of its last message
        self._resumed_s = -math.inf  # when it last noticed that it had been paused
        self._lacks_replies = False  # It still leads, but a majority has not replied within an election timeout.

    @property
    def transport(self) -> transport.PeerTransport:
        peer_transport: transport.PeerTransport = self._SyncObj__transport  # type: ignore[attr-defined]
        return peer_transport

    @property
    def term(self) -> int:
        return self._getTerm()

    @property
    def leads(self) -> bool:
        return self._isLeader()

    @property
    def learner(self) -> bool:
        return self.journal.learner

    @property
    def fresh(self) -> bool:
        return self.term == 0 and self.journal[-1][1] == 1

    @property
    def votes(self) -> bool:
        raise NotImplementedError

    @property
    def lacks_roster(self) -> bool:
        """Return whether a peer has reported a committed roster that is not in this log, so that it must not lead."""
        raise NotImplementedError

    def rosters(self) -> list[Roster]:
        """Return the applied roster, and the later ones in the log."""
        raise NotImplementedError

    def _voter_lists(self) -> list[tuple[str, ...]]:
        """Return the voters of each roster that counts. Before the first roster, only the founder has a vote."""
        lists = [roster.voters for roster in self.rosters() if roster.version]
        return lists or [(str(self.selfNode.id),) if self._founds else ()]

    @property
    def alone(self) -> bool:
        """Return whether it is the only voter of its configured list, the list in force, or the rosters."""
        me = (str(self.selfNode.id),)
        if self._managed:
            return not self.learner and all(voters == me for voters in self._voter_lists())
        return self._members == me or (self.state.members == me and not self.learner)

    def leader(self) -> str | None:
        """Return the address of the leader, which is this replica or was recently in contact with it, or None."""
        if self._isLeader():
            return None if self._lacks_replies else str(self.selfNode.id)
        if self._leader_contact and self._has_leader_contact(ELECTION_MAX_S):
            return str(self._leader_contact[0].id)
        return None

    def replied_within(self, seconds: float) -> frozenset[str]:
        """Return the peers that have replied to this leader within the given time."""
        now_s = library_s()
        replied_s: dict[Node, float] = self._SyncObj__lastResponseTime  # type: ignore[attr-defined]
        return frozenset(peer.id for peer, at_s in replied_s.items() if now_s - at_s <= seconds)

    def connected(self) -> frozenset[str]:
        peers: set[Node] = self._SyncObj__connectedNodes  # type: ignore[attr-defined]
        return frozenset(peer.id for peer in peers)

    def step_down(self) -> None:
        if self._isLeader():
            self._forget_leader()
        self._SyncObj__setState(0)  # type: ignore[attr-defined]  # follower

    def has_majority(self, yes: Set[str]) -> bool:
        """Return whether these peers and this replica are enough to decide."""
        if self._managed:
            return self.decide_without_me(yes | {str(self.selfNode.id)})
        return self.alone or decides(yes | {str(self.selfNode.id)}, self.state.members, self._members)

    def decide_without_me(self, peers: Set[str]) -> bool:
        """Return whether these peers are a majority by themselves."""
        if self._managed:
            return all(2 * len(peers & set(voters)) > len(voters) for voters in self._voter_lists())
        return agreed(peers, self.state.members, self._members)

    @property
    def wait(self) -> Silence:
        return self.transport.liveness.wait

    @property
    def had_recent_false_alarm(self) -> bool:
        return self.transport.liveness.had_recent_false_alarm(library_s())

    def silence(self, peer: str) -> Silence:
        return self.transport.liveness.silence(peer, library_s())

    def _watch_peers(self) -> None:
        """Watch the leader, or all peers if this replica follows none."""
        contact = None if self.leads else self._leader_contact
        self.transport.watch([str(contact[0].id)] if contact else self.transport.peers)

    def _step_down_without_majority(self) -> None:
        self._lacks_replies = self.leads and not self.has_majority(self.replied_within(ELECTION_MAX_S))
        paused_s = library_s() - self.transport.heartbeats_due_s
        if self._lacks_replies and self.has_majority(self.replied_within(paused_s + ELECTION_MIN_S)):
            self._resumed_s = library_s()  # They replied for as long as it asked, so it was paused itself.
        is_overdue = self._lacks_replies and library_s() - self._resumed_s > RESUME_S
        if self.leads and (self.lacks_roster or (is_overdue and not self.has_majority(self._awaited_peers()))):
            self.step_down()

    def _awaited_peers(self) -> frozenset[str]:
        """Return the followers that have replied recently, or may still do so."""
        late = self.replied_within(self.wait.daemon_ms / 1_000) & self.connected()
        running = {peer for peer in late if self.silence(peer).machine_ms < self.wait.machine_ms}
        return self.replied_within(ELECTION_MAX_S) | running

    def _awaits_leader(self) -> bool:
        """Return whether a follower should go on waiting, although its election timeout has passed."""
        if self._leader_contact is None:
            return False
        leader, contact_s = self._leader_contact
        should_defer = set(better_leaders(self.state, str(self.selfNode.id))) - {str(leader.id)}
        delay_ms = HOLDER_DELAY_MS if should_defer else 0
        since_ms, silence = 1_000 * (library_s() - contact_s), self.silence(str(leader.id))
        # A gale-lb that keeps sending other messages has stepped down. After a stall, they come before its heartbeats.
        others_s = min((since_ms - silence.daemon_ms) / 1_000, self.transport.liveness.running_s(str(leader.id)))
        if not self.isNodeConnected(leader) or others_s > LEADER_CONTACT_S / 2:
            return since_ms < 1_000 * ELECTION_MIN_S + delay_ms
        # This replica was paused itself, perhaps together with the leader. It waits for that reason only once.
        if library_s() - self._SyncObj__raftElectionDeadline > ELECTION_MIN_S and self._resumed_s < contact_s:
            self._resumed_s = library_s()
            return True
        wait = self.wait._replace(daemon_ms=min(self.wait.daemon_ms, STARVED_LEADER_MS))
        return not silence.exceeds(wait, delay_ms) and since_ms < LONGEST_WAIT.daemon_ms + delay_ms

    @contextmanager
    def _committing_by_both_lists(self) -> Iterator[None]:
        """Keep the leader, for one tick, from committing what a majority of another list that counts does not have."""
        in_force = self.state.members
        if not self.leads or self.alone or (not self._managed and in_force in ((), self._members)):
            yield
            return
        matches: dict[Node, int] = self._SyncObj__raftMatchIndex  # type: ignore[has-type]
        held = {str(peer.id): index for peer, index in matches.items()}
        held[str(self.selfNode.id)] = self.journal[-1][1]
        lists = self._voter_lists() if self._managed else [in_force]
        committable = min(majority_index(held, voters) for voters in lists)
        self._SyncObj__raftMatchIndex = {peer: min(index, committable) for peer, index in matches.items()}
        try:
            yield
        finally:
            self._SyncObj__raftMatchIndex = matches

    def _classify_peers(self) -> None:
        """Make the peers read-only nodes of the library while this replica decides alone, and voters otherwise.

        Read-only nodes receive the log, but nobody waits for them.
        """
        voters: set[Node] = self._SyncObj__otherNodes  # type: ignore[has-type]
        observers: set[Node] = self._SyncObj__readonlyNodes  # type: ignore[has-type]
        if voters and self.alone:
            voters, observers = set(), voters
        elif observers and not self.alone:
            voters, observers = observers, set()
        else:
            return
        self._SyncObj__otherNodes, self._SyncObj__readonlyNodes = voters, observers

    def _set_peers(self, addresses: Set[str]) -> None:
        """Give the library these peers. Those that vote in no roster that counts are its read-only nodes."""
        peers = {Node(address) for address in addresses}
        before = self._SyncObj__otherNodes | self._SyncObj__readonlyNodes
        for peer in peers - before:
            self._SyncObj__raftNextIndex[peer] = self.journal[-1][1] + 1  # type: ignore[attr-defined]
            self._SyncObj__raftMatchIndex[peer] = 0
            self._SyncObj__lastResponseTime[peer] = -math.inf  # type: ignore[attr-defined]
        voting = {address for voters in self._voter_lists() for address in voters}
        voters = {peer for peer in peers if peer.id in voting}
        self._SyncObj__otherNodes, self._SyncObj__readonlyNodes = voters, peers - voters

    def _bootstrap_if_allowed(self) -> None:
        """End the learner state if a majority of the load balancers have no log and never had one."""
        if self.learner and self.fresh and (self._founds if self._managed else self.transport.may_start()):
            self.journal.set_learner(False)
            log.info("this load balancer starts a new log", members=len(self._members))

    @contextmanager
    def _campaigning_only_after_prevote(self) -> Iterator[None]:
        """Keep the library, for one tick, from starting an election that no pre-vote has allowed.

        The deadline is hidden from the library because it reads the clock again, and may find the deadline passed by
        then.
        """
        waits = self._run_prevote()
        deadline_s = self._SyncObj__raftElectionDeadline
        if waits:
            self._SyncObj__raftElectionDeadline = math.inf
        try:
            yield
        finally:
            if self._SyncObj__raftElectionDeadline == math.inf:
                self._SyncObj__raftElectionDeadline = deadline_s

    def _run_prevote(self) -> bool:
        """Start a pre-vote if the election timeout has passed. Return whether an election must still wait."""
        if self.alone:
            return self._is_listening
        if self._isLeader() or self._SyncObj__raftElectionDeadline >= library_s():
            return True
        if self.journal.writes.done < self.journal.writes.submitted:
            # Nothing could be sent now. The voters' disks may be as slow, so their answers get more time too.
            self._postpone_election()
            self._SyncObj__raftElectionDeadline += random.uniform(1, 3) * min(self.journal.writes.waiting_s, 2.0)
        elif self.journal.learner or not self.journal.healthy or self._is_joining or self._is_listening:
            self._postpone_election()
        elif self._may_campaign or self._SyncObj__transferInProgress:  # type: ignore[attr-defined]
            self._may_campaign = False
            return False
        elif self._awaits_leader():
            self._SyncObj__raftElectionDeadline = library_s() + random.uniform(*AWAIT_S)
        else:
            self._postpone_election()
            self._forget_leader()
            self._prevotes = {self.selfNode.id}
            request = {"type": "prevote", **self._log_position_fields()}
            for peer in sorted(self.otherNodes, key=lambda peer: str(peer.id)):
                self.transport.send(peer, request)
        return True

    @property
    def _is_listening(self) -> bool:
        """Return whether it has just started, and may not have heard yet from a load balancer that knows more.

        If it is alone on its roster, it cannot know whom to wait for.
        """
        limit_s = LISTEN_MAX_S if self.transport.is_being_called else LISTEN_S
        if self.isReady() or library_s() - self.transport.started_s >= limit_s:
            return False
        return (self._managed and self.alone) or not self.transport.has_heard_all

    @property
    def _is_joining(self) -> bool:
        """Return whether the log holds the list, and this replica is neither a voter nor leaving.

        One that is leaving still campaigns, because it may have entries that the remaining voters need.
        """
        me = str(self.selfNode.id)
        return self._managed and not any(me in (*roster.voters, *roster.leaving) for roster in self.rosters())

    def _postpone_election(self) -> None:
        timeout_s = self._SyncObj__generateRaftTimeout()  # type: ignore[attr-defined]
        self._SyncObj__raftElectionDeadline = library_s() + timeout_s

    def _forget_leader(self) -> None:
        self._leader_contact = None
        if self._getLeader() is not None:
            self._SyncObj__raftLeader = None
            self._SyncObj__onLeaderChanged()  # type: ignore[attr-defined]

    def _has_leader_contact(self, within_s: float) -> bool:
        if self._isLeader():
            return True
        if self._leader_contact is None or not self.isNodeConnected(self._leader_contact[0]):
            return False
        return library_s() - self._leader_contact[1] <= within_s

    def _log_position_fields(self) -> Message:
        _, index, term = self.journal[-1]
        return {"term": self.term, "last_log_term": term, "last_log_index": index}

    # Called by the library.

    def _SyncObj__onMessageReceived(self, node: Node, message: Message) -> None:
        if message["type"] == "response_vote":
            if self._votes[0] != message["term"]:
                self._votes = (message["term"], set())
            self._votes[1].add(str(node.id))
        super()._SyncObj__onMessageReceived(node, message)  # type: ignore[misc]

    def _SyncObj__onBecomeLeader(self) -> None:
        """Become the leader if both lists agree. The library calls this for each vote from its majority on."""
        term, votes = self._votes
        if self.has_majority(votes if term == self.term else set()) and not self.lacks_roster:
            self._lacks_replies = False
            super()._SyncObj__onBecomeLeader()  # type: ignore[misc]

    # For the transport (TransportOwner).

    def on_heartbeat_request(self, node: Node, term: int) -> bool:
        if term != self.term or self.leads or not self.journal.healthy:
            return False
        self._leader_contact = (node, library_s())
        self._may_campaign = False
        if not self._SyncObj__transferInProgress:  # type: ignore[attr-defined]
            self._postpone_election()
        return True

    def on_heartbeat_reply(self, node: Node, term: int, asked_s: float) -> None:
        if self.leads and term == self.term:
            replied_s: dict[Node, float] = self._SyncObj__lastResponseTime  # type: ignore[attr-defined]
            replied_s[node] = max(replied_s.get(node, 0.0), min(asked_s, library_s()))

    def on_prevote_message(self, node: Node, message: Message) -> Message | None:
        if message["type"] == "prevote":
            candidate = LogPosition(message["term"], message["last_log_term"], message["last_log_index"])
            mine = LogPosition(**self._log_position_fields(), has_leader=self._has_leader_contact(LEADER_CONTACT_S))
            yes = would_vote(candidate, mine) and self.votes
            return {"type": "prevote_answer", "yes": yes, "term": self.term, "asked_term": message["term"]}
        if message["term"] > self.term:
            self._SyncObj__setCurrentTerm(message["term"], None)  # type: ignore[attr-defined]
            self._SyncObj__setState(0)  # type: ignore[attr-defined]  # follower
        if message["yes"] and message["asked_term"] == self.term and not self._has_leader_contact(LEADER_CONTACT_S):
            self._prevotes.add(node.id)
            if self.has_majority(self._prevotes):
                self._may_campaign = True
                self._SyncObj__raftElectionDeadline = 0.0
        return None


def library_s() -> float:
    """Return the time on the library's clock, which the simulator replaces."""
    return pysyncobj.syncobj.monotonicTime()
