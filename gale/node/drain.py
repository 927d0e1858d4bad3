"""Drains the node when gale-node is asked to stop.

The checks continue during the drain, and each load balancer's replies say how many of the node's flows are left there.
The agent counts the connections of l2 and l3 itself, by their sockets.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import structlog

log = structlog.get_logger()

POLL_S = 0.2
NO_NEW_FLOWS = "the node no longer gets new flows"


class DrainingPeer(Protocol):
    """A DrainingPeer is a load balancer, as seen through its last reply. LoadBalancerSession implements it."""

    @property
    def server(self) -> str: ...

    @property
    def phase(self) -> str:
        """Return the node's phase there, or an empty string while the load balancer does not reply."""
        ...

    @property
    def flows(self) -> int | None:
        """Return how many flows the node has there, or None while it may still get new ones."""
        ...


async def wait_until_drained(
    load_balancers: Sequence[DrainingPeer],
    hurry: asyncio.Event,
    within_s: float,
    set_status: Callable[[str], None],
    sockets: Callable[[], int] = lambda: 0,
) -> None:
    """Return when the node has no flows left and gets no new ones, when the time is up, or when `hurry` is set."""
    if not within_s:
        return
    # Wait for every load balancer that replies now, even if it falls silent later, because its kernel keeps forwarding.
    # One that is already silent may be gone for good.
    answering = [peer for peer in load_balancers if peer.phase]
    if silent := ", ".join(peer.server for peer in load_balancers if not peer.phase):
        log.warning("draining without the load balancers that do not answer", load_balancers=silent)
    end_s = time.monotonic() + within_s
    last_closed = False
    last_flows = 0
    while True:
        left, own = [peer for peer in answering if peer.flows != 0], sockets() if answering else 0
        if not (left or own) or hurry.is_set():
            break
        closed = all(peer.flows is not None for peer in left)  # No load balancer gives the node new flows.
        flows = own + sum(peer.flows or 0 for peer in left)
        if closed and not last_closed:
            log.info(NO_NEW_FLOWS, that_go_on=flows)
        if (closed, flows) != (last_closed, last_flows):
            last_closed, last_flows = closed, flows
            set_status(f"draining: {flows} flows are left" if closed else "draining: its flows are not known yet")
        remaining_s = end_s - time.monotonic()
        if remaining_s <= 0:
            break
        await first_of(hurry, timeout_s=min(remaining_s, POLL_S))
    if left or own:
        remaining = ", ".join([*map(_describe_remaining, left), *([f"{own} in l2 and l3"] if own else [])])
        log.warning("stopping although the node's flows have not ended", left=remaining)


def _describe_remaining(load_balancer: DrainingPeer) -> str:
    if load_balancer.flows is not None:
        return f"{load_balancer.flows} at {load_balancer.server}"
    why = f"still reports it as {load_balancer.phase}" if load_balancer.phase else "does not answer"
    return f"{load_balancer.server} {why}"


async def first_of(*events: asyncio.Event, timeout_s: float | None = None) -> None:
    """Return when one of the events is set, or when the time is up."""
    waiting = [asyncio.create_task(event.wait()) for event in events]
    await asyncio.wait(waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    for task in waiting:
        task.cancel()
