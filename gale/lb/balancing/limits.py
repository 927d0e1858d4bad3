"""Keeps the counts behind the connection limits right, and reports whom the limits refuse."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace

from gale.contracts import Clock
from gale.core.balancing.maxima import active_load_balancers
from gale.core.conditions import Condition
from gale.core.flows.refusals import LIMIT_REFUSES, RefusalWatch
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps
from gale.dataplane.balancing.limits import LimitTables
from gale.lb.loop.feature import Feature
from gale.types import LimitUsage, LocalStatus

INTERVAL_MS = 1_000
REFUSING_PAUSE_S = 0.25  # While clients wait, the places of abandoned handshakes are freed sooner.
RECENT_MS = 10_000
WAITING_MS = 45_000  # While a member is full, a refused client may still be waiting. Its SYNs are up to 32 s apart.
CLIENTS_MAX = 200  # The status names this many clients of each limit.
NO_ENTRY = Condition("limits")


class LimitKeeper(Feature):
    """The LimitKeeper has the flows scanned, and collects the refusals. `tables` returns the current programs' part."""

    name = "limits"

    def __init__(self, tables: Callable[[], LimitTables], clock: Clock) -> None:
        super().__init__(clock)
        self._tables = tables
        self._scanned: object = None  # These limits were in force when the last scan began.
        self._was_counting = False
        self._totals = defaultdict[tuple[str, bool], Counter[str]](Counter)  # by service, and whether it was enforced
        self._recent: dict[tuple[str, str, str], int] = {}  # when each service, limit and client was last seen
        self._usage: dict[str, LimitUsage] = {}
        self._watch = RefusalWatch()
        self._job = self.add_job(self._poll, INTERVAL_MS)

    def step(self, state: ClusterState) -> None:
        if self._tables().services is not self._scanned and not self._job.is_running:
            self._job.request()

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, limits=self._usage)

    def _poll(self) -> Steps[None]:
        tables = self._tables()
        self._scanned = tables.services
        if tables.counts_open or self._was_counting:  # One more scan releases the places of the last such service.
            self._was_counting = tables.counts_open
            yield from tables.settle()
        usage, has_refused, is_waited_for = {}, False, False
        for name, (_, limits) in tables.services.items():
            if name in tables.services:
                if service := self._state.shared.by_name.get(name):
                    tables.set_peers(name, active_load_balancers(self._state, service) - 1)
                self._totals[name, limits.is_enforced] += (added := Counter(tables.take_refused(name)))
                has_refused |= bool(added)
                is_waited_for |= limits.is_enforced and bool(added.keys() - {"client_max_rate"})
                totals = dict(self._totals[name, True]), dict(self._totals[name, False])
                usage[name] = LimitUsage(tables.members(name), *totals)
            yield
        for outdated in [key for key in self._totals if key[0] not in usage]:
            del self._totals[outdated]
        self._report(tables, usage, has_refused)
        if is_waited_for:
            self._job.request(after_s=REFUSING_PAUSE_S)

    def _report(self, tables: LimitTables, usage: dict[str, LimitUsage], has_refused: bool) -> None:
        now_ms = self._clock.monotonic_ms()
        full = {(name, "max_connections") for name, own in usage.items() if own.full_members}
        self._recent = {
            key: seen_ms
            for key, seen_ms in self._recent.items()
            if now_ms - seen_ms < (WAITING_MS if key[:2] in full else RECENT_MS)
        }
        if has_refused:
            self._recent |= dict.fromkeys(tables.refusals(within_s=2), now_ms)
        clients = defaultdict[str, dict[str, list[str]]](lambda: defaultdict(list))
        for service, limit, client in self._recent:
            clients[service][limit].append(client)
        self._usage = {
            name: replace(own, clients={limit: tuple(found[:CLIENTS_MAX]) for limit, found in clients[name].items()})
            for name, own in usage.items()
        }
        enforced = {
            (name, limit): found
            for name, (_, limits) in tables.services.items()
            for limit, found in clients[name].items()
            if limits.is_enforced
        }
        opened = {name: tables.opened(name) for name, limit in enforced if limit == "max_connections"}
        self._conditions.report_all(LIMIT_REFUSES, self._watch.observe(enforced, opened, now_ms))
        message = f"max_connections cannot be counted for {tables.left_out} members" if tables.left_out else ""
        self._conditions.report(NO_ENTRY.because(message, "they get connections without a limit"))
