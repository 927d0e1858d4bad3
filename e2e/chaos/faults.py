"""Defines the faults of the chaos test. Each one causes a failure or a change, and then undoes it.

No fault waits for replication: connections keep opening before, during and after it.
"""

import asyncio
import inspect
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from random import Random

from e2e.chaos.cluster import Cluster, Setup, until
from e2e.chaos.records import MOVED
from e2e.chaos.workload import Workload
from gale.core.floating.confirmation import CONFIRMATION_TIMEOUT_S
from gale.errors import GaleError

FAILOVER_WITHIN_S = 20.0
ANNOUNCED_WITHIN_S = 3.0
POLL_S = 0.01
STANDBY_FAULT_S = 12.0  # This is long enough for health checks and checks of the public link to fail, and to act.
STANDBY_RETURN_S = 2.0
STANDBY_FAULT_BEGINS, STANDBY_FAULT_ENDS = "a standby's fault begins:", "the standby has recovered:"
POWER_OFF, KILL, PAUSE, CUT_PRIVATE = FAILURES = ("power off", "kill", "pause", "cut private")
CUT_PUBLIC, BACK = "cut public", "back"
GAP_BEGINS, GAP_ENDS = "replication begins to be lost from", "the failover without replication is over for"
OFF_FOR_S = READY_FOR_S = (0.0, 0.5, 2.0, 5.0, 12.0)
NODE_OFF, NODE_BACK, SLOTS_MOVED = "node off", "node back", "slots moved"
LOSS_BEGINS, LOSS_ENDS = "packet loss begins", "packet loss ends"
LOSS = "table bridge chaos { chain loss { type filter hook forward priority 0; numgen random mod 100 < 3 drop; }; }"


@dataclass
class FaultSteps:
    """FaultSteps are what the faults in one cluster are made of. `findings` has the wrong reactions that were seen.

    A fault lasts until the address has moved, and then for a random time of up to `linger_s`.
    """

    cluster: Cluster
    workload: Workload
    random: Random
    linger_s: float = 3.0
    findings: list[str] = field(default_factory=list)
    _standby_faults: Counter[str] = field(default_factory=Counter)

    def note(self, what: str, subject: str = "") -> None:
        self.cluster.timeline.note(what, subject)

    def find(self, text: str) -> None:
        self.findings.append(f"at {self.cluster.timeline.clock(time.time())}, {text}")

    def holder(self) -> str:
        return self.cluster.holders[self.random.choice(self.cluster.addresses)]

    def others(self, floating: str) -> list[str]:
        return [name for name in self.cluster.lbs if name != self.cluster.holders[floating]]

    async def do(self, what: str, name: str, action: Callable[..., None], *arguments: str) -> None:
        """Apply a blocking method of the lab to a machine, and note when that has finished."""
        await asyncio.to_thread(action, name, *arguments)
        self.note(what, name)

    async def wait_for_handover(self, name: str) -> None:
        """Wait until a load balancer has lost its addresses."""
        deadline = time.monotonic() + FAILOVER_WITHIN_S
        while name in self.cluster.holders.values():
            if time.monotonic() > deadline:
                self.find(f"{name} has kept its address for {FAILOVER_WITHIN_S:g} s, although it should have moved")
                return
            await asyncio.sleep(POLL_S)

    @asynccontextmanager
    async def failure_of(self, name: str) -> AsyncIterator[None]:
        """Let the block make a load balancer fail, and wait until the others have taken over."""
        self.cluster.away.add(name)
        yield
        await self.wait_for_handover(name)

    async def recover(self, name: str, action: Callable[..., None], *arguments: str) -> None:
        await asyncio.sleep(self.random.uniform(0, self.linger_s))
        await self.do(BACK, name, action, *arguments)
        self.cluster.away.discard(name)

    async def cut_power(self, what: str, name: str) -> None:
        """Note the moment when the machine goes silent, and not the later one when its programs have ended."""
        await self.do(what, name, self.cluster.faults.isolate)
        await asyncio.to_thread(self.cluster.faults.power_off, name)

    async def lose_power(self, name: str) -> None:
        async with self.failure_of(name):
            await self.cut_power(POWER_OFF, name)

    async def stop(self, name: str) -> None:
        async with self.failure_of(name):
            self.note("stop", name)
            await asyncio.to_thread(self.cluster.lab.stop, name)

    async def stall(self, name: str) -> None:
        async with self.failure_of(name):
            await self.do(PAUSE, name, self.cluster.faults.pause)

    @asynccontextmanager
    async def gap_in_replication(self, name: str) -> AsyncIterator[None]:
        """Lose half of a holder's replication and then all of it, until the block has made that holder fail."""
        self.note(GAP_BEGINS, name)
        for percent in (50, 100):
            await asyncio.to_thread(self.cluster.drop_replication, name, percent)
            await asyncio.sleep(self.random.uniform(0.3, 0.7) * self.linger_s)
        yield
        self.note(GAP_ENDS, name)
        await asyncio.to_thread(self.cluster.drop_replication, name, 0)

    async def cut_link(self, name: str, interface: str) -> None:
        async with self.failure_of(name):
            await self.do(f"cut {interface}", name, self.cluster.faults.cut, interface)
        await self.recover(name, self.cluster.faults.heal, interface)

    async def move_address(self, floating: str, to: str) -> None:
        """Order a move. The cluster may refuse it, for example because the target still lacks flows."""
        self.note("move ordered to", to)
        previous = self.cluster.holders[floating]
        try:
            await self.cluster.move(floating, to)
        except GaleError as error:
            self.note("move refused:", str(error))
            return
        deadline = time.monotonic() + ANNOUNCED_WITHIN_S
        while self.cluster.holders[floating] == previous != to:
            if time.monotonic() > deadline:
                self.note("move reported as done, but not announced by", to)
                return
            await asyncio.sleep(POLL_S)

    async def spread_sources(self) -> None:
        """With BGP, give each load balancer a source address again, without which it gets no clients."""
        for floating, name in zip(self.cluster.addresses, self.cluster.lbs, strict=True):
            if self.cluster.holders[floating] != name:
                await self.move_address(floating, name)

    async def choose_standby(self, leads: bool) -> str:
        """Return a standby that is the Raft leader, or one that is not. The address may have to move for that."""
        (floating,) = self.cluster.addresses
        leader = await self.cluster.leader()
        fitting = [name for name in self.cluster.lbs if (name == leader) == leads]
        if fitting == [self.holder()]:
            await self.move_address(floating, self.random.choice(self.others(floating)))
            await until(self.cluster.missing_standbys)
            await asyncio.sleep(STANDBY_RETURN_S)
        standbys = self.others(floating)
        return self.random.choice([name for name in standbys if name in fitting] or standbys)

    async def hit_standby(self, what: str, cause: Callable[..., None], undo: Callable[..., None], *where: str) -> None:
        """Apply a fault to a standby, and undo it. Each kind hits the Raft leader and a follower in turn."""
        self._standby_faults[what] += 1
        name = await self.choose_standby(leads=self._standby_faults[what] % 2 == 1)
        role = "the leader" if name == await self.cluster.leader() else "a follower"
        began = time.time()
        self.note(STANDBY_FAULT_BEGINS, f"{what} of {name}, {role}")
        self.cluster.away.add(name)
        await self.do(what, name, cause, *where)
        await asyncio.sleep(STANDBY_FAULT_S)
        await self.recover(name, undo, *where)
        await until(self.cluster.missing_standbys)
        await asyncio.sleep(STANDBY_RETURN_S)
        self.note(STANDBY_FAULT_ENDS, name)
        if self.cluster.timeline.between(began, time.time(), MOVED):
            self.find(f"the address has moved, although only the standby {name} had a fault ({what})")

    async def order_in_gap(self, what: str, name: str, order: Callable[[], Awaitable[object]]) -> None:
        """Order a move that can wait while all of the holder's replication is lost, and let that pass again."""
        await asyncio.to_thread(self.cluster.drop_replication, name, 100)
        self.note("replication is blocked from", name)
        await asyncio.sleep(self.random.uniform(0.1, 0.4))
        self.note(what, name)
        ordered = asyncio.ensure_future(order())
        await asyncio.sleep(self.random.uniform(0.3, 0.8) * min(self.linger_s, CONFIRMATION_TIMEOUT_S - 1))
        await asyncio.to_thread(self.cluster.drop_replication, name, 0)
        self.note("replication passes again from", name)
        await ordered
        await self.wait_for_handover(name)

    async def upgrade(self) -> None:
        """One load balancer is upgraded from the previous release. The first one is the holder."""
        outdated = sorted(self.cluster.outdated)
        name = self.holder() if outdated == self.cluster.lbs else self.random.choice(outdated)
        await self.stop(name)
        with self.cluster.lab.edit_record() as record:
            del record.environments[name]
        self.cluster.outdated.remove(name)
        self.note("upgraded", name)
        await self.recover(name, self.cluster.lab.start)


class Injector(FaultSteps):
    """An Injector has one method for each fault, and no others. The help text shows their docstrings."""

    async def power(self) -> None:
        """The holder loses power."""
        await self.lose_power(name := self.holder())
        await self.recover(name, self.cluster.faults.power_on)

    async def power_twice(self, off_for_s: float = 0) -> None:
        """The holder loses power, and so does its successor within a second of taking over."""
        await self.lose_power(first := self.holder())
        await asyncio.sleep(self.random.uniform(0, 0.5))
        if (second := self.holder()) != first:
            await self.lose_power(second)
        await asyncio.sleep(off_for_s)
        await asyncio.gather(*(self.recover(name, self.cluster.faults.power_on) for name in {first, second}))

    async def power_in_turn(self) -> None:
        """Two holders lose power in a row, and so does the survivor some time after both are ready again."""
        await self.power_twice(self.random.choice(OFF_FOR_S))
        await until(self.cluster.unready_members)
        self.note("all load balancers are ready")
        await asyncio.sleep(self.random.choice(READY_FOR_S))
        await self.power()

    async def kill(self) -> None:
        """The holder's gale-lb is killed, while its kernel keeps forwarding."""
        async with self.failure_of(name := self.holder()):
            self.note(KILL, name)
            await asyncio.to_thread(self.cluster.lab.kill, name)
        await self.recover(name, self.cluster.lab.start)

    async def pause(self) -> None:
        """The holder's gale-lb stalls, and wakes up after the takeover."""
        await self.stall(name := self.holder())
        await self.recover(name, self.cluster.faults.resume)

    async def restart(self) -> None:
        """The holder's gale-lb is stopped properly, and started again."""
        await self.stop(name := self.holder())
        await self.recover(name, self.cluster.lab.start)

    async def cut_private(self) -> None:
        """The holder's private link goes silent."""
        await self.cut_link(self.holder(), "private")

    async def cut_public(self) -> None:
        """The holder's public link goes silent. With BGP, the router avoids it, and no address has to move."""
        name = self.holder()
        if self.cluster.setup.bgp:
            await self.do("cut public", name, self.cluster.faults.cut, "public")
            await asyncio.sleep(2)
            await self.recover(name, self.cluster.faults.heal, "public")
        else:
            await self.cut_link(name, "public")

    async def move(self) -> None:
        """An operator moves an address."""
        floating = self.random.choice(self.cluster.addresses)
        await self.move_address(floating, self.random.choice(self.others(floating)))

    async def move_then_power(self) -> None:
        """An operator moves an address, and its new holder loses power at once."""
        await self.move()
        await self.power()

    async def fail_back(self) -> None:
        """The holder is cut off, and gets its address back as soon as it returns, with flows that are out of date."""
        floating = self.random.choice(self.cluster.addresses)
        await self.cut_link(name := self.cluster.holders[floating], "private")
        await until(self.cluster.missing_members)
        await self.move_address(floating, name)

    async def drain(self) -> None:
        """An operator drains the holder."""
        private = self.cluster.private_address(name := self.holder())
        self.note("drain", name)
        await self.cluster.ctl("cluster", "drain", private)
        await self.wait_for_handover(name)
        await self.cluster.ctl("cluster", "undrain", private)

    async def edit(self) -> None:
        """An operator makes a change that must not affect open connections, and undoes it after a move."""
        service = self.random.choice(["plain", "proxy", "cookies", "names"])
        node = self.random.choice(self.cluster.nodes)
        change, undo = self.random.choice(
            [
                (f"node drain {node}", f"node undrain {node}"),
                (f"node weight {node} 3", f"node weight {node} 1"),
                (f"member remove {service} {node}", f"member add {service} {node}"),
                (f"service change {service} balance=round_robin", f"service change {service} balance=hash"),
                ("service change plain syn_cookies=always", "service change plain syn_cookies=off"),
            ]
        )
        what = SLOTS_MOVED if change.startswith("node") else "edit"
        await self.cluster.ctl(*change.split())
        self.note(what, change)
        await asyncio.sleep(self.random.uniform(0, self.linger_s))
        await self.move()
        await self.cluster.ctl(*undo.split())
        self.note(what, undo)

    async def node_death(self) -> None:
        """A node loses power, and returns after the cluster has noticed that."""
        name = self.random.choice(self.cluster.nodes)

        async def is_routing() -> bool:
            status = await self.cluster.status()
            return any(node["id"] == name and node["phase"] == "routing" for node in status["nodes"])

        async def is_missing() -> bool:
            return not await is_routing()

        # Otherwise its kernel would keep a last heartbeat, and deliver it when the node returns.
        await asyncio.to_thread(self.cluster.faults.pause, name)
        await self.cut_power(NODE_OFF, name)
        await until(is_routing)
        self.note(SLOTS_MOVED, f"{name} has failed")
        await asyncio.sleep(1)
        self.workload.lose_node(name)
        await self.do(NODE_BACK, name, self.cluster.faults.power_on)
        await until(is_missing)
        self.note(SLOTS_MOVED, f"{name} is routing")

    async def loss(self) -> None:
        """The switch loses 3 % of all frames for some seconds."""
        await asyncio.to_thread(self.cluster.run, "switch", ["nft", LOSS])
        self.note(LOSS_BEGINS)
        await asyncio.sleep(self.random.uniform(3, 6))
        await asyncio.to_thread(self.cluster.run, "switch", ["nft", "delete table bridge chaos"])
        self.note(LOSS_ENDS)

    # The faults that lose replication

    async def gap_then_power(self) -> None:
        """Some and then all of the holder's replication is lost, and then it loses power."""
        async with self.gap_in_replication(name := self.holder()):
            await self.lose_power(name)
        await self.recover(name, self.cluster.faults.power_on)

    async def gap_then_pause(self) -> None:
        """Some and then all of the holder's replication is lost, and then its gale-lb stalls."""
        async with self.gap_in_replication(name := self.holder()):
            await self.stall(name)
        await self.recover(name, self.cluster.faults.resume)

    async def gap_then_return(self) -> None:
        """After a move, the new holder's replication is lost. It loses power, and the former holder takes over."""
        former = self.holder()
        await self.move()
        if self.holder() == former:
            return
        others = set(self.cluster.lbs) - {former, self.holder()}
        for other in others:
            await self.cluster.set_drained(other, True)
        await self.gap_then_power()
        for other in others:
            await self.cluster.set_drained(other, False)

    async def drain_in_gap(self) -> None:
        """An operator drains the holder while all its replication is lost. The move must wait, and harm nothing."""
        await self.order_in_gap("drain", name := self.holder(), partial(self.cluster.set_drained, name, True))
        await self.cluster.set_drained(name, False)

    async def stop_in_gap(self) -> None:
        """The holder's gale-lb is stopped while all its replication is lost. That must wait too."""
        self.cluster.away.add(name := self.holder())
        await self.order_in_gap("stop", name, partial(asyncio.to_thread, self.cluster.lab.stop, name))
        await self.recover(name, self.cluster.lab.start)

    # The faults that hit only a standby

    async def standby_no_route(self) -> None:
        """A standby loses its routes to the nodes."""

        def change(verb: str, name: str) -> None:
            self.cluster.change_routes(name, verb, *self.cluster.nodes)

        await self.hit_standby("lost routes", partial(change, "add"), partial(change, "del"))

    async def standby_unanswered(self) -> None:
        """The nodes lose their routes to a standby, which sees no error of its own."""

        def change(verb: str, name: str) -> None:
            for node in self.cluster.nodes:
                self.cluster.change_routes(node, verb, name)

        await self.hit_standby("lost replies", partial(change, "add"), partial(change, "del"))

    async def standby_cut_public(self) -> None:
        """A standby's public link goes silent."""
        await self.hit_standby("cut public", self.cluster.faults.cut, self.cluster.faults.heal, "public")

    async def standby_cut_private(self) -> None:
        """A standby's private link goes silent."""
        await self.hit_standby("cut private", self.cluster.faults.cut, self.cluster.faults.heal, "private")

    async def standby_restart(self) -> None:
        """A standby's gale-lb is stopped properly, and started again."""
        await self.hit_standby("stop", self.cluster.lab.stop, self.cluster.lab.start)

    async def standby_kill(self) -> None:
        """A standby's gale-lb is killed."""
        await self.hit_standby(KILL, self.cluster.lab.kill, self.cluster.lab.start)

    async def standby_pause(self) -> None:
        """A standby's gale-lb stalls."""
        await self.hit_standby("pause", self.cluster.faults.pause, self.cluster.faults.resume)

    async def standby_power(self) -> None:
        """A standby loses power."""
        await self.hit_standby(POWER_OFF, self.cluster.faults.power_off, self.cluster.faults.power_on)


FAULTS = {name: method for name, method in vars(Injector).items() if inspect.iscoroutinefunction(method)}
STANDBY_FAULTS = tuple(name for name in FAULTS if name.startswith("standby_"))


def is_possible(fault: str, setup: Setup) -> bool:
    """Return whether a setup can have a fault. BGP has no standby, and a pair cannot lose two machines."""
    if setup.bgp and fault in (*STANDBY_FAULTS, "gap_then_return"):
        return False
    return not (setup.pair and fault in ("power_twice", "power_in_turn"))
