"""Tests the parts of the simulator: virtual time, a disk that loses power, and a network that loses links."""

import asyncio
import random
from collections.abc import Iterator

import pytest

from tests.sim.disk import Drive
from tests.sim.loop import VirtualLoop, World
from tests.sim.network import Host, Network


@pytest.fixture
def world() -> Iterator[World]:
    yield (world := World())
    for loop in world.loops:
        loop.kill()


def times(loop: VirtualLoop, every_s: float, count: int) -> list[float]:
    """Start a repeating timer, and return the list in which it records when it fired."""
    fired: list[float] = []

    async def ring() -> None:
        for _ in range(count):
            await asyncio.sleep(every_s)
            fired.append(loop.time())

    loop.create_task(ring())
    return fired


def test_a_paused_machine_finds_its_timers_overdue(world: World) -> None:
    loop, other = world.make_loop("a"), world.make_loop("b")
    rang, elsewhere = times(loop, 0.02, 100), times(other, 0.02, 100)
    world.run_until(0.1)
    loop.pause(1.0)
    world.run_until(1.5)
    assert [s for s in rang if 0.1 < s < 1.01] == pytest.approx([1.0], abs=0.001)
    assert len([s for s in elsewhere if 0.1 < s < 1.0]) > 40
    assert other.ran_s == pytest.approx(1.5, abs=0.05)
    assert loop.ran_s == pytest.approx(0.6, abs=0.1)
    assert world.now_s == 1.5


def test_a_slow_call_delays_only_its_own_machine(world: World) -> None:
    loop, other = world.make_loop("a"), world.make_loop("b")
    seen: list[float] = []
    loop.call_at(1.0, loop.spend, 0.5)
    loop.call_at(1.1, lambda: seen.append(loop.time()))
    other.call_at(1.2, lambda: seen.append(other.time()))
    world.run_until(2.0)
    assert seen == pytest.approx([1.2, 1.5], abs=0.001)


def test_a_killed_machine_does_nothing_more(world: World) -> None:
    loop = world.make_loop("a")
    done: list[str] = []

    async def work() -> None:
        try:
            await asyncio.sleep(10.0)
        finally:
            loop.call_soon(done.append, "cleaned up")

    loop.create_task(work())
    world.run_until(1.0)
    world.kill(loop)
    world.run_until(20.0)
    assert not done
    assert not loop.failures


def test_a_name_that_was_not_synced_may_be_lost() -> None:
    outcomes = set()
    for seed in range(20):
        drive = Drive(random.Random(seed))
        drive.create("journal").write(0, b"x")
        drive.cut_power()
        outcomes.add(drive.file("journal") is None)
    assert outcomes == {True, False}


class Pair:
    """A Pair is two machines with a connection. `got` records what the second one received."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.network = Network(self.world, random.Random(1), latency_max_s=0.001, bytes_a_second=1e9)
        self.a, self.b = (self.network.attach(f"10.0.0.{n}:1", self.world.make_loop(str(n))) for n in (1, 2))
        self.b.listed = (self.a.address,)
        self.got: list[object] = []
        self.b.loop.create_task(self.b.serve(self._take, self._on_datagram))
        self.a.loop.create_task(self._dial())
        self.world.run_until(0.1)

    def _on_datagram(self, address: str, datagram: bytes) -> None:
        self.got.append((address, datagram))

    async def _take(self, stream: object) -> None:
        try:
            while True:
                self.got.append(await stream.read(4))  # type: ignore[attr-defined]
        except OSError as error:
            self.got.append(type(error))

    async def _dial(self) -> None:
        self.stream = await self.a.dial("10.0.0.2:1")

    def say(self, what: bytes) -> None:
        self.a.loop.call_soon(self.stream.write, what)
        self.world.run_until(self.world.now_s + 0.3)


@pytest.mark.parametrize("silently", [False, True])
def test_how_peers_notice_a_kill_and_a_power_cut(world: World, silently: bool) -> None:
    """A killed process resets its connections. A machine without power is silent until it is back."""
    pair = Pair(world)
    pair.say(b"one.")
    pair.network.detach(pair.a, silently)
    pair.world.run_until(1.0)
    assert pair.got == ([b"one."] if silently else [b"one.", ConnectionResetError])
    pair.network.attach("10.0.0.1:1", pair.world.make_loop("again"))
    pair.world.run_until(2.0)
    assert pair.got == [b"one.", ConnectionResetError]


def test_dialling_times_out_behind_a_block_and_is_refused_without_a_listener(world: World) -> None:
    pair = Pair(world)
    errors: list[object] = []

    async def dial(host: Host, address: str) -> None:
        try:
            await host.dial(address)
        except OSError as error:
            errors.append((type(error), round(host.loop.time(), 1)))

    pair.network.block(("10.0.0.2", "10.0.0.1"))
    pair.a.loop.create_task(dial(pair.a, "10.0.0.2:1"))
    pair.world.run_until(1.0)
    pair.network.heal()
    pair.b.loop.create_task(dial(pair.b, "10.0.0.1:1"))
    pair.world.run_until(2.0)
    assert errors == [(TimeoutError, 0.6), (ConnectionRefusedError, 1.0)]
