"""Injects random faults into the simulated cluster. A profile says how likely each is, and faults can overlap.

Each key of a profile names a method of Nemesis. The profile "all" sorts those names, so renaming one changes what a
seed does.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Mapping

from pysyncobj.node import Node

from tests.sim.holders import Holders
from tests.sim.machine import Machine
from tests.sim.network import Network
from tests.sim.trace import Trace
from tests.sim.workload import submit_burst

HOLDERS = ("wakes_alone", "leader_goes", "slow_commit", "inherit")
SCENARIOS = ("squeeze", "tail", "forget", "late_answers", "roll", "apart", "grow", "missed_join", *HOLDERS)
LISTS = {"relist", "roll", "apart", "grow"}
"""These faults change the list of load balancers (membership.py)."""
Weights = Mapping[str, float]

PROFILES: dict[str, Weights] = {
    "network": {
        "flap": 4,
        "cut": 2,
        "cut_one_way": 2,
        "isolate": 3,
        "isolate_one_way": 2,
        "slow_link": 2,
        "lossy": 1,
        "storm": 1,
        "squeeze": 1,
        "late_answers": 0.5,
    },
    "crash": {"kill": 3, "power": 4, "power_all": 1, "kill_all": 0.5, "dies_writing": 3, "stop": 1, "flap": 1},
    "disk": {
        "slow_disk": 2,
        "full_disk": 3,
        "broken_disk": 1,
        "power": 3,
        "power_all": 0.5,
        "dies_writing": 2,
        "isolate": 1,
    },
    "pauses": {"pause": 5, "pause_all": 0.5, "jump_clock": 2, "isolate": 1, "kill": 1, "slow_disk": 1},
    "losses": {"damage": 2, "forget": 1, "power": 2, "kill": 1, "isolate": 2, "flap": 1, "power_all": 0.5},
    "hand over": {"stop": 4, "isolate": 1, "power": 1, "slow_link": 2, "flap": 1},
}
PROFILES["all"] = {
    fault: sum(weights.get(fault, 0) for weights in PROFILES.values())
    for fault in sorted({fault for weights in PROFILES.values() for fault in weights})
}

BY_SEED = (*PROFILES, "all", "all")
"""A seed chooses among these profiles. The others are run by name, so that known seeds keep their meaning."""
PROFILES["lists"] = {
    "relist": 4,
    "roll": 3,
    "apart": 1,
    "isolate": 2,
    "cut": 2,
    "kill": 1,
    "power": 1,
    "stop": 1,
    "flap": 1,
}
PROFILES["rosters"] = {
    "join": 8,
    "remove": 4,
    **dict.fromkeys(("isolate", "cut", "kill", "power", "dies_writing", "pause"), 0.5),
    **dict.fromkeys(("isolate_one_way", "power_all", "stop", "flap", "slow_link"), 0.25),
}
PROFILES["services"] = PROFILES["all"]
PROFILES["health"] = {"flap": 1}  # The faults of this profile are in health.py.
PROFILES["disasters"] = {"give_up": 4, "roll_back": 4, "split": 1, "weekend": 4, "both_alone": 2}  # See disasters.py.
PROFILES["growth"] = {"grow": 1}
PROFILES["floating"] = {
    "pause": 6,
    **dict.fromkeys(HOLDERS, 1.0),
    "isolate": 3,
    "isolate_one_way": 2,
    "cut": 1,
    "kill": 1,
    "power": 2,
    "stop": 2,
    "lossy": 1,
    "duplicate": 1,
    "slow_link": 2,
    "flap": 1,
}


class Nemesis:
    """A Nemesis starts `rate` faults a second. It runs on the loop that stands for the rest of the world.

    Two limits make it possible for gale to keep its guarantees. At most a minority of the machines loses synced data,
    once in a run. And all faults end some time before the run does.
    """

    def __init__(
        self,
        machines: list[Machine],
        network: Network,
        rng: random.Random,
        trace: Trace,
        weights: Weights,
        rate: float,
    ) -> None:
        self._ends_s = 0.0
        self.damaged: Machine | None = None
        self.holders: Holders | None = None
        self._machines = machines
        self._network = network
        self._rng = rng
        self._trace = trace
        self._faults = list(weights)
        self._weights = list(weights.values())
        self._rate = rate
        self._tasks: set[asyncio.Task[None]] = set()
        self._scenario: asyncio.Task[None] | None = None
        self._over = False
        self.floods = 0

    async def run(self, seconds: float) -> None:
        self._ends_s = asyncio.get_running_loop().time() + seconds
        while not self._over:
            await asyncio.sleep(self._rng.expovariate(self._rate))
            if not self._over:
                self.do(self._rng.choices(self._faults, self._weights)[0])

    def do(self, fault: str) -> None:
        """Start a fault. Only one of the scenarios runs at a time."""
        if fault in SCENARIOS:
            if self._scenario and not self._scenario.done():
                return
            self._scenario = asyncio.get_running_loop().create_task(getattr(self, f"_{fault}")())
            return
        task = asyncio.get_running_loop().create_task(getattr(self, f"_{fault}")())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def end(self) -> None:
        """End all faults: heal the links, repair the disks, and start every machine."""
        self._over = True
        for task in [*self._tasks, *([self._scenario] if self._scenario else [])]:
            task.cancel()
        self._network.heal()
        for machine in self._machines:
            drive = machine.drive
            needs_restart = machine.process and machine.process.disk.sync_failed
            drive.full = drive.breaks = False
            drive.dies_in = None
            if needs_restart or (machine.process and (machine.process.refused or machine.process.stopping)):
                machine.kill()
            if machine.process:
                machine.process.loop.resume()
            machine.clock.offset_ms = 0
            machine.boot()
        self._trace_fault("all faults end")

    def ended(self, machine: Machine) -> None:
        """Start a machine whose process has ended again after a while, as an operator would."""
        self._later(self._rng.uniform(0.1, 1.0), machine.boot)

    # Faults of links.

    async def _flap(self) -> None:
        first, second = self._pair()
        self._trace_fault("flap", first, second)
        self._network.flap(first.ip, second.ip)

    async def _storm(self) -> None:
        """Reset the connections of one link several times."""
        first, second = self._pair()
        self._trace_fault("storm", first, second)
        for _ in range(self._rng.randint(3, 8)):
            self._network.flap(first.ip, second.ip)
            await asyncio.sleep(self._rng.uniform(0.05, 0.4))

    async def _cut(self) -> None:
        first, second = self._pair()
        await self._block("cut", links_between(first, [second]))

    async def _cut_one_way(self) -> None:
        first, second = self._pair()
        await self._block("cut one way", links_between(first, [second])[:1])

    async def _isolate(self) -> None:
        victim = self._pick_machine()
        await self._block("isolate", links_between(victim, self._others(victim)))

    async def _isolate_one_way(self) -> None:
        victim = self._pick_machine()
        direction = self._rng.randint(0, 1)
        await self._block("isolate one way", links_between(victim, self._others(victim))[direction::2])

    async def _slow_link(self) -> None:
        first, second = self._pair()
        self._trace_fault("slow", first, second)
        self._network.slow((first.ip, second.ip), self._rng.uniform(0.02, 0.4))
        await asyncio.sleep(self._rng.uniform(0.3, 3.0))
        self._network.slow((first.ip, second.ip), 0.0)

    async def _lossy(self) -> None:
        """Lose a share of the packets on all links."""
        share = self._rng.uniform(0.05, 0.4)
        self._trace_fault(f"{share:.0%} are lost")
        links = [(source.ip, destination.ip) for source, destination in itertools.permutations(self._machines, 2)]
        for link in links:
            self._network.lose(link, share)
        await asyncio.sleep(self._rng.uniform(0.3, 3.0))
        for link in links:
            self._network.lose(link, 0.0)

    async def _duplicate(self) -> None:
        """Deliver some datagrams twice, the second time late."""
        self._trace_fault("datagrams arrive twice")
        self._network.duplicated = 0.3
        await asyncio.sleep(self._rng.uniform(1.0, 3.0))
        self._network.duplicated = 0.0

    async def _block(self, what: str, links: list[tuple[str, str]]) -> None:
        self._trace.add(f"{what} {' '.join(f'{source}>{to}' for source, to in links)}")
        self._network.block(*links)
        await asyncio.sleep(self._rng.uniform(0.2, 2.5))
        self._network.unblock(*links)
        self._trace.add(f"{what} ends")

    # Faults of machines.

    async def _kill(self) -> None:
        await self._stop_and_reboot("kill", [self._pick_machine()], Machine.kill)

    async def _kill_all(self) -> None:
        await self._stop_and_reboot("kill", self._machines, Machine.kill)

    async def _power(self) -> None:
        await self._stop_and_reboot("power cut", [self._pick_machine()], Machine.cut_power)

    async def _power_all(self) -> None:
        await self._stop_and_reboot("power cut", self._machines, Machine.cut_power)

    async def _stop(self) -> None:
        victim = self._pick_machine()
        self._trace_fault("stop", victim)
        victim.stop()

    async def _dies_writing(self) -> None:
        """Let a process die in the middle of its next disk operations."""
        victim = self._pick_machine()
        if victim.process:
            self._trace_fault("dies soon", victim)
            victim.drive.dies_in = self._rng.randint(1, 12)

    async def _pause(self) -> None:
        self._pause_machines([self._pick_machine()])

    async def _pause_all(self) -> None:
        self._pause_machines(self._machines)

    async def _jump_clock(self) -> None:
        victim = self._pick_machine()
        victim.clock.offset_ms = self._rng.randint(-300_000, 300_000)
        self._trace_fault(f"clock off by {victim.clock.offset_ms} ms", victim)

    def _pause_machines(self, machines: list[Machine]) -> None:
        for machine in machines:
            if machine.process:
                seconds = self._rng.uniform(0.3, 1.5)
                self._trace_fault(f"pause {seconds:.2f} s", machine)
                machine.process.loop.pause(asyncio.get_running_loop().time() + seconds)

    async def _stop_and_reboot(self, what: str, machines: list[Machine], end: Callable[[Machine], object]) -> None:
        self._trace_fault(what, *machines)
        for machine in machines:
            end(machine)
        for machine in machines:
            self._later(self._rng.uniform(0.05, 1.5), machine.boot)

    # Faults of disks.

    async def _slow_disk(self) -> None:
        victim = self._pick_machine()
        victim.drive.slow_s = self._rng.choice((0.02, 0.1, 0.4))
        self._trace_fault(f"slow disk {victim.drive.slow_s}", victim)
        until_s = asyncio.get_running_loop().time() + self._rng.uniform(0.3, 2.0)
        victim.drive.slow_until_s = min(until_s, self._ends_s)

    async def _full_disk(self) -> None:
        victim = self._pick_machine()
        self._trace_fault("disk full", victim)
        victim.drive.full = True
        await asyncio.sleep(self._rng.uniform(0.2, 2.0))
        victim.drive.full = False
        self._trace_fault("disk no longer full", victim)

    async def _broken_disk(self) -> None:
        """Fail one sync. The process goes on without a disk until it is restarted."""
        victim = self._pick_machine()
        self._trace_fault("a sync fails", victim)
        victim.drive.breaks = True
        await asyncio.sleep(self._rng.uniform(0.5, 1.5))
        victim.drive.breaks = False
        if victim.process and victim.process.disk.sync_failed:
            victim.kill()
            victim.boot()

    async def _damage(self) -> None:
        """Remove or corrupt synced data, on at most one machine in a run."""
        if self.damaged:
            return
        victim = self._pick_machine()
        self._lose(victim, self._rng.choice(("snapshot", "snapshot", "directory", "journal", "meta")))
        self._later(self._rng.uniform(0.05, 1.0), victim.boot)

    # Scenarios. These sequences of faults would be rare by chance, but are worth testing often.

    async def _squeeze(self) -> None:
        """Let one follower fall behind, flap the link to the other, and then lose the leader.

        What that other follower has acknowledged must survive.
        """
        leader = self._leader()
        if leader is None:
            return
        near, far = self._rng.sample(self._others(leader), 2)
        behind = links_between(far, [leader, near])
        self._trace_fault("squeeze", leader, near)
        self._network.block(*behind)
        await asyncio.sleep(self._rng.uniform(0.2, 0.5))
        self._network.flap(leader.ip, near.ip)
        await asyncio.sleep(self._rng.uniform(0.05, 0.4))
        lost = links_between(leader, self._others(leader))
        self._network.block(*lost)
        self._network.flap(leader.ip, near.ip)
        self._network.unblock(*behind)
        await asyncio.sleep(1.5)
        self._network.unblock(*lost)

    async def _tail(self) -> None:
        """Cut a leader off during a burst, so that its uncommitted entries must give way to the next leader's."""
        leader = self._leader()
        if leader is None:
            return
        self._trace_fault("tail", leader)
        self._submit_burst(leader, 60)
        await asyncio.sleep(self._rng.uniform(0.01, 0.2))
        cut = links_between(leader, self._others(leader))
        self._network.block(*cut)
        if other := await self._wait_for(lambda: next((m for m in self._others(leader) if _leads(m)), None), 1.5):
            self._submit_burst(other, 20)
        await asyncio.sleep(self._rng.uniform(0.1, 0.6))
        self._network.unblock(*cut)

    async def _forget(self) -> None:
        """Let one follower fall behind, wipe the other's disk, and then lose the leader.

        The two followers must not elect a leader, because only the lost leader has all committed entries.
        """
        leader = self._leader()
        if leader is None or self.damaged:
            return
        near, far = self._rng.sample(self._others(leader), 2)
        self.damaged = near
        behind, lost = links_between(far, [leader, near]), links_between(leader, self._others(leader))
        self._network.block(*behind)
        await asyncio.sleep(self._rng.uniform(0.3, 0.6))
        self._network.block(*lost)
        self._lose(near, "directory")
        await asyncio.sleep(0.05)
        near.boot()
        self._network.unblock(*behind)
        await asyncio.sleep(1.5)
        self._network.unblock(*lost)

    async def _late_answers(self) -> None:
        """Deliver a follower's replies so late that they belong to a previous leadership. This needs five machines.

        A leader is cut off with one follower, whose replies are delayed. The others elect a new leader, which truncates
        that follower's log. Then the first one leads again, and the late replies arrive. It must not count them.
        """
        leader = self._leader()
        if leader is None or len(self._machines) < 5:
            return
        slow, near, *others = self._rng.sample(self._others(leader), 4)
        self._trace_fault("late answers", leader, slow, near)
        away = links_between(leader, [near, *others])
        self._network.slow((slow.ip, leader.ip), self._rng.uniform(0.7, 0.95))
        self._network.block(*away)
        self._submit_burst(leader, 60)
        other = await self._wait_for(lambda: next((m for m in [near, *others] if _leads(m)), None), 0.8)
        self._network.unblock(*away)
        if other and await self._wait_for(lambda: self._moves(other, leader), 0.5):
            self._trace_fault("leads again", leader)
            apart = [*links_between(leader, others), *links_between(near, [slow, *others]), (leader.ip, slow.ip)]
            self._network.block(*apart)
            self._submit_burst(leader, 50)
            await asyncio.sleep(1.5)
            self._network.unblock(*apart)
        self._network.slow((slow.ip, leader.ip), 0.0)

    def _following_holder(self) -> Machine | None:
        """Return a holder of floating addresses that is not the leader."""
        names = self.holders.holders(asyncio.get_running_loop().time()) if self.holders else []
        leader = self._leader()
        return next((machine for machine in self._machines if machine.address in names and machine is not leader), None)

    async def _isolate_leader(self) -> None:
        if leader := self._leader():
            await self._block("isolate the leader", links_between(leader, self._others(leader)))

    async def _isolate_holder(self) -> None:
        if holder := self._following_holder():
            await self._block("isolate the holder", links_between(holder, self._others(holder)))

    def _pause_holder(self) -> tuple[Machine, Machine] | None:
        """Pause a holder of floating addresses for about as long as its lease. Return the leader and that holder."""
        now_s = asyncio.get_running_loop().time()
        leader, holder = self._leader(), self._following_holder()
        if leader is None or holder is None or holder.process is None:
            return None
        self._trace_fault("pause the holder", holder)
        holder.process.loop.pause(now_s + self._rng.uniform(0.5, 0.8))
        return leader, holder

    async def _wakes_alone(self) -> None:
        """Cut a paused holder off, so that it wakes up with only old messages."""
        if paused := self._pause_holder():
            _, holder = paused
            lost = links_between(holder, self._others(holder))
            await asyncio.sleep(self._rng.uniform(0.0, 0.05))
            self._network.block(*lost)
            await asyncio.sleep(self._rng.uniform(1.0, 1.5))
            self._network.unblock(*lost)

    async def _leader_goes(self) -> None:
        """Lose the leader while it reassigns a paused holder's address.

        The next leader finds the assignment in its log, or the assignment arrives late. The holder has an outdated log.
        """
        if paused := self._pause_holder():
            leader, holder = paused
            await asyncio.sleep(self._rng.uniform(0.5, 0.6))
            lost, stalled = links_between(leader, self._others(leader)), links_between(holder, self._others(holder))
            self._trace_fault("cut off", leader)
            self._network.block(*lost)
            await asyncio.sleep(self._rng.uniform(0.3, 1.0))
            self._network.stall(*stalled)
            self._network.unblock(*lost)
            await asyncio.sleep(self._rng.uniform(0.1, 0.5))
            self._network.end_stall(*stalled)

    async def _inherit(self) -> None:
        """Let a new leader commit its predecessor's assignment late. This needs three machines.

        The assignment reaches the third machine, but is not committed. That machine then leads with the holder's vote
        and commits it, while the holder does not learn of it.
        """
        if len(self._machines) != 3 or not (paused := self._pause_holder()):
            return
        leader, holder = paused
        heir = next(machine for machine in self._machines if machine not in paused)
        reply_link, lost = (heir.ip, leader.ip), links_between(leader, self._others(leader))
        await asyncio.sleep(0.4)
        self._network.block(reply_link)
        await asyncio.sleep(0.25)
        self._network.block(*lost)
        self._network.unblock(reply_link)
        if await self._wait_for(lambda: heir if _leads(heir) else None, 1.0):
            self._trace_fault("inherits", heir)
            there, back = links_between(heir, [holder])
            self._network.stall(there, back)
            await asyncio.sleep(0.2)
            self._network.end_stall(back)
            await asyncio.sleep(0.3)
            self._network.end_stall(there)
        self._network.unblock(*lost)

    async def _slow_commit(self) -> None:
        """Let the holder resume before the leader's assignment is committed, and learn of it late."""
        if paused := self._pause_holder():
            leader, holder = paused
            stalled = links_between(leader, [holder])
            self._network.stall(*stalled)
            for follower in self._others(leader):
                if follower is not holder:
                    self._trace_fault("slow disk", follower)
                    follower.drive.slow_s = 0.4
                    follower.drive.slow_until_s = asyncio.get_running_loop().time() + 1.2
            await asyncio.sleep(1.5)
            self._network.end_stall(*stalled)

    def _moves(self, leader: Machine, to: Machine) -> Machine | None:
        """Try to hand leadership over, as a stop does. Return `to` once it leads, and otherwise None."""
        if leader.process and leader.replica and leader.replica._isLeader():
            hand_over: Callable[[Node], None] = leader.replica.transferLeadership  # type: ignore[assignment]
            leader.process.loop.call_soon(hand_over, Node(to.address))
            if to.replica and to.replica._isLeader() and to.replica.term > leader.replica.term:
                return to
        return to if _leads(to) and not _leads(leader) else None

    def _submit_burst(self, machine: Machine, count: int) -> None:
        self.floods += 1
        machine.spawn(submit_burst(machine, f"story {self.floods}", count, self._rng))

    async def _wait_for(self, choose: Callable[[], Machine | None], seconds: float) -> Machine | None:
        for _ in range(int(seconds / 0.005)):
            if machine := choose():
                return machine
            await asyncio.sleep(0.005)
        return None

    def _leader(self) -> Machine | None:
        return next((machine for machine in self._machines if _leads(machine)), None)

    def _lose(self, victim: Machine, what: str) -> None:
        """Kill a machine, and corrupt one of its files or remove its whole state directory."""
        self._trace_fault(f"damage of {what}", victim)
        self.damaged = victim
        victim.lost = True
        victim.kill()
        if what == "directory":
            victim.drive.wipe()
        else:
            victim.drive.damage(what)

    # Choosing victims.

    def _pick_machine(self) -> Machine:
        """Return a random machine, which is the leader more often than not."""
        leaders = [machine for machine in self._machines if machine.replica and machine.replica._isLeader()]
        return self._rng.choice(leaders if leaders and self._rng.random() < 0.5 else self._machines)

    def _others(self, excluded: Machine) -> list[Machine]:
        return [machine for machine in self._machines if machine is not excluded]

    def _pair(self) -> tuple[Machine, Machine]:
        first = self._pick_machine()
        return first, self._rng.choice(self._others(first))

    def _later(self, seconds: float, do: Callable[[], object]) -> None:
        asyncio.get_running_loop().call_later(seconds, do)

    def _trace_fault(self, what: str, *machines: Machine) -> None:
        self._trace.add(f"{what} {' '.join(machine.ip for machine in machines)}")


def _leads(machine: Machine) -> bool:
    return machine.replica is not None and machine.replica._isLeader()


def links_between(machine: Machine, others: list[Machine]) -> list[tuple[str, str]]:
    """Return the links between a machine and each of the others, alternating between outgoing and incoming."""
    return [link for other in others for link in ((machine.ip, other.ip), (other.ip, machine.ip))]
