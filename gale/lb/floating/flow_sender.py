"""Tells other load balancers the flows of the floating addresses that this one holds.

A follower gets every flow first, and then what is new. Every flow is told again within ten minutes, which repairs what
was lost and keeps long-lived flows from looking dead.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import suppress
from itertools import repeat

import structlog

from gale.conditions import ConditionTracker
from gale.contracts import FlowSharing
from gale.core.conditions import Condition, Severity
from gale.core.floating.flow_sharing import poll_pause_s
from gale.core.steps import Steps
from gale.errors import DataplaneError
from gale.runner import in_slices, run_slice
from gale.types import FlowSyncMessage, SharedFlows

log = structlog.get_logger()

MESSAGE_FLOWS = 2_048
WAITING_MAX = 1 << 18  # flows for one follower: 12 MiB, or 16
AGAIN_S = 300.0  # A pass over all flows takes so long, so a flow is told again after 600 s at most.
SIGN_S = 0.25  # A follower hears something at least this often.
REST_S = 0.004  # after each slice of the first pass
LATE_S = 1.0  # A follower is behind when something has been waiting for so long.
LAST_NEWS_S = 0.2
FLOWS_UNREADABLE = Condition(
    "flows unreadable", severity=Severity.WARNING, event="new flows cannot be read for the other load balancers"
)


Place = tuple[str, int, str]
"""Address, port and protocol of a listener."""


def _agree(some: Mapping[int, object], others: Mapping[int, object]) -> bool:
    """No number stands for two things."""
    return all(some.get(number, named) == named for number, named in others.items())


class PeerQueue:
    """What one load balancer has not been told yet, in the order in which it was read."""

    def __init__(self) -> None:
        self.closed = False
        self.complete = False  # it has been told every flow once
        self.changed = asyncio.Event()  # something waits
        self.sent = asyncio.Event()  # nothing waits
        self._parts = deque[SharedFlows]()
        self._waiting = 0  # flows in _parts
        self._current_s = time.monotonic()  # when nothing waited last
        self._source: FlowSharing | None = None
        self._pass: Iterator[SharedFlows] | None = None  # the present pass over all flows
        self._steps = self._read = self._total = 0  # steps and flows of this pass, flows of the last one
        self._parts_read = 0  # in all passes together
        self._pause_s = self._due_s = 0.0  # between two steps; when the next one is due

    @property
    def behind(self) -> int:
        """How many flows it should have by now and has not. During the first pass this is an estimate."""
        if not self.complete:
            return self._waiting + max(1, self._total - self._read)
        return self._waiting if time.monotonic() - self._current_s >= LATE_S else 0

    def put(self, flows: SharedFlows) -> bool:
        """Add flows. False if too many wait: they are dropped, and it will be told every flow again."""
        if flows.records:
            self._parts.append(flows)
            self._waiting += flows.records
            self.sent.clear()
            self.changed.set()
        if self._waiting <= WAITING_MAX:
            return True
        self.start_again()
        return False

    def start_again(self) -> None:
        self._parts.clear()
        self._waiting = self._read = 0
        self._pause_s = self._due_s = 0.0
        self.complete, self._pass = False, None
        self.changed.set()

    def close(self) -> None:
        self.closed = True
        self.changed.set()

    def take(self) -> SharedFlows:
        """The next message. It is empty if nothing waits."""
        parts, listeners, sources = list[SharedFlows](), dict[int, Place](), dict[int, bytes]()
        count = 0
        while self._parts and count < MESSAGE_FLOWS:
            part = self._parts[0]
            if not (_agree(listeners, part.listeners) and _agree(sources, part.sources)):
                break
            parts.append(self._parts.popleft())
            listeners |= part.listeners
            sources |= part.sources
            count += part.records
        self._waiting -= count
        if not count:
            self._current_s = time.monotonic()
            self.changed.clear()
            self.sent.set()
        entries, strays = b"".join(part.entries for part in parts), b"".join(part.strays for part in parts)
        ways, cookies = b"".join(part.ways for part in parts), b"".join(part.cookies for part in parts)
        return SharedFlows(listeners, entries, sources, strays, ways, cookies)

    def due_in_s(self) -> float:
        return max(0.0, self._due_s - time.monotonic())

    def read_on(self, sharing: FlowSharing | None) -> None:
        """Take one step of the pass over all flows, when nothing waits. What changes after it becomes news, so nothing
        is lost in between. Raises DataplaneError."""
        every = self._pass
        if every is None or sharing is not self._source:
            self._source = sharing
            self._pass = every = sharing.everything() if sharing else iter(())
            self._steps = self._read = 0
        read_before = self._parts_read
        run_slice(self._queue_parts(every))
        ended = self._parts_read == read_before  # in a step of its own, so that the flows before it have been sent
        self._steps += 1
        if ended:
            self.complete, self._pass, self._total = True, None, self._read
            self._pause_s = AGAIN_S / self._steps
        self._due_s = time.monotonic() + self._pause_s

    def _queue_parts(self, parts: Iterator[SharedFlows]) -> Steps[None]:
        """Queue further parts of the pass over all flows, until they fill a message."""
        for part in parts:
            self.put(part)
            self._read += part.count
            self._parts_read += 1
            if self._waiting >= MESSAGE_FLOWS:
                return
            yield


class FlowSender:
    """`sharing` returns the present Dataplane.sharing. `lacks_lease` says whether this load balancer is the holder of
    an address whose lease has run out. The kernel then leaves out the flows of that address."""

    def __init__(self, sharing: Callable[[], FlowSharing | None], lacks_lease: Callable[[], bool]) -> None:
        self._lacks_lease = lacks_lease
        self.serves = False  # whether clients of a floating address may come here
        self.told = 0  # flows, to all followers together
        self._sharing = sharing
        self._followers: dict[str, PeerQueue] = {}
        self._looking = asyncio.Lock()  # one look for news at a time
        self._looks: asyncio.Task[None] | None = None
        self.conditions = ConditionTracker()

    @property
    def behind(self) -> dict[str, int]:
        """Follower -> flows that it has not been told yet."""
        return {address: follower.behind for address, follower in self._followers.items()}

    def close(self) -> None:
        if self._looks:
            self._looks.cancel()
        for follower in self._followers.values():
            follower.close()

    def start_again(self) -> None:
        """Tell every flow to everybody."""
        for follower in self._followers.values():
            follower.start_again()

    async def tell(self, load_balancer: str) -> AsyncGenerator[FlowSyncMessage, None]:
        """What this load balancer is to be told, without end. A later call for the same one ends an earlier one. Raises
        DataplaneError."""
        if earlier := self._followers.get(load_balancer):
            earlier.close()
        follower = self._followers[load_balancer] = PeerQueue()
        if self._looks is None or self._looks.done():
            self._looks = asyncio.get_running_loop().create_task(self._look_again_and_again())
        sign_s, complete = 0.0, False
        try:
            async for _ in in_slices(repeat(None), REST_S):
                if follower.closed:
                    break
                flows = follower.take()
                if flows.records or follower.complete != complete or time.monotonic() >= sign_s:
                    complete = follower.complete
                    yield FlowSyncMessage(flows, complete)
                    self.told += flows.count
                    sign_s = time.monotonic() + SIGN_S
                elif due_s := SIGN_S if self._lacks_lease() else follower.due_in_s():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(min(due_s, SIGN_S)):
                            await follower.changed.wait()
                else:
                    follower.read_on(self._sharing())
                    if not complete and self._lacks_lease():
                        follower.start_again()  # The follower would end the flows that this step has missed.
        finally:
            if self._followers.get(load_balancer) is follower:
                del self._followers[load_balancer]

    async def flush(self) -> None:
        """Send the news of now. Returns when they are sent, or after 200 ms."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_NEWS_S):
                if self._followers:
                    await self._look()
                for follower in tuple(self._followers.values()):
                    await follower.sent.wait()

    async def _look_again_and_again(self) -> None:
        while self._followers:
            busy_s = 0.0
            if self.serves:
                busy_s = await self._look()
            else:
                self.conditions.clear(FLOWS_UNREADABLE)
            await asyncio.sleep(poll_pause_s(busy_s))
        self.conditions.clear(FLOWS_UNREADABLE)

    async def _look(self) -> float:
        """Read the news, for all followers. Returns the processor's time that this took."""
        busy_s, trouble = 0.0, ""
        async with self._looking:
            sharing = self._sharing()
            changes = sharing.changes() if sharing else iter(())
            try:
                async for _ in in_slices(repeat(None)):
                    begin_s = time.thread_time()
                    part = next(changes, None)
                    busy_s += time.thread_time() - begin_s
                    if part is None:
                        break
                    self._put(part)
            except DataplaneError as error:
                trouble = str(error)
        self.conditions.report(FLOWS_UNREADABLE.because(trouble))
        return busy_s

    def _put(self, changes: SharedFlows) -> None:
        for load_balancer, follower in self._followers.items():
            if not follower.put(changes):
                log.warning(
                    "a load balancer receives flows too slowly: all flows are sent to it again", address=load_balancer
                )
