"""Queues the ARP and neighbour announcements for whole ranges of floating addresses, and picks the next one to send.

A range has too many addresses for announcements.py, which keeps timers for each one.

Each address goes through three rounds: a gratuitous request, a gratuitous reply, and a probe. After that, the addresses
take turns at being announced.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import islice

from gale.core.floating.frames import AddressOnInterface, FrameKind

ROUNDS = ((FrameKind.REQUEST, 200), (FrameKind.REPLY, 200), (FrameKind.PROBE, 10_000), (FrameKind.REQUEST, 10_000))
"""Each round has a kind of frame, and the shortest pause after it in milliseconds. The last round repeats."""
TURNS_MS = 1_000  # This is the pause between two frames of the last round.
AT_ONCE = 32  # More frames of one round at once would block the event loop, or overrun a router's queue.


class Urgency(Enum):
    """Urgency says why a frame is sent, which decides how much of the ARP budget it may use."""

    FIRST = auto()  # The address has just come to this port, and clients wait until their router learns that.
    URGENT = auto()  # Another machine has claimed the address, or the link has changed.
    ROUTINE = auto()  # The frame is a repetition or a probe.


class RangeAnnouncements:
    """RangeAnnouncements queues the frames for the held addresses of one IP version."""

    def __init__(self) -> None:
        # Each round has a queue, which maps an address to the time at which it is due.
        self._queues = [OrderedDict[AddressOnInterface, int]() for _ in ROUNDS]
        self._prioritised = OrderedDict[AddressOnInterface, int]()  # These are in the first round, and have clients.
        self._repeated = OrderedDict[AddressOnInterface, int]()  # These start the rounds again.
        self._turn_ms = 0

    def begin(self, target: AddressOnInterface, due_ms: int) -> None:
        """Put an address into the first round."""
        self.end(target)
        self._queues[0][target] = due_ms

    def repeat(self, target: AddressOnInterface, now_ms: int) -> None:
        """Announce an address again, unless it still waits for its first announcement."""
        if target not in self._prioritised and target not in self._queues[0]:
            self.end(target)
            self._repeated[target] = now_ms

    def end(self, target: AddressOnInterface) -> None:
        """Stop announcing an address."""
        for queue in (self._prioritised, self._repeated, *self._queues):
            queue.pop(target, None)

    def prioritise(self, targets: Iterable[AddressOnInterface]) -> None:
        """Move these addresses to the front, if they still wait for their first announcement."""
        for target in targets:
            if self._queues[0].pop(target, None) is not None:
                self._prioritised[target] = 0

    def due(
        self, now_ms: int, spend: Callable[[AddressOnInterface, Urgency], bool]
    ) -> Iterator[tuple[AddressOnInterface, FrameKind]]:
        """Yield the frames to send now. `spend` takes a frame from the budget, and returns whether it may be sent."""
        last = len(ROUNDS) - 1
        first, *later = enumerate(self._queues)
        for number, queue in ((0, self._prioritised), first, (0, self._repeated), *later):
            if number > 0:
                urgency = Urgency.ROUTINE
            elif queue is self._repeated:
                urgency = Urgency.URGENT
            else:
                urgency = Urgency.FIRST
            kind, pause_ms = ROUNDS[number]
            limit = AT_ONCE if number < last else int(now_ms >= self._turn_ms)
            for target, due_ms in list(islice(queue.items(), limit)):
                if due_ms > now_ms or not spend(target, urgency):
                    break
                del queue[target]
                self._queues[min(number + 1, last)][target] = now_ms + pause_ms
                self._turn_ms = now_ms + TURNS_MS
                yield target, kind
            if queue and not number:  # First announcements go before all other frames.
                return
