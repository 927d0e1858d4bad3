"""Keeps the machine prepared for the services of all load balancers, for as long as gale-node runs."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TypeVar

import structlog
from pyroute2.netlink.exceptions import NetlinkError

from gale.core.conditions import Condition, Severity
from gale.core.machine.filter_order import describe_obstacles
from gale.dataplane.host.filter_order import FilterOrder
from gale.errors import GaleError
from gale.linux.host.plan import Key, Plan, in_revert_order
from gale.linux.host.reconcile import HostState, execute
from gale.linux.host.removals import repair_after_removals
from gale.linux.netlink.attach import NoEgressError
from gale.node.prepare.configurator import NodeConfigurator, is_possible, revert
from gale.node.prepare.plan import NodeChange, needed_keys, plan
from gale.node.prepare.programs import Attached, build, opened_filters
from gale.node.prepare.requirements import Host, LoadBalancerConfig, Needs, needs
from gale.node.prepare.survey import survey
from gale.node.prepare.undo_log import LockedUndoLog, UndoFile
from gale.runtime.conditions import ConditionTracker

log = structlog.get_logger()

T = TypeVar("T")

CHECK_S = 4.0
RETRY_S = 2.0
# Load balancers reply at about the same time, so a short wait lets the programs be loaded once for all of them.
GATHER_S = 0.1
# Load balancers may still send packets for a moment after they have committed that this node is leaving.
SETTLE_S = 0.5
# A load balancer that restarts with another `tunnel_source` uses the old one until its new programs have taken over.
FORMER_SOURCES_S = 600.0


_NOT_CLAMPED = Condition(
    "not_clamped", severity=Severity.NOTICE, event="the MSS cannot be clamped, so segments may not fit the tunnel"
)
"""The node can still serve, because path MTU discovery also shortens the segments, only later."""
_NOT_FIRST = Condition("not_first", severity=Severity.NOTICE, event="another TC program runs before gale's")
_NOT_PREPARED = Condition(
    "not_prepared",
    severity=Severity.NOTICE,
    event="this node is not prepared, trying again",
    cleared_event="this node is prepared",
)


@dataclass(frozen=True, slots=True)
class Readiness:
    """Readiness is the outcome of one attempt to prepare the machine."""

    reasons: Mapping[str, str] = field(default_factory=dict)
    """This says for each load balancer why the node cannot serve its services. The text is empty if it can. A failure
    that only concerns another load balancer does not count."""
    address6: str = ""
    """This is the node's IPv6 address."""
    tunnel_sources: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """This has the prefixes from which the node accepts each load balancer's tunnels."""


class Preparer:
    """A Preparer configures the machine. Its methods block. Call them one at a time, in one network namespace."""

    def __init__(self, undo_file: UndoFile, load_balancers: int = 0, address6: str = "") -> None:
        self._undo_file = undo_file
        self.load_balancers = load_balancers  # Nothing is reverted until so many have sent their configurations.
        self._address6 = address6
        self._configurator = NodeConfigurator()
        self._undo_log: LockedUndoLog | None = None  # A node that needs no changes never takes the lock.
        self._order = FilterOrder()
        self._failed: dict[Key, str] = {}
        self._tunnel_sources: dict[str, float] = {}  # Each prefix is accepted until this time.
        self._conditions = ConditionTracker()

    def prepare(self, configs: Mapping[str, LoadBalancerConfig]) -> Readiness:
        """Read the state of the machine, plan the changes, and make them. `configs` is keyed by load balancer."""
        self._failed = {}
        peers = frozenset(address for config in configs.values() for address in config.addresses)
        host = Host()
        try:
            has_work = any(config.direct for config in configs.values()) or bool(self.done or self._undo_file.read())
            host = survey(peers, programs=has_work)
            if has_work:
                reasons = self._prepare(configs, host, peers)
                accepted = {
                    name: config.valid_sources
                    for name, config in configs.items()
                    if config.tunnel_sources and not reasons[name]
                }
                return Readiness(reasons, self._own_address6(host), accepted)
        except (GaleError, NetlinkError, OSError) as error:
            reasons = {name: str(error) if config.direct else "" for name, config in configs.items()}
            return Readiness(reasons, self._own_address6(host))
        return Readiness(dict.fromkeys(configs, ""), self._own_address6(host))

    def undo(self) -> bool:
        """Revert all changes, including those of a previous gale-node, and return whether none is left.

        Raises HostError, for instance when another gale-node is running here.
        """
        if self._undo_log or self._undo_file.read():
            undo_log = self._locked_undo_log()
            self._execute(Plan(revert=in_revert_order(undo_log.read())), undo_log)
        return not self.done

    @property
    def done(self) -> tuple[NodeChange, ...]:
        """Return the changes that are in effect."""
        return self._undo_log.read() if self._undo_log else ()

    def counted(self) -> Mapping[tuple[str, str], int]:
        """Return the packets by verdict and action, as counted by the programs that this process has attached.

        It is empty if this process has attached none, even if those of a previous gale-node are still running.
        """
        return self._configurator.counted()

    def _own_address6(self, host: Host) -> str:
        return self._address6 or host.address6()

    def _prepare(self, configs: Mapping[str, LoadBalancerConfig], host: Host, peers: frozenset[str]) -> dict[str, str]:
        """Make the changes, and return for each load balancer why the node cannot serve it, if it cannot."""
        all_configs_received = len(configs) == self.load_balancers
        address6 = self._own_address6(host)
        now_s = time.monotonic()
        self._tunnel_sources = {prefix: until_s for prefix, until_s in self._tunnel_sources.items() if until_s > now_s}
        for config in configs.values():
            self._tunnel_sources |= dict.fromkeys(config.valid_sources, now_s + FORMER_SOURCES_S)
        needed = replace(needs(tuple(configs.values()), host, address6), tunnel_sources=frozenset(self._tunnel_sources))
        undo_log = self._locked_undo_log()
        self._execute(plan(needed, undo_log.read(), host, build(), all_configs_received), undo_log)
        self._keep_filters_first()
        return {name: self._reason(needs((config,), host, address6, peers)) for name, config in configs.items()}

    def _keep_filters_first(self) -> None:
        """Overtake the TCX programs that others have put in front, and log what stays there."""
        with opened_filters(change for change in self.done if isinstance(change, Attached)) as filters:
            for repair in self._order.restore(filters):
                log.warning("program moved to the front", reason=repair)
        lines = describe_obstacles(self._order.obstacles)
        self._conditions.report_all(_NOT_FIRST, (_NOT_FIRST.because(line, subject=line) for line in lines))

    def _reason(self, needed: Needs) -> str:
        """Return the first reason why these needs are not met, or an empty string."""
        failed_keys = sorted(needed_keys(needed) & self._failed.keys())
        failures = [f"{' '.join(key[1:])}: {self._failed[key]}" for key in failed_keys]
        return next(iter((*needed.obstacles, *failures)), "")

    def _locked_undo_log(self) -> LockedUndoLog:
        if self._undo_log is None:
            self._undo_log = LockedUndoLog(self._undo_file)
        return self._undo_log

    def _execute(self, steps: Plan[NodeChange], undo_log: LockedUndoLog) -> None:
        """Carry out a plan. A change that fails does not hold up the others, which may be for other services."""

        def make(change: NodeChange) -> None:
            self._configurator.make(change, again=change.key in steps.repairs)
            self._conditions.clear(_NOT_CLAMPED, " ".join(change.key))

        execute(steps, HostState(undo_log), make, self._note_failure, revert)

    def _note_failure(self, change: NodeChange, error: GaleError) -> None:
        if isinstance(error, NoEgressError):
            self._conditions.report(_NOT_CLAMPED.because(str(error), subject=" ".join(change.key)))
        elif is_possible(change):
            self._failed[change.key] = str(error)


class PreparationLoop:
    """A PreparationLoop runs a Preparer in a thread: for each new configuration, and regularly to make repairs."""

    def __init__(self, preparer: Preparer) -> None:
        self._preparer = preparer
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="prepare")
        self._lock = asyncio.Lock()
        self._configs: dict[str, LoadBalancerConfig] = {}
        self._stale = False
        self._outcome = Readiness()
        self._conditions = ConditionTracker()
        self.changed = asyncio.Event()

    @property
    def address6(self) -> str:
        return self._outcome.address6

    @property
    def changes(self) -> Mapping[str, int]:
        """Return how many changes of each kind are in effect."""
        return Counter(change.key[0] for change in self._preparer.done)

    def counted(self) -> Mapping[tuple[str, str], int]:
        """Return the packet counters of the node's programs, as Preparer.counted does."""
        return self._preparer.counted()

    def reason(self, load_balancer: str) -> str:
        """Return why this node cannot serve a load balancer's services, or an empty string if it can."""
        return self._outcome.reasons.get(load_balancer, "this node is being prepared")

    def tunnel_sources(self, load_balancer: str) -> tuple[str, ...]:
        """Return the prefixes from which this node accepts a load balancer's tunnels."""
        return self._outcome.tunnel_sources.get(load_balancer, ())

    def set_load_balancers(self, addresses: Collection[str]) -> None:
        """Expect configurations from these load balancers. The next check reverts what only others needed."""
        self._preparer.load_balancers = len(addresses)
        self._configs = {address: config for address, config in self._configs.items() if address in addresses}

    async def set_config(self, load_balancer: str, config: LoadBalancerConfig) -> None:
        """Store a load balancer's configuration, and wait until an attempt to prepare for it has ended."""
        if self._configs.get(load_balancer) != config:
            self._configs[load_balancer] = config
            self._stale = True
            await asyncio.sleep(GATHER_S)
        await self._prepare_now(only_if_stale=True)

    async def keep(self) -> None:
        """Check the machine regularly, and when the kernel reports a removal, until cancelled."""
        watching = asyncio.create_task(self._check_after_removals())
        try:
            await self._check_regularly()
        finally:
            watching.cancel()

    async def _check_after_removals(self) -> None:
        async def repair() -> bool:
            if self._configs and self._preparer.done:
                await self._prepare_now()
            return True  # The regular check retries what has failed.

        try:
            await repair_after_removals(repair)
        except OSError as error:  # Some sandboxes have no netlink events.
            log.info("removed addresses are only noticed by the regular check", reason=str(error))

    async def _check_regularly(self) -> None:
        while True:
            changed = self.changed
            try:
                async with asyncio.timeout(RETRY_S if any(self._outcome.reasons.values()) else CHECK_S):
                    await changed.wait()
            except TimeoutError:
                if self._configs:
                    await self._prepare_now()

    async def undo(self) -> None:
        """Revert all changes, and log if that was not possible."""
        if self._preparer.done:
            await asyncio.sleep(SETTLE_S)
        try:
            is_restored = await self._run(self._preparer.undo)
        except GaleError as error:
            log.warning("this machine is not as it was", reason=str(error))
            return
        if not is_restored:
            log.warning("this machine is not as it was: gale-node --undo tries again")

    async def _prepare_now(self, only_if_stale: bool = False) -> None:
        """Run the Preparer. If the outcome has changed, log that and set the event `changed`."""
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
            self._conditions.report(_NOT_PREPARED.because(reason, subject=name, load_balancer=name))
        self.changed.set()
        self.changed = asyncio.Event()

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)
