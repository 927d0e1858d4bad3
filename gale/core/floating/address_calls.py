"""Decides when `address_command` is called for one floating address, so that the last call matches the real state.

Nothing is stored. After a start, the command is called once for the present state, as soon as that is known.

Calls on different machines cannot be ordered, so a former holder's call may reach a provider after the new holder's.
Each load balancer therefore changes a stamp in its Reach whenever a call ends while it does not hold the address, and
the holder then repeats its own call. A holder's calls change no stamp, so the repetitions cannot cause each other. A
load balancer that falls silent cannot report its last call, so the holder repeats its own when that one must be over.
"""

from collections.abc import Mapping
from typing import NamedTuple

from gale.core.backoff import backoff_s
from gale.core.config.service import FloatingAddress
from gale.core.floating.without_quorum import GRACE_MS

GAINED, LOST = "gained", "lost"
TIMEOUT_S = 30.0
SLOW_MS = 3_000
"""A call for a gained address is a problem once it has been due for this long, because clients may be waiting."""
RETRY_MAX_S = 30.0
START_MS = 10_000
"""Without a quorum, an address that has not been taken this long after the start counts as lost."""
SILENT_PEER_MS = 35_000
"""The holder repeats its call this long after a peer has fallen silent. That peer may have begun a call 5 s later."""
LAST_WORD_MS = 10_000
"""A holder with a quorum waits this much longer, so that its call follows that of a machine that is cut off."""
STAMPS = 1 << 28  # A stamp takes at most four bytes in a beacon.


class Call(NamedTuple):
    """A Call is one run of the command. One without words runs nothing, and succeeds."""

    event: str
    words: tuple[str, ...]
    variables: Mapping[str, str]
    repeat: bool = True  # Without this, neither a failure nor a peer causes a second run.


def variables_of(event: str, address: FloatingAddress) -> dict[str, str]:
    return {
        "GALE_EVENT": event,
        "GALE_FLOATING_ADDRESS": address.name,
        "GALE_PUBLIC_ADDRESSES": " ".join(address.public),
        "GALE_ADDRESS_RANGES": " ".join(address.ranges),
        "GALE_SOURCE_ADDRESSES": " ".join(address.source),
    }


class Possession:
    """A Possession says whether an address counts as gained or lost, and ignores short lapses of its lease."""

    def __init__(self, now_ms: int) -> None:
        self.event = ""  # It is empty until the state is known.
        self._unknown_since_ms = now_ms
        self._lapsed_ms: int | None = None
        self._assignment = 0  # the log's assignment when this load balancer last answered for the address

    def update(self, now_ms: int, answers: bool, assignment: int, is_elsewhere: bool, quorum: bool) -> None:
        """Follow the address. `is_elsewhere` says that the log's present assignment names another load balancer.

        An assignment from before a takeover without a quorum is no news, so only a later one ends the grace period.
        """
        if answers:
            self.event, self._lapsed_ms, self._assignment = GAINED, None, assignment
        elif is_elsewhere and assignment != self._assignment:
            self.event = LOST
        elif self.event == GAINED:
            self._lapsed_ms = now_ms if self._lapsed_ms is None else self._lapsed_ms
            self.event = LOST if now_ms - self._lapsed_ms >= GRACE_MS else GAINED
        elif quorum:
            self._unknown_since_ms = now_ms
        elif now_ms - self._unknown_since_ms >= START_MS:
            self.event = LOST


class AddressCalls:
    """AddressCalls says which call is due for one address. Only one runs at a time."""

    def __init__(self) -> None:
        self.wanted: Call | None = None
        self.running: Call | None = None
        self.failure = ""  # why the last attempt at the wanted call has failed
        self.stamp = 0
        self._is_due = False
        self._due_since_ms = 0  # since when no call has been in effect that is known to be right
        self._retry_ms = self._attempts = 0
        self._stamps: Mapping[str, int] = {}
        self._silent_since_ms: dict[str, int] = {}
        self._known_stamps: dict[str, int] = {}

    def want(self, call: Call, now_ms: int) -> None:
        """Name the call that describes the present state. If it is a new one, it replaces any retry."""
        if call != self.wanted:
            self.wanted, self.failure, self._attempts, self._retry_ms = call, "", 0, 0
            self._is_due, self._due_since_ms = True, now_ms

    def follow_peers(self, stamps: Mapping[str, int], quorum: bool, now_ms: int) -> None:
        """Take the stamps of the peers that are heard now, and repeat a `gained` that one of them may have undone."""
        must_repeat = any(stamp and stamp != self._known_stamps.get(peer) for peer, stamp in stamps.items())
        self._known_stamps.update(stamps)
        self._silent_since_ms.update(dict.fromkeys(self._stamps.keys() - stamps.keys(), now_ms))
        self._stamps = stamps
        for peer, since_ms in list(self._silent_since_ms.items()):
            if peer in stamps or now_ms - since_ms >= SILENT_PEER_MS + quorum * LAST_WORD_MS:
                must_repeat |= peer not in stamps
                del self._silent_since_ms[peer]
        if must_repeat and self.wanted and self.wanted.event == GAINED and self.wanted.repeat:
            self._due_since_ms = now_ms if self.is_settled else self._due_since_ms
            self._is_due = True

    def wait_ms(self, now_ms: int) -> int | None:
        """Return the time until the next call may begin, or None if there is none, or one is running."""
        return max(0, self._retry_ms - now_ms) if self._is_due and not self.running else None

    def begin(self) -> Call:
        assert self.wanted
        self.running, self._is_due = self.wanted, False
        return self.running

    def end(self, failure: str, now_ms: int, wall_ms: int, chance: float) -> None:
        """Record how the running call has ended. `wall_ms` makes its stamp differ from those before a restart."""
        call, self.running = self.running, None
        if call and self.wanted and LOST in (call.event, self.wanted.event):
            stamp = wall_ms % STAMPS + 1
            self.stamp = stamp + (stamp == self.stamp)
        if call != self.wanted:
            return
        self.failure, self._attempts = failure, self._attempts + 1 if failure else 0
        if failure and call and call.repeat:
            self._is_due = True
            self._retry_ms = now_ms + round(1_000 * backoff_s(self._attempts - 1, (1 + chance) / 2, 1.0, RETRY_MAX_S))

    @property
    def is_settled(self) -> bool:
        return not (self._is_due or self.running or self.failure)

    @property
    def is_arriving(self) -> bool:
        """Return whether a call that brings the address here is unfinished, and has not failed yet."""
        is_gained = self.wanted is not None and self.wanted.event == GAINED and bool(self.wanted.words)
        return is_gained and not self.is_settled and not self.failure

    def problem(self, now_ms: int) -> str:
        is_slow = self.is_arriving and now_ms - self._due_since_ms >= SLOW_MS
        return "it has not finished yet" if is_slow else self.failure
