"""Defines the mutants. Each is gale with one rule broken, and the simulation must notice it within some runs.

The numbered rules are those of gale/raft/append_entries.py.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock
from zlib import crc32

import gale.core.apply
import gale.core.changes.file_edits
import gale.core.changes.owners
import gale.core.cluster.handshake
import gale.core.floating.assignment
import gale.core.floating.lease
import gale.core.health.checks.fail_open
import gale.lb.changes.file_sync
import gale.raft.consensus
import gale.raft.replica
import gale.raft.transport
import gale.raft.voting
from gale.core.cluster.handshake import HandshakeResult
from gale.core.cluster.lost_majority import LogStatus
from gale.core.cluster.membership import agreed
from gale.core.cluster.patience import LONGEST_WAIT
from gale.core.floating.address_state import AddressState
from gale.core.floating.lease import LEASE_MS, HeldLeases, LeaseGrant, LeaseGranter
from gale.core.forwarding.slots import SlotTable, rebalance
from gale.core.health.checks.blocked_paths import BlockedPaths
from gale.core.health.checks.failure_detector import FailureDetector
from gale.core.health.checks.live_machines import LiveMachines
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import DOWN, ClusterState
from gale.core.state.commands import Assign, Barrier, Command, Proposal
from gale.core.state.outcome import Applied, Outcome
from gale.core.state.state_builder import StateBuilder
from gale.core.steps import Steps
from gale.lb.loop import controller
from gale.raft import append_entries
from gale.raft.append_entries import Log, Message, PeerProgress
from gale.raft.bootstrap import Bootstrap
from gale.raft.comparison import Comparison
from gale.raft.consensus import RaftConsensus
from gale.raft.journal import Journal
from gale.raft.peers import Contacts
from gale.raft.replica import Replica
from gale.raft.transport import Peer, PeerTransport
from tests.sim.cluster import FLOATING, HEALTH, ROSTERS, Setting, disasters
from tests.sim.disk import SimDisk
from tests.sim.nemesis import PROFILES

Patches = Iterable[AbstractContextManager[Any]]


@dataclass(frozen=True)
class Mutant:
    """A Mutant is a set of patches, and a setting in which they must cause a violation within `runs` seeds.

    The patches affect only the process that runs the simulation.
    """

    patches: Callable[[], Patches]
    setting: Setting
    runs: int


MUTANTS: dict[str, Mutant] = {}


def mutant(setting: Setting, runs: int) -> Callable[[Callable[[], Patches]], None]:
    """Enter a function that yields patches into MUTANTS, under its name with hyphens."""

    def enter(patches: Callable[[], Patches]) -> None:
        MUTANTS[patches.__name__.replace("_", "-")] = Mutant(patches, setting, runs)

    return enter


NETWORK = PROFILES["network"]
LEADERS = {"isolate": 4, "cut": 2, "kill": 1}
BUSY = Setting(
    LEADERS, seconds=5.0, faults_a_second=3.0, append_bytes=300, flood=60, latency_max_s=0.02, bytes_a_second=5e4
)
RECOVERED_THEN_ROLLED_BACK = replace(disasters(3, False, give_up=1, roll_back=1), disasters=2)
MISSED_JOIN = replace(ROSTERS, weights={"missed_join": 1, "join": 0}, seconds=5.0)
SERVICES = Setting({"stop": 1, "kill": 1}, seconds=2.0, clients_pause_s=3.0, services=True)


def lent(**weights: float) -> Setting:
    """Return a setting with floating addresses and only these faults."""
    return replace(FLOATING, weights=weights, seconds=5.0, faults_a_second=3.0, latency_max_s=0.01)


@mutant(ROSTERS, runs=3)
def applied_roster_only() -> Patches:
    """Ignore the rosters that are in the log, but not applied yet."""
    yield mock.patch.object(Replica, "rosters", lambda replica: [replica.state.roster])


@mutant(ROSTERS, runs=3)
def votes_of_non_voters() -> Patches:
    """Count the vote of a load balancer that is joining or leaving."""

    def decide_without_me(replica: Replica, peers: Set[str]) -> bool:
        return all(2 * len(peers) > len(voters) for voters in replica._voter_lists())

    yield mock.patch.object(Replica, "decide_without_me", decide_without_me)


@mutant(MISSED_JOIN, runs=5)
def hellos_without_lists() -> Patches:
    """Ignore the list of load balancers in a peer's hello, so that only the log names new peers."""
    yield mock.patch.object(Contacts, "take_hello")


@mutant(Setting({"late_answers": 1}, size=5, seconds=3.0), runs=10)
def late_answers() -> Patches:
    """Break rule 1, so that a reply to an append of a previous leadership counts."""
    yield mock.patch.object(gale.raft.transport, "accepts_reply", lambda message, progress, log: log.leads)


@mutant(replace(BUSY, weights={"isolate": 2, "flap": 2}, bytes_a_second=3e4), runs=40)
def back_and_forth() -> Patches:
    """Break rule 2, so that an outdated back-off, or a success, moves the next index backwards."""

    def accepts_reply(message: Message, progress: PeerProgress, log: Log) -> bool:
        return log.leads and message["answers"][1] == log.term

    def on_append_reply(
        replica: Replica, node: Any, message: Message, sent_s: float, deliver: Callable[[Any, Message], None]
    ) -> None:
        deliver(node, message)

    yield mock.patch.object(gale.raft.transport, "accepts_reply", accepts_reply)
    yield mock.patch.object(Replica, "on_append_reply", on_append_reply)


@mutant(replace(BUSY, weights={"tail": 2, "squeeze": 1}), runs=30)
def cutting_what_matches() -> Patches:
    """Break rule 3, so that the library truncates entries that match, and backs off by one entry at a time."""

    def incoming_append(message: Message, progress: PeerProgress, log: Log) -> tuple[Message, Message | None]:
        progress.replying_to = (message["sequence"], message["term"])
        if message.get("prevLogIdx") is None:
            message = {**message, "commit_index": min(message["commit_index"], log.commit_index)}
        return message, None

    def outgoing(message: Message, progress: PeerProgress, log: Log) -> Message:
        stamped = append_entries.outgoing(message, progress, log)
        return {**stamped, **message} if message["type"] == "next_node_idx" else stamped

    yield mock.patch.object(gale.raft.transport, "incoming_append", incoming_append)
    yield mock.patch.object(gale.raft.transport, "outgoing", outgoing)


def _raising_the_commit_index(kind: str) -> Patches:
    def incoming_append(message: Message, progress: PeerProgress, log: Log) -> tuple[Message, Message | None]:
        seen, answer = append_entries.incoming_append(message, progress, log)
        if (kind == "snapshot") == ("serialized" in message) and "prevLogIdx" not in seen:
            seen = {**seen, "commit_index": message["commit_index"]}
        return seen, answer

    yield mock.patch.object(gale.raft.transport, "incoming_append", incoming_append)


@mutant(replace(BUSY, weights={"tail": 1}, entries_before_snapshot=20), runs=20)
def commit_by_snapshot() -> Patches:
    """Break rule 4, so that a part of a snapshot raises the commit index over entries that were not compared."""
    return _raising_the_commit_index("snapshot")


@mutant(replace(BUSY, weights={"tail": 1}), runs=20)
def commit_by_heartbeat() -> Patches:
    """Break rule 4, so that an empty append raises the commit index over entries that were not compared."""
    return _raising_the_commit_index("heartbeat")


@mutant(Setting({"power": 1, "power_all": 1}, faults_a_second=3.0), runs=10)
def forgotten_vote() -> Patches:
    """Send replies before the term and the vote are synced."""

    def replace(disk: SimDisk, name: str, content: bytes, marks_unhealthy: bool = True) -> None:
        if name != "meta":
            return original(disk, name, content, marks_unhealthy)
        with mock.patch.object(SimDisk, "_sync"), mock.patch.object(SimDisk, "sync_directory"):
            return original(disk, name, content)

    original = SimDisk.replace
    yield mock.patch.object(SimDisk, "replace", replace)


@mutant(Setting({"power_all": 1}), runs=10)
def hasty_acknowledgement() -> Patches:
    """Acknowledge entries before they are on the disk."""
    yield mock.patch.object(Journal, "barrier", Journal._store_vote_if_changed)


@mutant(Setting(NETWORK, seconds=2.0), runs=3)
def applied_twice() -> Patches:
    """Let the callback of a proposal raise an error that nothing catches."""

    def guarded(ended: Callable[[Outcome | None, int], None]) -> Callable[[Outcome | None, int], None]:
        def end(outcome: Outcome | None, reason: int) -> None:
            ended(outcome, reason)
            raise RuntimeError("cannot take it")

        return end

    yield mock.patch.object(gale.raft.replica, "_guarded", guarded)


@mutant(Setting({"power": 1}, size=5, seconds=5.0, latency_max_s=0.1, clients_pause_s=2.0), runs=15)
def vote_counted_twice() -> Patches:
    """Count each vote twice, so that two of five replicas are enough."""
    yield mock.patch.object(gale.raft.voting, "decides", lambda yes, in_force, configured: len(yes) > 1)
    original = PeerTransport._deliver

    def deliver(transport: PeerTransport, peer: Peer, message: Message) -> None:
        original(transport, peer, message)
        if message["type"] == "response_vote":
            original(transport, peer, message)

    yield mock.patch.object(PeerTransport, "_deliver", deliver)


@mutant(Setting({"apart": 1}, size=4, faults_a_second=3.0, latency_max_s=0.01, clients_pause_s=2.0), runs=10)
def one_list() -> Patches:
    """Count only the configured list of load balancers, although another one is in force."""

    def decides(yes: Set[str], in_force: Collection[str], configured: Collection[str]) -> bool:
        return agreed(yes, (), configured)

    yield mock.patch.object(gale.raft.voting, "decides", decides)
    yield mock.patch.object(gale.raft.voting, "majority_index", lambda held, members: max(held.values()))


@mutant(Setting({"grow": 1}, size=1, spares=2, faults_a_second=3.0), runs=20)
def beginning_beside_a_log() -> Patches:
    """Let two new load balancers start a log of their own, although a third one has a log."""
    yield mock.patch.object(Bootstrap, "allows", return_value=True)


@mutant(Setting({"jump_clock": 1}, seconds=2.0), runs=3)
def clock_in_apply() -> Patches:
    """Make the effect of an entry depend on the wall clock of the machine that applies it."""
    original = gale.core.apply.apply_in_steps

    def apply(state: ClusterState, proposal: Proposal, *position: Any) -> Steps[tuple[ClusterState, Outcome]]:
        now_ms = asyncio.get_running_loop().machine.clock.wall_ms()  # type: ignore[attr-defined]
        return original(state, replace(proposal, command=replace(proposal.command, time_ms=now_ms)), *position)

    yield mock.patch.object(gale.raft.replica, "apply_in_steps", apply)


@mutant(Setting(NETWORK, seconds=2.0), runs=3)
def slots_in_set_order() -> Patches:
    """Distribute slots differently on different machines, as iterating over a set would."""

    def in_set_order(table: SlotTable, weights: Mapping[int, int]) -> SlotTable:
        table = rebalance(table, weights)
        address = asyncio.get_running_loop().machine.address  # type: ignore[attr-defined]
        if len(weights) < 2 or crc32(address.encode()) % 2:
            return table
        first, second, *_ = weights
        owners = [{first: second, second: first}.get(owner, owner) for owner in memoryview(table.owners).cast("H")]
        return replace(table, owners=b"".join(owner.to_bytes(2, "little") for owner in owners))

    yield mock.patch.object(gale.core.apply, "rebalance", in_set_order)


@mutant(Setting(NETWORK, seconds=1.0, another_configuration=True), runs=3)
def configuration_unchecked() -> Patches:
    """Exchange messages with a load balancer that has another configuration, although a single one is enforced."""
    yield mock.patch.object(gale.raft.transport, "compare_hellos", return_value=HandshakeResult())


@mutant(Setting({"forget": 1}), runs=5)
def voting_without_a_log() -> Patches:
    """Let a replica that has lost its log vote at once."""
    yield mock.patch.object(Replica, "learner", property(lambda replica: False))
    yield mock.patch.object(Journal, "learner", property(lambda journal: False))


@mutant(Setting({"isolate": 1, "isolate_one_way": 1}), runs=5)
def leading_alone() -> Patches:
    """Let a leader that gets no replies go on leading."""

    def keep_leading(replica: Replica) -> None:
        """The library would take a Mock for a replicated method."""

    yield mock.patch.object(Replica, "_step_down_without_majority", keep_leading)


@mutant(SERVICES, runs=10)
def leaders_file() -> Patches:
    """Let a new leader put its own file in force."""

    def is_due(state: ClusterState, me: str, file: Any, *, leads: bool) -> bool:
        return state.files.get(me) != file.digest or (leads and state.file.hash != file.hash)

    yield mock.patch.object(gale.lb.changes.file_sync, "is_due", is_due)
    yield mock.patch.object(gale.lb.changes.file_sync, "replaces_all", return_value=True)


@mutant(SERVICES, runs=10)
def whole_file() -> Patches:
    """Let an edited file replace all entries of lb.toml, even those that were changed elsewhere."""
    original = gale.core.changes.file_edits.merge_in_steps

    def merge_in_steps(bases: Any, file: Any, cluster: Any, *rest: Any) -> Any:
        return original([cluster], file, cluster, *rest)

    yield mock.patch.object(gale.core.changes.file_edits, "merge_in_steps", merge_in_steps)


@mutant(SERVICES, runs=20)
def outdated_merge() -> Patches:
    """Let the log accept an edit that was merged with a previous revision."""
    yield mock.patch.object(gale.core.changes.owners, "_outdated", return_value="")


@mutant(SERVICES, runs=10)
def any_owner() -> Patches:
    """Let an owner take the name of another owner's service."""
    yield mock.patch.object(gale.core.changes.owners, "require")
    yield mock.patch.object(gale.core.changes.owners, "validate_config", return_value=())


@mutant(SERVICES, runs=10)
def last_part() -> Patches:
    """Apply only the last part of a change that has several."""
    yield mock.patch.object(gale.core.changes.owners, "joined", lambda parts: parts[-1])


@mutant(Setting(LEADERS, faults_a_second=3.0), runs=10)
def repeated_commands() -> Patches:
    """Let a proposal that is submitted again take effect again."""
    yield mock.patch.object(gale.core.apply, "stale", return_value=None)


@mutant(lent(wakes_alone=1), runs=10)
def lease_from_arrival() -> Patches:
    """Count a lease from the arrival of its grant, instead of from the request."""
    original = HeldLeases.take

    def take(leases: HeldLeases, grant: LeaseGrant, now_ms: int) -> bool:
        return original(leases, replace(grant, request_ms=now_ms), now_ms)

    yield mock.patch.object(HeldLeases, "take", take)


@mutant(FLOATING, runs=10)
def lease_without_index() -> Patches:
    """Apply a grant to all assignments in the receiver's log, however old they are."""
    original = HeldLeases.take

    def take(leases: HeldLeases, grant: LeaseGrant, now_ms: int) -> bool:
        return original(leases, replace(grant, assignments=(0,)), now_ms)

    yield mock.patch.object(HeldLeases, "take", take)
    yield mock.patch.object(HeldLeases, "until_ms", lambda leases, assignment: leases._until_ms.get(0, 0))


@mutant(replace(lent(isolate_leader=1), faults_a_second=0.7, latency_max_s=0.001, floating=3), runs=20)
def lease_of_any_age() -> Patches:
    """Let a leader that has lost its majority go on granting full leases."""
    original = LeaseGranter.grant

    def grant(
        lender: LeaseGranter,
        state: ClusterState,
        holder: str,
        majority_confirmed_ms: int | None,
        now_ms: int,
        *rest: int,
    ) -> LeaseGrant:
        return original(lender, state, holder, now_ms if majority_confirmed_ms is not None else None, now_ms, *rest)

    yield mock.patch.object(LeaseGranter, "grant", grant)


@mutant(lent(inherit=1), runs=20)
def lease_before_own_entry() -> Patches:
    """Let a new leader grant leases before it has applied an entry of its own term."""
    yield mock.patch.object(Replica, "settled", True)


@mutant(lent(slow_commit=1), runs=20)
def lease_while_taken_away() -> Patches:
    """Let a leader grant leases on an address that it is taking away."""
    yield mock.patch.object(LeaseGranter, "withhold")


@mutant(lent(wakes_alone=1, isolate=1), runs=20)
def hasty_assignment() -> Patches:
    """Take an address away before its lease ends."""
    yield mock.patch.object(gale.core.floating.lease, "EXPIRY_WAIT_MS", 240)


@mutant(replace(lent(isolate_holder=1), faults_a_second=0.7, latency_max_s=0.001), runs=20)
def unshortened_lease() -> Patches:
    """Let a holder use a lease of the full length, although the leader waits only for a short one."""
    original = LeaseGranter.grant

    def grant(lender: LeaseGranter, *arguments: Any) -> LeaseGrant:
        return replace(original(lender, *arguments), age_ms=0)

    yield mock.patch.object(LeaseGranter, "grant", grant)


@mutant(FLOATING, runs=40)
def hasty_leader() -> Patches:
    """Let a new leader take addresses without waiting for the leases that its predecessor granted."""
    original = LeaseGranter.update

    def update(lender: LeaseGranter, state: ClusterState, now_ms: int) -> None:
        new = not lender._leases
        original(lender, state, now_ms)
        if new:
            long_ago = now_ms - LONGEST_WAIT.daemon_ms
            lender._leases = {
                name: known._replace(renewed_ms=long_ago, over_ms=now_ms) for name, known in lender._leases.items()
            }

    yield mock.patch.object(LeaseGranter, "update", update)


@mutant(lent(leader_goes=1), runs=20)
def late_assignment() -> Patches:
    """Let an assignment take effect in any term. A leader that is cut off proposes it, as those before 0.7.0 do."""
    original = LeaseGranter.grant

    def grant(lender: LeaseGranter, *arguments: Any) -> LeaseGrant:
        """Keep the length of the leader's own lease, which comes from the patched constant too."""
        return original(lender, *arguments[:-1], min(arguments[-1], LEASE_MS))

    yield mock.patch("gale.raft.leases.LEASE_MS", float("inf"))
    yield mock.patch.object(LeaseGranter, "grant", grant)

    def assign(draft: StateBuilder, command: Assign, term: int) -> Outcome:
        return gale.core.floating.assignment.assign(draft, command, command.term)

    yield mock.patch.object(gale.core.apply, "assign", assign)


@mutant(FLOATING, runs=10)
def release_while_answering() -> Patches:
    """Let a holder release an address, but answer for it until its lease ends."""
    yield mock.patch.object(AddressState, "silenced", lambda state, now_ms: state)


@mutant(FLOATING, runs=10)
def no_assignment() -> Patches:
    """Leave an address with a holder that is gone."""
    yield mock.patch.object(gale.core.floating.assignment, "_replace_holder", return_value=None)


@mutant(Setting(LEADERS, faults_a_second=3.0, clients_pause_s=0.1), runs=10)
def local_reads() -> Patches:
    """Serve a strong read without going through the log."""
    original = RaftConsensus.propose

    async def propose(consensus: RaftConsensus, command: Command) -> Outcome:
        return Applied() if isinstance(command, Barrier) else await original(consensus, command)

    yield mock.patch.object(RaftConsensus, "propose", propose)


@mutant(HEALTH, runs=1)
def silence_ignored() -> Patches:
    """Make the failure detector find no silent node."""
    yield mock.patch.object(FailureDetector, "_silent", return_value={})


@mutant(HEALTH, runs=2)
def one_failure_counts() -> Patches:
    """Take a machine out after a single lost probe."""
    yield mock.patch.object(HealthTracker, "_has_fallen", return_value=True)


@mutant(HEALTH, runs=1)
def second_check_ignored() -> Patches:
    """Count the heartbeats of a node whether or not its second check passes."""
    original = HealthTracker.heartbeat

    def heartbeat(tracker: HealthTracker, *arguments: Any) -> None:
        tracker._second_check_passed.update(tracker.second_checks)
        original(tracker, *arguments)

    yield mock.patch.object(HealthTracker, "heartbeat", heartbeat)


@mutant(HEALTH, runs=1)
def members_never_down() -> Patches:
    """Never vote that a member is down."""
    original = HealthTracker._vote_on_member

    def vote(tracker: HealthTracker, subject: tuple[str, str], health: Any) -> None:
        if health.status != DOWN:
            original(tracker, subject, health)

    yield mock.patch.object(HealthTracker, "_vote_on_member", vote)


@mutant(HEALTH, runs=1)
def data_paths_ignored() -> Patches:
    """Ignore the failed probes of data paths."""
    yield mock.patch.object(BlockedPaths, "record")


@mutant(HEALTH, runs=1)
def fail_open_keeps_nobody() -> Patches:
    """Let failed checks win over fail-open."""
    yield mock.patch.object(gale.core.health.checks.fail_open, "_may_accept_connections", return_value=False)


@mutant(HEALTH, runs=1)
def fail_open_keeps_the_dead() -> Patches:
    """Let fail-open keep members that accept no connections."""
    yield mock.patch.object(gale.core.health.checks.fail_open, "_may_accept_connections", return_value=True)


@mutant(HEALTH, runs=1)
def own_link_never_suspected() -> Patches:
    """Let a load balancer without a quorum remove nodes although it reaches none of them."""
    yield mock.patch("gale.core.health.checks.self_doubt.SelfDoubt.hears_no_server", False)


@mutant(HEALTH, runs=2)
def live_machines_unreported() -> Patches:
    """Report a failure without saying that the machine still answers."""
    yield mock.patch.object(LiveMachines, "vouch")


@mutant(RECOVERED_THEN_ROLLED_BACK, runs=20)
def old_disk_unnoticed() -> Patches:
    """Let a load balancer that is alone in its log ignore that a peer is further ahead."""

    def why_obsolete(mine: Any, theirs: Any, alone_at: Any) -> str:
        return gale.core.cluster.handshake.why_obsolete(mine, theirs, None)

    yield mock.patch.object(gale.raft.replica, "why_obsolete", why_obsolete)


@mutant(disasters(3, True, roll_back=1), runs=10)
def strangers_unheard() -> Patches:
    """Exchange no hellos with load balancers that are not on the list."""
    yield mock.patch.object(PeerTransport, "_greet_stranger")


@mutant(disasters(2, True, roll_back=1), runs=40)
def hasty_start() -> Patches:
    """Hold an election right after the start, without waiting for the hellos of others."""
    yield mock.patch.object(gale.raft.voting, "LISTEN_S", 0.0)


@mutant(disasters(3, False, give_up=1), runs=10)
def recovery_unnoticed() -> Patches:
    """Let a load balancer keep a log that a recovery has made obsolete."""
    yield mock.patch.object(gale.core.cluster.handshake, "_was_given_up", return_value=False)


@mutant(disasters(5, False, give_up_with_unequal_logs=1), runs=10)
def recovery_of_any_log() -> Patches:
    """Recover although a load balancer that answers has a newer log."""
    yield mock.patch.object(LogStatus, "is_newer_than", return_value=False)


@mutant(disasters(3, False, give_up=1), runs=1)
def recovery_with_quorum() -> Patches:
    """Recover a cluster that has a quorum."""
    yield mock.patch.object(gale.raft.consensus, "why_not_recoverable", return_value="")


@mutant(disasters(3, False, give_up=1), runs=40)
def recovery_without_tail() -> Patches:
    """Recover only the entries that the survivor knows to be committed."""

    def state_after_log(replica: Replica) -> Steps[ClusterState]:
        yield
        return replica.state

    yield mock.patch.object(Replica, "state_after_log", state_after_log)


@mutant(disasters(3, False, give_up=1), runs=20)
def recovery_without_addresses() -> Patches:
    """Leave the floating addresses with their lost holders in a recovery, so that the survivor has to wait for them."""
    original = StateBuilder.assign_floating

    def assign_floating(draft: StateBuilder, name: str, holder: str, cause: str, **named: bool) -> None:
        if "recovers" not in cause:
            original(draft, name, holder, cause, **named)

    yield mock.patch.object(StateBuilder, "assign_floating", assign_floating)


@mutant(disasters(2, True, roll_back=1), runs=10)
def pair_without_vote() -> Patches:
    """Let no learner vote, not even in a pair after a rollback."""
    yield mock.patch.object(Replica, "votes", property(lambda replica: not replica.learner))


@mutant(disasters(5, True, roll_back_two=1), runs=10)
def leading_with_old_list() -> Patches:
    """Let load balancers go on leading although they have heard of a newer list."""
    yield mock.patch.object(Replica, "lacks_roster", False)


@mutant(disasters(2, True, split=1), runs=1)
def second_leader_unnoticed() -> Patches:
    """Report no second leader."""
    yield mock.patch.object(Comparison, "take_leader")


@mutant(disasters(3, False, give_up=1), runs=10)
def time_never_set_back() -> Patches:
    """Keep the time of a clock that was ahead."""
    yield mock.patch.object(controller, "correction", return_value=None)
