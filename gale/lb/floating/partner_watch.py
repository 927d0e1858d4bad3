"""Finds out on the public link whether the other load balancer of a pair is gone (core/floating/pair.py)."""

import asyncio
from collections.abc import Awaitable, Callable

from gale.core.floating.pair import DOUBT_MS, DOUBT_UNTIL_MS, Partner, PartnerEvidence
from gale.core.versions import QUICK_BEACONS_SINCE
from gale.lb.floating.reach_exchange import ReachExchange
from gale.lb.loop.local import LocalLoadBalancer

BEACON_MS = 40  # The controller takes a step every 50 ms, and each of them should send one.
PROBE_S = 0.3


class PartnerWatch:
    """A PartnerWatch sends and receives frequent beacons while a pair has lost contact, and does nothing otherwise.

    `probe_neighbour` takes a timeout, and returns whether the neighbour that has answered last answers again.
    """

    def __init__(
        self,
        lb: LocalLoadBalancer,
        exchange: ReachExchange,
        probe_neighbour: Callable[[float], Awaitable[bool | None]],
    ) -> None:
        self._lb = lb
        self._exchange = exchange
        self._probe_neighbour = probe_neighbour
        self._evidence: PartnerEvidence | None = None
        self._probing: asyncio.Task[None] | None = None
        self._beacon_ms = 0

    def observe(self) -> Partner:
        """Collect evidence, and return what it says. Call it at every step."""
        now_ms = self._lb.clock.monotonic_ms()
        state, leases = self._lb.state, self._lb.consensus.leases
        others = state.load_balancers.keys() - {self._lb.address}
        if len(others) != 1 or len(state.members) != 2 or not DOUBT_MS <= now_ms - leases.contact_ms < DOUBT_UNTIL_MS:
            self._evidence = None
            return Partner.PRESENT
        has_beacon = self._exchange.has_new_beacon(state)
        if self._evidence is None:  # A beacon that has arrived by now may be older than the silence.
            is_expected = bool(self._exchange.has_contact) and not state.why_unsupported(QUICK_BEACONS_SINCE)
            self._evidence = PartnerEvidence(is_expected)
        elif has_beacon:
            self._evidence.is_partner_heard = True
        if now_ms - self._beacon_ms >= BEACON_MS:
            self._beacon_ms = now_ms
            self._exchange.repeat_beacon()
        if self._evidence.needs_probe and (self._probing is None or self._probing.done()):
            self._probing = asyncio.get_running_loop().create_task(self._probe(self._evidence))
        return self._evidence.judge(leases.silence(others.pop()), leases.wait, now_ms)

    async def _probe(self, evidence: PartnerEvidence) -> None:
        evidence.record_probe(await self._probe_neighbour(PROBE_S), self._lb.clock.monotonic_ms())

    def close(self) -> None:
        if self._probing:
            self._probing.cancel()
