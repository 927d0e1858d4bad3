"""Asks the targets of planned moves whether they have the holder's flows (core/floating/confirmation.py)."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from gale.contracts import ReplicationSource
from gale.core.conditions import Condition, Severity
from gale.core.floating.confirmation import OVERDUE_MS, Confirmation, Move, ReceivedFlows, must_confirm
from gale.errors import RemoteError
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.conditions import ConditionTracker
from gale.types import Replication

POLL_MS, POLL_OVERDUE_MS = 100, 500  # A target is asked this often, at first and once it is overdue.
FORGET_MS = 1_000  # A move is given up when the leader's decisions have not mentioned it for this long.
MOVE_WAITS = Condition(
    "move waits",
    severity=Severity.WARNING,
    event="a floating address cannot move yet",
    cleared_event="a floating address no longer waits to move",
    log_changes=False,
)
REMEDY = "check the API port between the load balancers, or stop gale-lb on the active one to move without the flows"


@dataclass(slots=True)
class _Target:
    """A _Target has the last request to one load balancer, and its last answer."""

    requested_ms: int = 0
    request: asyncio.Task[None] | None = None
    by_holder: Mapping[str, ReceivedFlows] = field(default_factory=dict)
    error: str = ""


@dataclass(frozen=True, slots=True)
class _PendingMove:
    """A _PendingMove says when the leader has first and last wanted a move, and whose confirmation is missing."""

    first_ms: int
    last_ms: int
    awaited: str


class FlowConfirmations:
    """FlowConfirmations is the one procedure by which the leader's moves and `address move` wait for the flows.

    `own` returns what this load balancer has received, and `source` asks another one. Without `source`, no flows are
    replicated, so there is nothing to confirm.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        own: Callable[[], Mapping[str, Replication]],
        source: ReplicationSource | None,
    ) -> None:
        self._lb = lb
        self._scheduler = scheduler
        self._now_ms = lb.clock.monotonic_ms
        self._own = own
        self._source = source
        self._targets: dict[str, _Target] = {}
        self._moves: dict[Move, _PendingMove] = {}
        self.conditions = ConditionTracker()

    @property
    def is_waiting(self) -> bool:
        return bool(self._moves)

    def of_move(self, move: Move) -> Confirmation:
        """Return whether the leader may make a move. It has to ask at every step while it wants the move."""
        now_ms = self._now_ms()
        wanted_ms = self._moves[move].first_ms if move in self._moves else now_ms
        if not (unconfirmed := self._unconfirmed(move, wanted_ms)):
            self._moves.pop(move, None)
            return Confirmation.GIVEN
        self._moves[move] = _PendingMove(wanted_ms, now_ms, unconfirmed[0])
        return Confirmation.OVERDUE if now_ms - wanted_ms >= OVERDUE_MS else Confirmation.AWAITED

    async def wait(self, address: str, target: str) -> None:
        """Return when `target` has confirmed the flows of an address. A dead holder has none to wait for."""
        move, wanted_ms = None, 0
        while floating := self._lb.state.floating.get(address):
            if move is None or move.holder != floating.holder:
                move, wanted_ms = Move(address, floating.holder, target), self._now_ms()
            holder = self._lb.state.load_balancers.get(move.holder)
            if not holder or not holder.alive or move.holder == target or not self._unconfirmed(move, wanted_ms):
                return
            await asyncio.sleep(POLL_MS / 4_000)

    def step(self) -> None:
        """Forget the moves that the leader no longer wants, and warn about those that are overdue."""
        now_ms = self._now_ms()
        self._moves = {move: wanted for move, wanted in self._moves.items() if now_ms - wanted.last_ms < FORGET_MS}
        overdue = (move for move, wanted in self._moves.items() if wanted.last_ms - wanted.first_ms >= OVERDUE_MS)
        self.conditions.report_all(MOVE_WAITS, map(self._warning, overdue))

    def close(self) -> None:
        for target in self._targets.values():
            if target.request:
                target.request.cancel()

    def _warning(self, move: Move) -> Condition:
        name = self._moves[move].awaited
        message = f"{name} has not confirmed that it has the flows of {move.holder}"
        return MOVE_WAITS.because(message, self._targets[name].error or REMEDY, subject=message)

    def _unconfirmed(self, move: Move, wanted_ms: int) -> list[str]:
        """Return the load balancers whose confirmation a move still needs."""
        names = must_confirm(self._lb.state, move) if self._source else ()
        return [name for name in names if not self._has_confirmed(name, move.holder, wanted_ms)]

    def _has_confirmed(self, name: str, holder: str, wanted_ms: int) -> bool:
        """Return whether a load balancer's last answer allows a move. If not, ask again when that is due."""
        state, now_ms = self._lb.state, self._now_ms()
        target = self._targets.setdefault(name, _Target())
        if (received := target.by_holder.get(holder)) and received.confirms(wanted_ms, now_ms):
            return True
        pause_ms = POLL_MS if now_ms - wanted_ms < OVERDUE_MS else POLL_OVERDUE_MS
        if target.request is None or (target.request.done() and now_ms - target.requested_ms >= pause_ms):
            target.requested_ms = now_ms
            target.request = asyncio.create_task(self._fetch_replication(name, state.load_balancers[name].api))
        return False

    async def _fetch_replication(self, name: str, api: str) -> None:
        """Record a target's answer. Its ages count from the request, so that a slow answer cannot claim too much."""
        assert self._source
        target = self._targets[name]
        try:
            answer = self._own() if name == self._lb.address else await self._source(api)
        except RemoteError as error:
            target.by_holder, target.error = {}, str(error)
            return
        target.error = ""
        target.by_holder = {
            holder: ReceivedFlows(target.requested_ms - copies.delay_ms, target.requested_ms - copies.lag_ms)
            for holder, copies in answer.items()
        }
        self._scheduler.wake()
