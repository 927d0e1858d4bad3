"""Reports the frames that interfaces lose after gale has forwarded them, and avoids drivers that refuse them."""

import asyncio
from collections import Counter
from dataclasses import replace

from gale.contracts import Clock
from gale.core.conditions import Condition, Severity
from gale.core.machine.lost_frames import NO_HEADROOM, REFUSED, Key, Streak, fallbacks, next_streaks, overloaded
from gale.dataplane.inspection.lost_frames import LossCounters, load_tracer
from gale.dataplane.manager import DataplaneManager
from gale.errors import GaleError
from gale.lb.loop.feature import Feature
from gale.types import LocalStatus

POLL_MS = 1_000
STATISTICS_MS = 5_000  # The kernel can only list the qdiscs of all interfaces at once.
FALLBACK = Condition("fallback", severity=Severity.WARNING, event="frames leave through TC")
OVERLOAD = Condition("overload", severity=Severity.WARNING, event="frames are lost", cleared_event="no frames are lost")
HEADROOM = Condition("headroom", severity=Severity.WARNING, event="XDP drops frames whose length it has to change")
UNTRACED = Condition("untraced", severity=Severity.WARNING, event="frames that a driver refuses are not counted")


class LostFrames(Feature):
    """LostFrames never makes the load balancer unready, because the others would get the same load."""

    name = "lost frames"

    def __init__(self, dataplane: DataplaneManager, clock: Clock) -> None:
        super().__init__(clock)
        self._dataplane = dataplane
        self._counters = LossCounters()
        self._totals = Counter[Key]()
        self._streaks: dict[Key, Streak] = {}
        self._has_tried_tracing = False
        self._last_refusals = "", 0
        self.add_job(self._read_tracepoints, POLL_MS)
        self.add_job(self._read_statistics, STATISTICS_MS)

    async def _read_tracepoints(self) -> None:
        attachment = self._dataplane.inspection.attachment
        if attachment and attachment.public_mode != "tc" and not self._has_tried_tracing:
            self._has_tried_tracing = True
            try:
                self._counters.trace(await asyncio.to_thread(load_tracer))
            except (GaleError, OSError) as error:
                self._conditions.report(UNTRACED.because("the kernel's XDP tracepoints cannot be used", str(error)))
        self._follow(self._counters.traced(), *self._refused_lengths())

    def _refused_lengths(self) -> tuple[str, int]:
        """Return a card and its new NO_HEADROOM verdicts. They name none, so that of the replies is suspected first."""
        dataplane = self._dataplane.inspection
        if not dataplane.attachment or dataplane.attachment.public_mode != "native":
            return "", 0
        card, total = dataplane.replies.card or dataplane.attachment.public_interface, dataplane.verdicts()[NO_HEADROOM]
        (last_card, last_total), self._last_refusals = self._last_refusals, (card, total)
        return card, total - last_total if card == last_card else 0

    async def _read_statistics(self) -> None:
        settings = self._dataplane.settings
        others = {settings.private_interface, *self._dataplane.inspection.nodes.node_interfaces}
        self._follow(await asyncio.to_thread(self._counters.dropped, settings.public_interface, others))

    def _follow(self, lost: Counter[Key], suspect: str = "", refused_lengths: int = 0) -> None:
        self._totals += lost
        lost += Counter({(suspect, NO_HEADROOM): refused_lengths})
        links = self._counters.links({name for name, _ in (*lost, *self._streaks)})
        self._streaks = next_streaks(self._streaks, lost, links, self._clock.monotonic_ms())
        hook = self._dataplane.inspection.hook
        short = {} if hook.in_tc else fallbacks(self._streaks, NO_HEADROOM)
        fault = short.pop(self._dataplane.settings.public_interface, "")
        hook.lacks_headroom |= bool(fault)
        self._conditions.report(HEADROOM.because(fault, 'gale moves to TC, unless public_interface.hook is "xdp"'))
        refusing = short | fallbacks(self._streaks, REFUSED)
        self._dataplane.fall_back(refusing)
        retry = "gale tries XDP again when that link is reset, or gale-lb restarts"
        self._conditions.report_all(FALLBACK, (FALLBACK.because(refusing[at], retry, subject=at) for at in refusing))
        self._conditions.report_all(OVERLOAD, map(_overload, sorted(overloaded(self._streaks))))

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, lost_frames=dict(self._totals))

    def close(self) -> None:
        super().close()
        self._counters.close()


def _overload(name: str) -> Condition:
    message = f"{name} keeps dropping outgoing frames, usually because its queue is full"
    return OVERLOAD.because(message, "gale-ctl counters shows how many", subject=name)
