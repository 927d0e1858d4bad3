"""Simulates disasters that Raft alone cannot survive, and the operator who repairs the cluster afterwards.

Majorities are lost, disks are rolled back to earlier snapshots, and all the while clocks are stepped in both
directions. Committed entries may be lost then, so the rules in invariants.py hold only until the first disaster. These
take their place:

- Once the machines can reach each other again, only one cluster remains, with equal states and one holder for each
  address. If an operator has recovered both sides for good, both say that there are two leaders.
- After temporary recoveries, all machines vote again without an operator. Each change is then in force or saved.
- A machine that was given up, or rolled back to when it was alone, never leads or answers for an address with that log
  if it can reach the cluster when it starts.
- A recovery is refused while there is a quorum. It keeps what any machine that answers knows to be committed, and the
  survivor does not stop answering for its addresses.
- Once the clocks are right again, so is the cluster's time.
"""

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gale.codec.log import LogCodec
from gale.core.cluster.roster import adding
from gale.core.state.cluster_state import ClusterState, Floating
from gale.core.state.commands import AuditInfo, BanClients, SetRoster
from gale.core.steps import at_once
from gale.errors import ConsensusError
from tests.sim.cluster import Cluster, Setting
from tests.sim.holders import Holders
from tests.sim.invariants import InvariantChecker
from tests.sim.loop import VirtualLoop
from tests.sim.machine import EPOCH_MS, Machine
from tests.sim.nemesis import links_between
from tests.sim.trace import Violation

REPAIR_S = 15.0
NOTICE_S = 10.0
GAP_S = 0.1  # The kernel keeps opening flows for longer than this after it has stopped answering.
STEPS_MS = (60_000, 7_200_000, 400 * 86_400_000)


@dataclass(frozen=True)
class Snapshot:
    """A Snapshot is a copy of a machine's disk."""

    files: dict[str, bytes]
    founds: bool
    alone: bool  # The machine decided alone when it was taken.


class ForkingChecker(InvariantChecker):
    """A ForkingChecker stops comparing histories once `forked` is set."""

    forked = False

    def applied(self, *arguments: Any) -> None:  # type: ignore[override]
        if not self.forked:
            super().applied(*arguments)

    def sent(self, *arguments: Any) -> None:  # type: ignore[override]
        if not self.forked:
            super().sent(*arguments)

    def check_after_turn(self, machine: Machine, loop: VirtualLoop) -> None:
        if loop.failures or not self.forked:
            super().check_after_turn(machine, loop)


class SplittingHolders(Holders):
    """SplittingHolders allows two machines to answer for an address while `split` is set."""

    split = False

    def serve(self, machine: Machine, number: int, until_ms: int, now_s: float) -> None:
        known = self._until_s[number]
        others = {other: known.pop(other) for other in list(known) if self.split and other != machine.address}
        super().serve(machine, number, until_ms, now_s)
        known.update(others)

    def answering(self, now_s: float) -> set[str]:
        return {machine for known in self._until_s.values() for machine, end_s in known.items() if end_s > now_s}


class DisasterRun(Cluster):
    """A DisasterRun builds a cluster, and then goes through disasters and their repairs, one after another."""

    def __init__(self, seed: int, setting: Setting) -> None:
        super().__init__(seed, setting)
        self._rng = random.Random(f"{seed} disasters")
        self._all = list(self.machines.values())
        self.checker: ForkingChecker = ForkingChecker(self.network, self.trace, self.machines)
        self.holders: SplittingHolders = SplittingHolders(self.trace, setting.floating)
        self._snapshots: dict[Machine, list[Snapshot]] = {machine: [] for machine in self._all}
        self._obsolete: set[Machine] = set()  # These must not lead or answer until they have dropped their logs.
        for machine in self._all:
            machine.holders, machine.takes_over_without_quorum = self.holders, True
            machine.key = f"key of {machine.ip}" if setting.managed else ""
        if setting.managed:
            self._all[0].founds, self._all[0].members = True, (self._all[0].address,)
            self.participants = self._all[:1]

    def _run(self) -> None:
        for machine in self.participants:
            machine.boot()
        if self.setting.managed and self._rng.random() < 0.2:
            self._take_snapshots()  # This one is from before the first start.
        self._require_one_cluster()
        self.workload.start(self.outside)
        stepping = self.outside.create_task(self._step_clocks())
        self._replace_missing()
        for _ in range(self.setting.disasters):
            self._pass(self._rng.uniform(0.2, 1.5))
            (disaster,) = self._rng.choices(list(self.setting.weights), list(self.setting.weights.values()))
            self.trace.add(f"disaster: {disaster}", self.world.now_s)
            self.holders.split = True  # Without a quorum, a machine may answer for a moment beside the next holder.
            getattr(self, f"_{disaster}")()
            self.network.heal()
            self._require_one_cluster()
            self._replace_missing()
        stepping.cancel()
        self.workload.stop()
        for machine in self._all:
            machine.clock.offset_ms = 0
        self._until(self._is_on_time, REPAIR_S, "the cluster's time stays wrong", self._describe_machines)
        self._require_one_cluster()
        self._all_commit()

    # The disasters.

    def _give_up(self, with_unequal_logs: bool = False) -> None:
        """Lose a majority of the machines, or of their logs, and recover. Then the lost machines come back."""
        self._require_refusal()
        everybody = self._rng.sample(self._all, len(self._all))
        count = 2 if with_unequal_logs else self._rng.randint(1, len(everybody) // 2)
        survivors, lost = everybody[:count], everybody[count:]
        blocked = []
        if with_unequal_logs or (count > 1 and self._rng.random() < 0.7):
            blocked = links_between(survivors[0], lost)
            self.network.block(*blocked)  # Otherwise the segments on their way would still bring its log up to date.
            self._leave_behind(*survivors)
        # With a hand-written list, a majority without logs would start a new cluster.
        may_lose_logs = self.setting.managed or count == len(lost)
        how = self._rng.choice(("power", "network", "logs" if may_lose_logs else "power"))
        self.trace.add(f"{[machine.ip for machine in lost]} lose their {how}", self.world.now_s)
        for machine in lost:
            if how == "network":
                self.network.block(*links_between(machine, survivors))
            else:
                machine.cut_power()
        self._pass(1.0)
        for machine in lost if how == "logs" else ():
            machine.drive.wipe()
            machine.lost = True
            machine.boot()
        if self._rng.random() < 0.3:
            survivors[0].kill()
            survivors[0].boot()
        self._pass(self._rng.choice((1.0, 5.5)))
        survivor = self._recover_on_one_of(survivors)
        self.network.unblock(*blocked)
        self._take_snapshots()
        self._pass(self._rng.uniform(0.0, 1.0))
        if how == "power":
            self._bring_back(lost, never_leads=True)
        self._follow(survivor)

    def _give_up_with_unequal_logs(self) -> None:
        """Leave two of five machines, one of which is behind. Only few seeds of `_give_up` do that."""
        self._give_up(with_unequal_logs=True)

    def _weekend(self) -> None:
        """Recover temporarily while the majority is away. The others return one by one."""
        survivor, *away = self._rng.sample(self._all, len(self._all))
        backups = self._backups()
        self._isolate(away)
        for machine in away:
            if self._rng.random() < 0.5:
                machine.cut_power()
        self._pass(self._rng.choice((1.5, 5.5)))
        self._recover_on_one_of([survivor], temporary=True)
        banned = [self._ban(survivor)]
        if self._rng.random() < 0.4:
            survivor.cut_power()
            survivor.boot()
        while away:
            banned.append(self._ban(survivor))
            machine = away.pop()
            self.network.heal()
            self._isolate(away)
            if not machine.process:
                self._obsolete.add(machine)
                machine.boot()
            self._pass(self._rng.uniform(0.0, 2.0))
        self._require_one_cluster()
        if not all(_is_banned(survivor.consensus.state, client) for client in banned):
            raise Violation("a change of the survivor is lost")
        if len(self._all) == 2 and self._backups() != backups:
            raise Violation("a partner that has changed nothing leaves a saved state for the operator")

    def _both_alone(self) -> None:
        """Recover temporarily on two or more machines that do not reach each other, and change something on each."""
        self._isolate(self._all)
        self._pass(1.5)
        sides = self._rng.sample(self._all, self._rng.randint(2, len(self._all)))
        banned = [self._ban(self._recover_on_one_of([machine], temporary=True)) for machine in sides]
        self.network.heal()
        self._require_one_cluster()
        states = [sides[0].consensus.state, *(at_once(LogCodec().unpack_backup(b)).state for b in self._backups())]
        if not all(any(_is_banned(state, client) for state in states) for client in banned):
            raise Violation("a change of the losing side is neither in force nor saved")

    def _isolate(self, machines: list[Machine]) -> None:
        for machine in machines:
            self.network.block(*links_between(machine, self._others([machine])))

    def _backups(self) -> list[bytes]:
        files = (file for machine in self._all for file in machine.drive.snapshot().items())
        return [content for name, content in files if name.endswith(".backup")]

    def _roll_back(self) -> None:
        """Start one machine from an earlier snapshot of its disk, most often from one in which it was alone."""
        choices = [(machine, snapshot) for machine, taken in self._snapshots.items() for snapshot in taken]
        alone = [choice for choice in choices if choice[1].alone]
        machine, snapshot = self._rng.choice(alone if alone and self._rng.random() < 0.7 else choices)
        self._roll_back_to(machine, snapshot)
        self._pass(1.0)  # By then the others have given up their connections, and call only from time to time.
        self._bring_back([machine], never_leads=snapshot.alone)

    def _roll_back_two(self) -> None:
        """Start two of five machines from snapshots in which they were two of three, and so a majority."""
        for machine in self._all[:2]:
            self._roll_back_to(machine, self._snapshots[machine][-3])  # Each join has added a snapshot.
        self._bring_back(self._all[:2], never_leads=False)

    def _split(self) -> None:
        """Recover on both sides of a partition. The operator then has to choose one."""
        first, second = self._rng.sample(self._all, 2)
        for machine in self._all:
            if machine not in (first, second):
                machine.cut_power()
        self.network.block(*links_between(first, [second]))
        self._pass(1.5)
        for machine in (first, second):
            self._recover_on_one_of([machine])
        self.network.heal()
        if not self.setting.managed or first.address in second.members or second.address in first.members:
            self._until(
                lambda: bool(first.status().two_leaders and second.status().two_leaders),
                NOTICE_S,
                "two leaders do not both say so",
                self._describe_machines,
            )
        for machine in self._others([first]):
            self._reinstall(machine)
            if not self.setting.managed:
                machine.boot()
        self._follow(first)

    def _roll_back_to(self, machine: Machine, snapshot: Snapshot) -> None:
        self.trace.add(f"roll back {machine.ip}; it was alone: {snapshot.alone}", self.world.now_s)
        self.checker.forked = machine.lost = True
        machine.cut_power()
        machine.drive.roll_back(snapshot.files)
        machine.founds = snapshot.founds

    def _bring_back(self, machines: list[Machine], never_leads: bool) -> None:
        """Start machines with old logs. Sometimes they can reach only each other at first, and form a cluster."""
        self._pass(self._rng.uniform(0.0, 1.0))
        for machine in machines:
            machine.boot()
        if not any(machine.founds for machine in machines) and self._rng.random() < 0.4:
            self._cut_off(machines, self._rng.uniform(1.5, 3.0))
        elif never_leads:
            self._obsolete = set(machines)

    def _cut_off(self, machines: list[Machine], seconds: float) -> None:
        links = [link for machine in machines for link in links_between(machine, self._others(machines))]
        self.trace.add(f"cut off {[machine.ip for machine in machines]}", self.world.now_s)
        self.network.block(*links)
        self._pass(seconds)
        self.network.unblock(*links)

    def _leave_behind(self, machine: Machine, other: Machine) -> None:
        """Cut a machine off while the other one commits a change, so that only the other's log may be recovered."""
        links = links_between(machine, self._others([machine]))
        self.trace.add(f"leave {machine.ip} behind", self.world.now_s)
        self.network.block(*links)
        self._pass(1.0)
        self._ban(other)
        self.network.unblock(*links)

    async def _step_clocks(self) -> None:
        while True:
            await asyncio.sleep(self._rng.expovariate(0.5))
            clock = self._rng.choice(self._all).clock
            clock.offset_ms = self._rng.choice((-1, 0, 1)) * self._rng.choice(STEPS_MS)

    # The operator.

    def _ban(self, machine: Machine) -> str:
        """Ban a new client through this machine, and return its address."""
        client = f"198.18.{self._rng.randrange(256)}.{self._rng.randrange(256)}"

        async def ban() -> None:
            while not _is_banned(machine.consensus.state, client):
                with suppress(ConsensusError):
                    await machine.consensus.propose(BanClients(machine.clock.wall_ms(), (client,), on=True))
                await asyncio.sleep(GAP_S)

        self._until(lambda: bool(machine.replica), 1.0, "a machine does not start")
        machine.spawn(ban())
        self._until(lambda: _is_banned(machine.consensus.state, client), NOTICE_S, "the survivor accepts no change")
        return client

    def _recover_on_one_of(self, machines: list[Machine], temporary: bool = False) -> Machine:
        """Run the recovery on each machine until one accepts it, and check what that one has kept."""
        refusals = []
        for machine in machines:
            if not (refusal := self._recover(machine, temporary)):
                return machine
            refusals.append(refusal)
        raise Violation(f"no survivor can recover the cluster: {refusals}")

    def _recover(self, survivor: Machine, temporary: bool = False) -> str:
        """Do what `gale-ctl cluster recover` does, and return its refusal, if any."""
        answering = [other for other in self._others([survivor]) if self._reaches(survivor, other)]
        known = self._known_states([survivor, *answering])
        others = {other.address: other.status().log for other in answering}
        ended: list[str] = []
        recovered: list[Floating] = []

        async def recover() -> None:
            try:
                await survivor.consensus.recover(others, AuditInfo("operator"), temporary=temporary)
                self.checker.forked = True
                recovered.extend(survivor.consensus.state.floating.values())  # A waiting move may follow at once.
                ended.append("")
            except ValueError as refusal:
                ended.append(str(refusal))

        answered = survivor.address in self.holders.answering(self.world.now_s)
        survivor.spawn(recover())
        self._until(lambda: bool(ended), 1.0, "a recovery does not end")
        self.trace.add(f"recover on {survivor.ip}: {ended[0] or 'done'}", self.world.now_s)
        if not ended[0]:
            events = survivor.consensus.state.transitions
            if lost := [state.transitions[-1] for state in known if state.transitions[-1] not in events]:
                raise Violation(f"the recovery on {survivor.address} has lost the committed event {lost[0]}")
            if answered and not self.holders.answering(self.world.now_s) - {survivor.address}:
                self._require_answers(survivor, *recovered)
            self._until(lambda: survivor.status().quorum, 2.0, "the survivor does not lead", self._describe_machines)
        return ended[0]

    def _known_states(self, machines: list[Machine]) -> list[ClusterState]:
        """Return the states that these machines have applied, or could, since their logs have the committed entries."""
        states = [machine.consensus.state for machine in machines]
        for replica in (machine.replica for machine in machines if not self.checker.forked):
            assert replica
            for command, index, term in replica.journal[:]:
                if self.checker.entries.get(index) == (term, command) and index > replica.applied_index:
                    states.append(self.checker.states.get(index, ClusterState()))
        return [state for state in states if state.transitions]

    def _require_refusal(self) -> None:
        machine = self._rng.choice(self._all)
        if "has a quorum" not in (refusal := self._recover(machine)):  # Other refusals depend on the timing.
            raise Violation(f"{machine.address} does not refuse a recovery because of its quorum: {refusal or 'done'}")

    def _require_answers(self, survivor: Machine, recovered: Floating) -> None:
        if recovered.holder != survivor.address:
            raise Violation(f"the recovery leaves the address with {recovered.holder}, although the survivor answers")

        def answers() -> bool:
            is_moved = recovered.to or recovered not in survivor.consensus.state.floating.values()  # by an operator
            return bool(is_moved or self.holders.answering(self.world.now_s))

        for _ in range(5):
            self._until(answers, GAP_S, "the survivor stops answering during the recovery")
            self._pass(GAP_S)

    def _follow(self, survivor: Machine) -> None:
        """Take the survivor's list for the machines that must form the cluster."""
        listed = survivor.consensus.state.roster.addresses or survivor.members
        self.participants = [machine for machine in self._all if machine.address in listed]

    def _reinstall(self, machine: Machine) -> None:
        machine.cut_power()
        machine.drive.wipe()
        machine.lost, machine.founds = True, False
        machine.key += "'" if machine.key else ""
        self._snapshots[machine] = []

    def _replace_missing(self) -> None:
        """Let new machines join until the cluster has its size again, and take snapshots after each step."""
        self._take_snapshots()
        for machine in self._others(self.participants):
            self._reinstall(machine)
            member = self._rng.choice(self.participants)
            while machine.address not in member.consensus.state.roster.addresses:
                member.spawn(_add(member, machine))
                self._pass(0.2)
            machine.members = member.consensus.state.roster.addresses
            machine.boot()
            self.participants.append(machine)
            self._require_one_cluster()
            self._take_snapshots()

    def _take_snapshots(self) -> None:
        for machine in self.participants:
            replica = machine.replica
            if machine.founds or (replica and not replica.learner):
                alone = machine.founds or bool(replica and replica.alone)
                self._snapshots[machine].append(Snapshot(machine.drive.snapshot(), machine.founds, alone))

    # The checks.

    def _require_one_cluster(self) -> None:
        self._until(self._is_one_cluster, REPAIR_S, "more or less than one cluster remains", self._describe_machines)
        self._obsolete, self.holders.split = set(), False

    def _is_one_cluster(self) -> bool:
        """Return whether the participants have one leader and one state, and the other machines stay out."""
        if not all(machine.replica and machine.consensus.ready for machine in self.participants):
            return False
        statuses = [machine.status() for machine in self.participants]
        state = self.participants[0].consensus.state
        addresses = tuple(sorted(machine.address for machine in self.participants))
        answering = self.holders.answering(self.world.now_s)
        return (
            len({status.leader for status in statuses}) == 1
            and all(status.quorum and not (status.learner or status.outdated) for status in statuses)
            and all(machine.consensus.state == state for machine in self.participants)
            and (state.roster.voters if self.setting.managed else state.members) == addresses
            and len(answering) == 1
            and answering == {held.holder for held in state.floating.values()}  # A stand-in may outlast a planned move.
            and answering <= set(addresses)
            and all(other.status().learner for other in self._others(self.participants) if other.replica)
        )

    def _is_on_time(self) -> bool:
        right_ms = EPOCH_MS + self.world.now_s * 1_000
        return all(machine.consensus.state.clock_ms < right_ms + STEPS_MS[0] for machine in self.participants)

    def _after_turn(self, loop: VirtualLoop) -> None:
        super()._after_turn(loop)
        machine = self.machines.get(loop.name)
        if machine in self._obsolete and machine and (replica := machine.replica):
            if replica.learner:
                self._obsolete.remove(machine)
            elif replica.leads or machine.address in self.holders.answering(self.world.now_s):
                raise Violation(f"{machine.address} leads or answers for an address with an obsolete log")

    def _reaches(self, machine: Machine, other: Machine) -> bool:
        return bool(other.replica) and not self.network.is_blocked(machine.ip, other.ip)

    def _others(self, excluded: Iterable[Machine]) -> list[Machine]:
        return [machine for machine in self._all if machine not in excluded]

    def _pass(self, seconds: float) -> None:
        self.world.run_until(self.world.now_s + seconds)


def _is_banned(state: ClusterState, client: str) -> bool:
    return bool(state.bans.get(client))


async def _add(member: Machine, new: Machine) -> None:
    state = member.consensus.state
    with suppress(ConsensusError):
        if roster := adding(state.roster, state.revoked, new.address, new.key):
            await member.consensus.propose(SetRoster(member.clock.wall_ms(), roster))
