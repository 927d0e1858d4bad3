"""The order of announcements for addresses inside ranges. They are too many for the timers of announcements.py.

Each address passes three rounds: a gratuitous request, a gratuitous reply, and a probe. Then the addresses take turns.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import islice

from gale.core.floating.frames import AddressOnInterface, FrameKind

ROUNDS = ((FrameKind.REQUEST, 200), (FrameKind.REPLY, 200), (FrameKind.PROBE, 10_000), (FrameKind.REQUEST, 10_000))
"""Each with the least pause after it, in milliseconds. The last one repeats."""
TURNS_MS = 1_000  # between two frames of the last round
AT_ONCE = 32  # frames of a round; more would hold the event loop, or overrun a router's queue


class Urgency(Enum):
    """Why a frame is sent, which decides how much of the ARP budget it may use."""

    FIRST = auto()  # the address has just come to this port, and clients wait until their router hears of it
    URGENT = auto()  # another machine has claimed the address, or the link has changed
    ROUTINE = auto()  # a repetition or a probe


class RangeAnnouncements:
    """Of the held addresses of one IP version."""

    def __init__(self) -> None:
        self._queues = [OrderedDict[AddressOnInterface, int]() for _ in ROUNDS]  # place -> when it is due
        self._prioritised = OrderedDict[AddressOnInterface, int]()  # of the first round
        self._repeated = OrderedDict[AddressOnInterface, int]()  # they begin the rounds again
        self._turn_ms = 0

    def begin(self, target: AddressOnInterface, due_ms: int) -> None:
        self.end(target)
        self._queues[0][target] = due_ms

    def repeat(self, target: AddressOnInterface, now_ms: int) -> None:
        """Announce an address again, unless it still waits for its first announcement."""
        if target not in self._prioritised and target not in self._queues[0]:
            self.end(target)
            self._repeated[target] = now_ms

    def end(self, target: AddressOnInterface) -> None:
        for queue in (self._prioritised, self._repeated, *self._queues):
            queue.pop(target, None)

    def prioritise(self, targets: Iterable[AddressOnInterface]) -> None:
        """Those that still wait for their first announcement go before the others."""
        for target in targets:
            if self._queues[0].pop(target, None) is not None:
                self._prioritised[target] = 0

    def due(
        self, now_ms: int, spend: Callable[[AddressOnInterface, Urgency], bool]
    ) -> Iterator[tuple[AddressOnInterface, FrameKind]]:
        """`spend`: takes a frame from the budget, and returns whether the frame may be sent."""
        last = len(ROUNDS) - 1
        first, *later = enumerate(self._queues)
        for number, queue in ((0, self._prioritised), first, (0, self._repeated), *later):
            urgency = Urgency.ROUTINE if number else Urgency.URGENT if queue is self._repeated else Urgency.FIRST
            notice, pause_ms = ROUNDS[number]
            most = AT_ONCE if number < last else int(now_ms >= self._turn_ms)
            for target, due_ms in list(islice(queue.items(), most)):
                if due_ms > now_ms or not spend(target, urgency):
                    break
                del queue[target]
                self._queues[min(number + 1, last)][target] = now_ms + pause_ms
                self._turn_ms = now_ms + TURNS_MS
                yield target, notice
            if queue and not number:  # first announcements go before all others
                return
