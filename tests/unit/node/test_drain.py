"""Checks what a stopping node waits for, for how long, and what it logs if its flows do not end."""

import asyncio
import time
from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from gale.node.drain import NO_NEW_FLOWS, wait_until_drained
from tests.support.timeouts import WAIT_S

A, B, C = "10.0.0.1:7070", "10.0.0.2:7070", "10.0.0.3:7070"


@dataclass
class LoadBalancer:
    """A LoadBalancer stands in for a session, and holds what its last reply said."""

    server: str
    phase: str = "routing"
    flows: int | None = None


async def test_the_drain_waits_for_every_responding_load_balancer_and_reports_progress() -> None:
    load_balancers = [LoadBalancer(A), LoadBalancer(B), LoadBalancer(C, phase="")]
    statuses: list[str] = []
    with capture_logs() as lines:
        waiting = asyncio.create_task(wait_until_drained(load_balancers, asyncio.Event(), 20, statuses.append))
        await asyncio.sleep(0)
        load_balancers[0].phase, load_balancers[0].flows = "draining", 3
        await asyncio.sleep(0.3)
        load_balancers[1].phase, load_balancers[1].flows = "draining", 2
        await asyncio.sleep(0.3)
        assert not waiting.done()
        load_balancers[0].flows = load_balancers[1].flows = 0
        await asyncio.wait_for(waiting, WAIT_S)
    assert statuses == ["draining: its flows are not known yet", "draining: 5 flows are left"]
    assert [line["event"] for line in lines][1:] == [NO_NEW_FLOWS]
    assert lines[0]["load_balancers"] == C


@pytest.mark.parametrize(
    ("asked", "left"),
    [
        (LoadBalancer(A, "draining", 12), f"12 at {A}"),
        (LoadBalancer(A, "routing"), f"{A} still reports it as routing"),  # Without a quorum, nothing is decided.
        (LoadBalancer(A, "draining"), f"{A} does not answer"),
    ],
)
async def test_the_timeout_ends_the_drain_and_logs_what_is_left(asked: LoadBalancer, left: str) -> None:
    began_s = time.monotonic()
    with capture_logs() as lines:
        waiting = asyncio.create_task(wait_until_drained([asked], asyncio.Event(), 0.3, lambda _: None))
        await asyncio.sleep(0.1)
        if "does not answer" in left:
            asked.phase = ""
        await asyncio.wait_for(waiting, WAIT_S)
    assert time.monotonic() - began_s > 0.25
    assert lines[-1] == {
        "event": "stopping although the node's flows have not ended",
        "left": left,
        "log_level": "warning",
    }


async def test_the_drain_does_not_wait_for_silent_load_balancers() -> None:
    with capture_logs() as lines:
        await asyncio.wait_for(
            wait_until_drained([LoadBalancer(A, ""), LoadBalancer(B, "")], asyncio.Event(), 60, print), WAIT_S
        )
    assert [line["load_balancers"] for line in lines] == [f"{A}, {B}"]


async def test_a_second_signal_or_a_timeout_of_zero_ends_the_drain_at_once() -> None:
    hurry = asyncio.Event()
    waiting = asyncio.create_task(wait_until_drained([LoadBalancer(A)], hurry, 60, lambda _: None))
    await asyncio.sleep(0.05)
    hurry.set()
    await asyncio.wait_for(waiting, WAIT_S)
    await asyncio.wait_for(wait_until_drained([LoadBalancer(A)], asyncio.Event(), 0, lambda _: None), WAIT_S)


async def test_the_drain_waits_for_the_nodes_own_sockets() -> None:
    sockets, statuses = [12], []
    load_balancers = [LoadBalancer(A, "draining", 0)]
    waiting = asyncio.create_task(
        wait_until_drained(load_balancers, asyncio.Event(), 20, statuses.append, lambda: sockets[0])
    )
    await asyncio.sleep(0.3)
    assert (waiting.done(), statuses) == (False, ["draining: 12 flows are left"])
    sockets[0] = 0
    await asyncio.wait_for(waiting, WAIT_S)
