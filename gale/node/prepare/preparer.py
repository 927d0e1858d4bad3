"""Keeps the machine prepared for the services of all load balancers, for as long as gale-node runs."""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TypeVar

import structlog
from pyroute2.netlink.exceptions import NetlinkError

from gale.errors import GaleError
from gale.linux.netlink.attach import NoEgressError
from gale.node.prepare.configurator import NodeConfigurator, is_possible, take_back, take_back_all
from gale.node.prepare.plan import HostChange, Plan, begun, key, keys, plan
from gale.node.prepare.programs import build
from gale.node.prepare.requirements import Host, LoadBalancerConfig, Needs, needs
from gale.node.prepare.survey import survey
from gale.node.prepare.undo_log import UndoLog, exclusive_lock

log = structlog.get_logger()

T = TypeVar("T")

CHECK_S = 4.0
RETRY_S = 2.0
GATHER_S = 0.1  # load balancers answer at about the same time; so the programs are loaded once for all of them
SETTLE_S = 0.5  # load balancers may still send packets for a moment after they have committed that this node leaves


@dataclass(frozen=True, slots=True)
class Readiness:
    reasons: Mapping[str, str] = field(default_factory=dict)
    """Load balancer -> why this node cannot serve for it; empty if it can. Failures for another one do not count."""
    address6: str = ""
    """This node's IPv6 address."""


class Preparer:
    """Changes the machine. Its methods block, and must be called one at a time, in one network namespace."""

    def __init__(self, memory: UndoLog, load_balancers: int = 0, address6: str = "") -> None:
        self._memory = memory
        self._load_balancers = load_balancers
        self._address6 = address6
        self._workshop = NodeConfigurator()
        self._hold = ExitStack()
        self._done: tuple[HostChange, ...] | None = None  # None until the undo log was read
        self._failed: dict[tuple[str, ...], str] = {}
        self._warned: dict[tuple[str, ...], str] = {}

    def prepare(self, configs: Mapping[str, LoadBalancerConfig]) -> Readiness:
        """Read the state of the machine, plan the changes, and make them. `configs`: by load balancer."""
        self._failed = {}
        peers = frozenset(address for each in configs.values() for address in each.addresses)
        host = Host()
        try:
            concerned = any(each.direct for each in configs.values()) or bool(self._done or self._memory.read())
            host = survey(peers, programs=concerned)
            if concerned:
                return Readiness(self._prepare(configs, host, peers), self._own6(host))
        except (GaleError, NetlinkError, OSError) as error:
            reasons = {name: str(error) if config.direct else "" for name, config in configs.items()}
            return Readiness(reasons, self._own6(host))
        return Readiness(dict.fromkeys(configs, ""), self._own6(host))

    def undo(self) -> bool:
        """Revert all changes, also those of an earlier gale-node. True if that was possible for all of them.

        Raises HostError, for instance when another gale-node runs here.
        """
        if self._done is None and self._memory.read():
            self._remembered()
        if self._done:
            self._done = take_back_all(self._done)
            self._memory.write(self._done)
        return not self._done

    @property
    def done(self) -> tuple[HostChange, ...]:
        """The changes that are in effect."""
        return self._done or ()

    def counted(self) -> Mapping[tuple[str, str], int]:
        """(verdict, action) -> packets, of the programs that this gale-node has attached.

        Empty if it has attached none, also where an earlier gale-node has left its own.
        """
        return self._workshop.counted()

    def _own6(self, host: Host) -> str:
        return self._address6 or host.address6()

    def _prepare(self, configs: Mapping[str, LoadBalancerConfig], host: Host, peers: frozenset[str]) -> dict[str, str]:
        all_configs_received = len(configs) == self._load_balancers
        needed = needs(tuple(configs.values()), host, self._own6(host))
        self._perform(plan(needed, self._remembered(), host, build(), all_configs_received))
        own = {name: needs((each,), host, self._own6(host), peers) for name, each in configs.items()}
        return {name: self._reason(each) for name, each in own.items()}

    def _reason(self, needed: Needs) -> str:
        failed = [f"{' '.join(each[1:])}: {self._failed[each]}" for each in sorted(keys(needed) & self._failed.keys())]
        return next(iter((*needed.obstacles, *failed)), "")

    def _remembered(self) -> tuple[HostChange, ...]:
        if self._done is None:
            self._hold.enter_context(exclusive_lock())
            self._done = self._memory.read()
        return self._done

    def _perform(self, steps: Plan) -> None:
        for change in steps.back:
            try:
                take_back(change)
                self._forget(change)
            except GaleError as error:
                log.warning("cannot be undone", what=" ".join(key(change)), reason=str(error))
        for change in steps.make:
            is_noted = key(change) in map(key, self._remembered())
            if not is_noted:  # before the change is made, in case this process is killed
                self._remember(begun(change))
            try:
                self._workshop.make(change, again=key(change) in steps.again)
                self._remember(change)
                self._warned.pop(key(change), None)
            except GaleError as error:
                if not is_noted:
                    self._forget(change)
                if isinstance(error, NoEgressError):
                    self._warn(change, str(error))
                elif is_possible(change):
                    self._failed[key(change)] = str(error)

    def _warn(self, change: HostChange, reason: str) -> None:
        """Log once that segments are not clamped. The node can serve: path MTU discovery shortens them, but later."""
        if self._warned.get(key(change)) != reason:
            self._warned[key(change)] = reason
            log.warning("clients are not told to send segments that fit the tunnel", reason=reason)

    def _remember(self, change: HostChange) -> None:
        self._write((*(done for done in self._remembered() if key(done) != key(change)), change))

    def _forget(self, change: HostChange) -> None:
        self._write(tuple(done for done in self._remembered() if key(done) != key(change)))

    def _write(self, changes: tuple[HostChange, ...]) -> None:
        self._memory.write(changes)
        self._done = changes


class PreparationLoop:
    """Calls a Preparer from the event loop: at each new configuration, and regularly to repair what others changed."""

    def __init__(self, preparer: Preparer) -> None:
        self._preparer = preparer
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="prepare")
        self._lock = asyncio.Lock()
        self._configs: dict[str, LoadBalancerConfig] = {}
        self._stale = False
        self._outcome = Readiness()
        self.changed = asyncio.Event()

    @property
    def address6(self) -> str:
        return self._outcome.address6

    @property
    def changes(self) -> Mapping[str, int]:
        """Kind of change -> how many are in effect."""
        return Counter(key(change)[0] for change in self._preparer.done)

    def counted(self) -> Mapping[tuple[str, str], int]:
        """As Preparer.counted."""
        return self._preparer.counted()

    def reason(self, load_balancer: str) -> str:
        """Why this node cannot serve for a load balancer; empty if it can."""
        return self._outcome.reasons.get(load_balancer, "this node is being prepared")

    async def hear(self, load_balancer: str, config: LoadBalancerConfig) -> None:
        """Take a load balancer's configuration, and return once the machine was prepared for it, or that has failed."""
        if self._configs.get(load_balancer) != config:
            self._configs[load_balancer] = config
            self._stale = True
            await asyncio.sleep(GATHER_S)
        await self._look(only_if_stale=True)

    async def keep(self) -> None:
        """Check the machine regularly, until cancelled."""
        while True:
            changed = self.changed
            try:
                async with asyncio.timeout(RETRY_S if any(self._outcome.reasons.values()) else CHECK_S):
                    await changed.wait()
            except TimeoutError:
                if self._configs:
                    await self._look()

    async def undo(self) -> None:
        """Revert all changes, and log if that was not possible."""
        if self._preparer.done:
            await asyncio.sleep(SETTLE_S)
        try:
            whole = await self._run(self._preparer.undo)
        except GaleError as error:
            log.warning("this machine is not as it was", reason=str(error))
            return
        if not whole:
            log.warning("this machine is not as it was: gale-node --undo tries again")

    async def _look(self, only_if_stale: bool = False) -> None:
        async with self._lock:
            if only_if_stale and not self._stale:
                return
            self._stale = False
            configs = dict(self._configs)
            outcome = await self._run(lambda: self._preparer.prepare(configs))
            before, self._outcome = self._outcome, outcome
        if before == outcome:
            return
        for name, reason in outcome.reasons.items():
            if reason and reason != before.reasons.get(name):
                log.warning("this node is not prepared, trying again", load_balancer=name, reason=reason)
            elif before.reasons.get(name) and not reason:
                log.info("this node is prepared", load_balancer=name)
        self.changed.set()
        self.changed = asyncio.Event()

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)
