"""Drains the node when gale-node is told to stop.

The checks go on, and each load balancer's answers say how many of the node's flows are left there.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import structlog

log = structlog.get_logger()

POLL_S = 0.2
NO_NEW_FLOWS = "the node gets no new flows any more"


class DrainingPeer(Protocol):
    """A load balancer, as its last answer describes the node. LoadBalancerSession is one."""

    @property
    def server(self) -> str: ...

    @property
    def phase(self) -> str:
        """Empty while the load balancer does not answer."""
        ...

    @property
    def flows(self) -> int | None:
        """None while the node may still get new flows there."""
        ...


async def wait_until_drained(
    load_balancers: Sequence[DrainingPeer], hurry: asyncio.Event, within_s: float, set_status: Callable[[str], None]
) -> None:
    """Return when the node has no flows left and gets no new ones, when the time is up, or when `hurry` is set."""
    if not within_s:
        return
    # Wait for every load balancer that answers now, even if it falls silent meanwhile: its kernel forwards on. One
    # that is silent already may be off for good.
    answering = [peer for peer in load_balancers if peer.phase]
    if silent := ", ".join(peer.server for peer in load_balancers if not peer.phase):
        log.warning("draining without the load balancers that do not answer", load_balancers=silent)
    end_s = time.monotonic() + within_s
    last_closed, last_flows = False, 0
    while (left := [peer for peer in answering if peer.flows != 0]) and not hurry.is_set():
        closed = all(peer.flows is not None for peer in left)  # no load balancer gives the node new flows
        flows = sum(peer.flows or 0 for peer in left)
        if closed and not last_closed:
            log.info(NO_NEW_FLOWS, that_go_on=flows)
        if (closed, flows) != (last_closed, last_flows):
            last_closed, last_flows = closed, flows
            set_status(f"draining: {flows} flows go on" if closed else "draining: its flows are not known yet")
        remaining_s = end_s - time.monotonic()
        if remaining_s <= 0:
            break
        await first_of(hurry, timeout_s=min(remaining_s, POLL_S))
    if left:
        log.warning(
            "its flows have not ended, and it stops all the same", left=", ".join(map(_describe_remaining, left))
        )


def _describe_remaining(load_balancer: DrainingPeer) -> str:
    if load_balancer.flows is not None:
        return f"{load_balancer.flows} at {load_balancer.server}"
    why = f"has it {load_balancer.phase}" if load_balancer.phase else "does not answer"
    return f"{load_balancer.server} {why}"


async def first_of(*events: asyncio.Event, timeout_s: float) -> None:
    """Return when one of the events is set, or when the time is up."""
    waiting = [asyncio.create_task(event.wait()) for event in events]
    await asyncio.wait(waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    for task in waiting:
        task.cancel()
