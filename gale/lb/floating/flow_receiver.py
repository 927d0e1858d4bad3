"""Receives the flows of one other load balancer, and inserts them into the local flow table."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from dataclasses import replace

from gale.contracts import Clock, FlowMirror, FlowSource
from gale.core.backoff import backoff_s
from gale.core.conditions import Condition, Severity
from gale.core.floating.flow_sharing import NEVER_MS, SILENT_MS, PeerClock
from gale.core.floating.port_shares import TOLERATED_DELAY_MS
from gale.errors import DataplaneError, RemoteError, UnknownCallError
from gale.runtime.conditions import ConditionTracker
from gale.runtime.runner import describe_error, in_slices
from gale.types import SHARED_PINNED_SIZE, FlowSyncMessage, MirrorToken, Replication, SharedFlows

Assignments = frozenset[tuple[str, int]]
"""Assignments are floating addresses, each with the index of the log entry that gave it to its holder."""
RECEIVE_TIMEOUT_S = 3.0  # A connection is closed after this long without a message. Peers send at least one a second.
RETRY_MAX_S = 1.0  # This is the longest pause before the next attempt to connect.
QUIET_TRIES = 4  # Failures are logged only after this many attempts, because a peer may simply be restarting.
STALL_MS = 500  # A message that takes longer shows that the whole path was down, and not only the kernel's messages.
CURRENT_MS = 2_000  # Copies are out of date when they lag further behind. Peers send at least once a second.
OBSERVE_MS = 200  # If a peer's kernel has had nothing to send for this long, no message of it is awaited.
SETTLE_MS = 6_000
"""A new holder has only half-open copies of the youngest connections, and sends none of those. Within this time, it has
probed them twice (gale/dataplane/flows/inherited.py), and has sent the ones that are open."""
PINNED_PER_PART = 128  # Inserting this many pinned connections takes a few milliseconds.
NOT_RECEIVING = Condition(
    "not receiving flows",
    severity=Severity.NOTICE,
    event="flows cannot be received from a load balancer",
    cleared_event="flows are received from a load balancer again",
)
MIRROR_BLOCKED = Condition(
    "mirror blocked",
    severity=Severity.WARNING,
    event="a failover to this load balancer would break the youngest connections",
    cleared_event="new connections arrive from another load balancer's kernel again",
)


def split_batch(flows: SharedFlows) -> Iterator[SharedFlows]:
    """Split a batch into parts that take only a few milliseconds each to insert."""
    yield replace(flows, pinned=b"")
    size = PINNED_PER_PART * SHARED_PINNED_SIZE
    for start in range(0, len(flows.pinned), size):
        yield SharedFlows({}, b"", pinned=flows.pinned[start : start + size])


def _next_read_ms(message: FlowSyncMessage, peer_clock: PeerClock, now_ms: int) -> int:
    """Return the local time after which the peer has read the flows of its next message from its table."""
    return now_ms if message.scanned_ms is None else peer_clock.local_ms(message.scanned_ms)


class FlowReceiver:
    """A FlowReceiver keeps one connection to the API of another load balancer, at the address `api`.

    It passes the flows to `adopt`, which may raise DataplaneError. `held` returns the assignments that the peer has
    now. SETTLE_MS after each full synchronisation, `on_complete` is called with the assignments that the peer has had
    since it began, and with the seconds since then. `mirror` receives the new TCP flows that the peer's kernel sends by
    itself.
    """

    def __init__(
        self,
        address: str,
        api: str,
        source: FlowSource,
        adopt: Callable[[SharedFlows], None],
        held: Callable[[], Assignments],
        on_complete: Callable[[Assignments, float], Awaitable[None]],
        clock: Clock,
        mirror: FlowMirror | None,
    ) -> None:
        self.api = api
        self._mirror = mirror
        self._address = address
        self._source = source
        self._adopt = adopt
        self._held = held
        self._on_complete = on_complete
        self._clock = clock
        # This is the time of the last message or of the start. It is None after a failure.
        self._last_message_ms: int | None = clock.monotonic_ms()
        # By the local clock, everything that the peer had sent or had scanned at these times has arrived.
        self._sent_ms = self._scanned_ms = clock.monotonic_ms() - NEVER_MS
        self._sends_flows = True
        self._serials: range | None = None  # The peer's previous message reported these messages of its kernel.
        self._lost = 0
        self.borrows_ports = False  # This is what the peer's last message said.
        self.used_reserves: tuple[str, ...] = ()  # The last message named these addresses. FlowExchange clears this.
        self._awaits_mirror = True  # Nothing on this connection has shown yet that the kernel's messages arrive.
        self._stalled_ms = self._sent_ms  # A message last arrived more than STALL_MS late at this time.
        self._blocked_with: Assignments = frozenset()  # The peer had these when its kernel's messages went missing.
        self.conditions = ConditionTracker()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        self._task.cancel()

    def lacking(self) -> str:
        """Return what is missing to continue all of the peer's connections here, or an empty string."""
        if not self._sends_flows:
            return ""
        if self._clock.monotonic_ms() - self._sent_ms > CURRENT_MS:
            return f"it has not received all flows from {self._address} yet"
        if self._awaits_mirror or self.conditions.text_of(MIRROR_BLOCKED):
            return f"it does not receive new connections from the kernel of {self._address} yet"
        return ""

    def replication(self) -> Replication | None:
        """Return how current the copies of the peer's flows are, or None if its version sends none."""
        now_ms = self._clock.monotonic_ms()
        lag_ms, delay_ms = (min(max(0, now_ms - at_ms), NEVER_MS) for at_ms in (self._sent_ms, self._scanned_ms))
        is_mirrored = self._serials is not None and not self.conditions.text_of(MIRROR_BLOCKED)
        return Replication(lag_ms, delay_ms, is_mirrored, self._lost) if self._sends_flows else None

    def _note_times(self, message: FlowSyncMessage, peer_clock: PeerClock) -> None:
        """Work out how old a message is. The times of a peer before version 0.6.0 are taken to be the present."""
        now_ms = self._clock.monotonic_ms()
        sent_ms = now_ms if message.sent_ms is None else message.sent_ms
        peer_clock.observe(sent_ms, now_ms)
        if now_ms - peer_clock.local_ms(sent_ms) > STALL_MS:
            self._stalled_ms = now_ms
        if message.complete:
            self._sent_ms = peer_clock.local_ms(sent_ms)
            self._scanned_ms = peer_clock.local_ms(sent_ms if message.scanned_ms is None else message.scanned_ms)

    def _check_mirror(self, serial: int | None) -> None:
        """Check that the kernel's messages have arrived which the peer reported last time, and note the next ones.

        Only a new connection can show that they arrive again, and none may come. So losses during an outage of the
        whole path do not count, and the warning ends when the peer's addresses change.
        """
        if serial is None or self._mirror is None:
            self._serials = None
            return
        if self._serials:
            self._lost = max(0, self._serials[-1] - self._mirror.received_from(self._address))
            if self._mirror.has_received(self._address, self._serials):
                self.conditions.clear(MIRROR_BLOCKED)
            elif self._clock.monotonic_ms() - self._stalled_ms > SILENT_MS:
                message = f"the kernel of {self._address} reports them, but they do not arrive"
                remedy = "allow UDP from any port to the Raft port on the private interface, or look for a SYN flood"
                self.conditions.report(MIRROR_BLOCKED.because(message, remedy))
                self._blocked_with = self._held()
        elif self.conditions.text_of(MIRROR_BLOCKED) and self._blocked_with != self._held():
            self.conditions.clear(MIRROR_BLOCKED)
        self._serials = range(serial + 1 if self._serials is None else self._serials.stop, serial + 1)

    def _is_mirror_shown(self, message: FlowSyncMessage, connected_ms: int) -> bool:
        """Return whether the peer's kernel sends to this machine, and what it has just reported has arrived."""
        if self._mirror is None or message.sent_ms is None:  # Versions before 0.6.0 have only the stream.
            return True
        if self._serials:
            return self._mirror.has_received(self._address, self._serials)
        return self._serials is not None and self._clock.monotonic_ms() - connected_ms >= OBSERVE_MS

    async def _run(self) -> None:
        """Receive flows until cancelled, and reconnect with an exponential back-off."""
        attempt = 0
        while True:
            begin_ms = self._clock.monotonic_ms()
            reason = await self._receive()
            lasted = self._last_message_ms is not None and self._last_message_ms - begin_ms > SILENT_MS
            self._last_message_ms = self._serials = None
            self.conditions.clear(MIRROR_BLOCKED)
            attempt = 0 if lasted else attempt + 1
            if attempt >= QUIET_TRIES:
                self.conditions.report(NOT_RECEIVING.because(reason, address=self._address))
            await asyncio.sleep(backoff_s(attempt, random.random(), most_s=RETRY_MAX_S))

    async def _receive(self) -> str:
        """Receive flows over one connection, and return why it has ended."""
        begin_ms = connected_ms = read_ms = self._clock.monotonic_ms()
        held = self._held()
        complete, is_first, peer_clock = False, True, PeerClock()
        settled_ms = math.inf
        token = self._mirror.invite(self._address) if self._mirror else MirrorToken()
        try:
            async with aclosing(self._source(self.api, token)) as messages:
                while True:
                    async with asyncio.timeout(RECEIVE_TIMEOUT_S):
                        message = await anext(messages)
                    if message.flows.records:
                        late_ms = max(0, self._clock.monotonic_ms() - read_ms - TOLERATED_DELAY_MS)
                        async for flows in in_slices(split_batch(replace(message.flows, late_ms=late_ms))):
                            self._adopt(flows)
                    self._last_message_ms = self._clock.monotonic_ms()
                    self._sends_flows, self.borrows_ports = True, message.borrows_ports
                    self.used_reserves = message.used_reserves
                    if is_first:  # Changes were missed, so a standby that has stayed connected is the better holder.
                        self._sent_ms = self._scanned_ms = self._last_message_ms - NEVER_MS
                        is_first, connected_ms, self._awaits_mirror = False, self._last_message_ms, True
                    self._note_times(message, peer_clock)
                    read_ms = max(read_ms, _next_read_ms(message, peer_clock, self._last_message_ms))
                    self._check_mirror(message.mirrored)
                    self._awaits_mirror = self._awaits_mirror and not self._is_mirror_shown(message, connected_ms)
                    if message.complete and not complete:
                        settled_ms = self._last_message_ms + SETTLE_MS
                    elif complete and not message.complete:
                        begin_ms, held, settled_ms = self._last_message_ms, self._held(), math.inf
                    elif self._last_message_ms >= settled_ms:
                        settled_ms = math.inf
                        await self._on_complete(held & self._held(), (self._last_message_ms - begin_ms) / 1_000)
                    complete = message.complete
                    self.conditions.clear(NOT_RECEIVING)
        except UnknownCallError:
            self._sends_flows = False  # There is nothing to wait for.
            return "it runs an older version, which does not send flows"
        except TimeoutError:
            return f"it was silent for {RECEIVE_TIMEOUT_S:g} s"
        except StopAsyncIteration:
            return "it has ended the call"
        except (RemoteError, DataplaneError) as error:
            return str(error)
        except Exception as error:  # A standby without flows is worse than a fault that repeats.
            asyncio.get_running_loop().call_exception_handler({"message": "flows not received", "exception": error})
            return describe_error(error)
