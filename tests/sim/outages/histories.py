"""Draws a history from a seed: a setup, and the times at which machines, links and servers fail and recover.

A history does not depend on what gale does. Machines and links change at any pace. The servers change only after the
checks have had time to notice their previous change, because otherwise the phase of a timer would decide what is right.

Histories always run on the real Raft. They have no flapping servers and no bans for repeated failures, and operators
act only before the first fault.
"""

import random
from collections.abc import Iterator
from typing import NamedTuple

from tests.sim.outages.faults import ROLES, Fault, Kind
from tests.sim.outages.setups import ALL_SERVERS, NAMED_SERVERS, A, B, C, D, Setup

HISTORIES = 100  # The release check plays the seeds below this.
CLIENT = "198.51.100.7"
OF_PROCESS = (Kind.POWER,), (Kind.POWER,), (Kind.POWER,), (Kind.STOPPED,), (Kind.FROZEN,)
CUT_OFF, SPLIT = (Kind.PRIVATE_LINK, Kind.PUBLIC_LINK), (Kind.NO_PRIVATE_PEERS, Kind.NO_PUBLIC_PEERS)
COSTS_A_VOTE = *OF_PROCESS, CUT_OFF, SPLIT, (Kind.PRIVATE_LINK,), (Kind.NO_PRIVATE_PEERS,)
ANY_FAULT = *COSTS_A_VOTE, (Kind.PUBLIC_LINK,), (Kind.NO_SERVERS,)


class Step(NamedTuple):
    """A Step calls one method of the Site."""

    at_s: float
    method: str
    arguments: tuple

    def __str__(self) -> str:
        return f"{self.at_s:5.1f} s  {self.method}({', '.join(map(str, self.arguments))})"


class History(NamedTuple):
    seed: int
    setup: Setup
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        return f"history-{self.seed}"


def all_histories() -> list[History]:
    return [draw_history(seed) for seed in range(HISTORIES)]


def draw_history(seed: int) -> History:
    rng = random.Random(f"history {seed}")
    setup = Setup(
        size=rng.choice((2, 2, 3)),
        agents=rng.random() < 0.4,
        database=rng.choice(("", "patroni", "redis")),
        backups=rng.choice(((), (), (B, C, D), (C, D))),
        off=rng.choice(((), (D,), (C, D))),
        web_interval_ms=rng.choice((0, 0, 0, 500, 3_000)),
        db_interval_ms=rng.choice((0, 0, 1_000, 2_000)),
        slow_check=rng.random() < 0.1,
        host_name=rng.random() < 0.25,
        busy=rng.random() < 0.7,
    )
    outages = list(_outages(rng, setup))
    steps = *outages, *_server_changes(rng, setup, sorted(step.at_s for step in outages))
    return History(seed, setup, tuple(sorted(steps, key=lambda step: step.at_s)))


def _outages(rng: random.Random, setup: Setup) -> Iterator[Step]:
    """Yield one or two outages of the load balancers. Most of them cost the quorum, and all faults are repaired."""

    def fault(role: str, kinds: tuple[Kind, ...], from_s: float, until_s: float) -> Iterator[Step]:
        faults = tuple(Fault(kind, role) for kind in kinds)
        yield from (Step(from_s, "inject", (one,)) for one in faults)
        yield Step(until_s, "repair", faults)

    begin_s = rng.choice((2, 2, 12))
    for _ in range(rng.choice((1, 1, 2))):
        survivor, *others = rng.sample(ROLES[: setup.size], setup.size)
        length_s = rng.choice((4, 15, 25, 35)) + rng.random()
        end_s = begin_s + length_s
        for role in others if rng.random() < 0.85 else others[:1]:
            kinds = rng.choice(COSTS_A_VOTE if rng.random() < 0.6 else ANY_FAULT)
            yield from fault(role, kinds, begin_s + rng.choice((0, 0, 2)), end_s - rng.choice((0, 0, length_s / 4)))
        if length_s > 15 and rng.random() < 0.35:
            from_s = begin_s + rng.uniform(0, length_s - 8)
            yield from fault(survivor, rng.choice(OF_PROCESS), from_s, from_s + rng.choice((1, 3, 7)))
        begin_s = end_s + rng.choice((1, 6, 14))


def _server_changes(rng: random.Random, setup: Setup, outage_times: list[float]) -> Iterator[Step]:
    """Yield an operator's commands while all load balancers work, and then changes of the servers."""
    pause_s, last_s = setup.verdict_s + 2.5, outage_times[-1]
    ban_ends_s = None
    if rng.random() < 0.3:
        yield Step(0, "ban_client", (CLIENT, rng.choice((0, 10, 20))))
    if rng.random() < 0.4:
        server = rng.choice([server for server in ALL_SERVERS if server not in setup.off])
        ban_ends_s = rng.choice((None, None, 8, 20))
        yield Step(0, "ban", (server, ban_ends_s)) if ban_ends_s else Step(0, rng.choice(("ban", "drain")), (server,))
    changes = _ServerChanges(rng, setup)
    at_s = rng.uniform(1, 6)
    while at_s < last_s + 2:
        # A server may share a load balancer's machine, so some changes coincide with a fault or a repair.
        at_s = rng.choice([at_s, *(time_s for time_s in outage_times if at_s < time_s < at_s + 3)])
        if ban_ends_s and abs(at_s - ban_ends_s) < pause_s:
            at_s = ban_ends_s + pause_s
        yield from (Step(at_s, method, tuple(arguments)) for method, *arguments in changes.draw())
        at_s += pause_s + rng.uniform(0, 2)


class _ServerChanges:
    """_ServerChanges draws changes that are possible after the earlier ones."""

    def __init__(self, rng: random.Random, setup: Setup) -> None:
        self._rng, self._setup = rng, setup
        self._broken = list(setup.off)
        self._primary, self._replica = A, B
        self._has_rival = False
        self._named = 0

    def draw(self) -> Iterator[tuple[str, ...]]:
        rng, setup = self._rng, self._setup
        working = [server for server in ALL_SERVERS if server not in self._broken]
        if setup.host_name and rng.random() < 0.5:
            self._named += 1
            yield "move_host_name", NAMED_SERVERS[self._named % len(NAMED_SERVERS)]
        if setup.database and rng.random() < 0.6:
            yield from self._change_database()
        elif self._broken and (not working or rng.random() < 0.6):
            yield self._revive(rng.choice(self._broken))
        else:
            self._broken.append(server := rng.choice([working[0], *working]))
            yield rng.choice(["kill_server", "crash_web_server", *["stop_agent"] * 2 * setup.agents]), server

    def _revive(self, server: str) -> tuple[str, str]:
        self._broken.remove(server)
        return "revive_server", server

    def _change_database(self) -> Iterator[tuple[str, ...]]:
        if self._replica in self._broken:
            yield self._revive(self._replica)
            return
        if self._has_rival:
            self._has_rival = False
        else:
            self._primary, self._replica = self._replica, self._primary
            if self._replica not in self._broken and self._rng.random() < 0.6:
                self._broken.append(self._replica)
                self._has_rival = self._setup.database == "redis"  # It will come back as a primary.
                yield "kill_server", self._replica
        yield "set_primaries", self._primary, *[self._replica] * self._has_rival
