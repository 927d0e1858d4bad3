"""The order of announcements for addresses inside ranges. They are too many for the timers of announcements.py.

Each address passes three rounds: a gratuitous request, a gratuitous reply, and a probe. Then the addresses take turns.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import islice

from gale.core.floating.presence import AddressOnInterface, FrameKind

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
        self._hurried = OrderedDict[AddressOnInterface, int]()  # of the first round
        self._repeated = OrderedDict[AddressOnInterface, int]()  # they begin the rounds again
        self._turn_ms = 0

    def begin(self, place: AddressOnInterface, due_ms: int) -> None:
        self.end(place)
        self._queues[0][place] = due_ms

    def repeat(self, place: AddressOnInterface, now_ms: int) -> None:
        """Announce an address again, unless it still waits for its first announcement."""
        if place not in self._hurried and place not in self._queues[0]:
            self.end(place)
            self._repeated[place] = now_ms

    def end(self, place: AddressOnInterface) -> None:
        for queue in (self._hurried, self._repeated, *self._queues):
            queue.pop(place, None)

    def hurry(self, places: Iterable[AddressOnInterface]) -> None:
        """Those that still wait for their first announcement go before the others."""
        for place in places:
            if self._queues[0].pop(place, None) is not None:
                self._hurried[place] = 0

    def due(
        self, now_ms: int, spend: Callable[[AddressOnInterface, Urgency], bool]
    ) -> Iterator[tuple[AddressOnInterface, FrameKind]]:
        """`spend`: takes a frame from the budget, and returns whether the frame may be sent."""
        last = len(ROUNDS) - 1
        first, *later = enumerate(self._queues)
        for number, queue in ((0, self._hurried), first, (0, self._repeated), *later):
            urgency = Urgency.ROUTINE if number else Urgency.URGENT if queue is self._repeated else Urgency.FIRST
            notice, pause_ms = ROUNDS[number]
            most = AT_ONCE if number < last else int(now_ms >= self._turn_ms)
            for place, due_ms in list(islice(queue.items(), most)):
                if due_ms > now_ms or not spend(place, urgency):
                    break
                del queue[place]
                self._queues[min(number + 1, last)][place] = now_ms + pause_ms
                self._turn_ms = now_ms + TURNS_MS
                yield place, notice
            if queue and not number:  # first announcements go before all others
                return
