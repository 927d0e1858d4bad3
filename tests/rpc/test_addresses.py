"""gale-ctl address and cluster drain over real gRPC: who holds a floating address, and how operators move it."""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

import gale
from gale.clock import SystemClock
from gale.core.commands import Announce, Assign
from tests.patience import eventually
from tests.rpc.box import ADDRESS, Box, load_balancer
from tests.rpc.floating import FLOATING, OTHER, PUBLIC, SOURCE, TERM, ctl


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """It holds the address; another load balancer is in the log."""
    async with load_balancer(quorum=(ADDRESS, OTHER), shared=FLOATING) as box:
        await eventually(lambda: PUBLIC in box.consensus.state.floating)
        box.consensus.connected |= {OTHER}
        await box.consensus.propose(Announce(0, OTHER, "127.0.0.1:1", gale.__version__, FLOATING, False, False))
        await box.consensus.propose(Assign(0, PUBLIC, holding(box).index, ADDRESS, TERM, True, "it is new"))
        assert holding(box).holder == ADDRESS
        await box.controller.stepped()  # what it logs of this must not get into the output of gale-ctl
        yield box


def holding(box: Box):
    return box.consensus.state.floating[PUBLIC]


async def test_the_list_has_the_promised_form_and_says_who_answers(box: Box) -> None:
    without = await ctl(box, "address", "list", "-o", "json")
    assert without.exit_code == 1  # nobody answers: there is no lease yet
    box.consensus.leases.ends_ms[holding(box).index] = SystemClock().monotonic_ms() + 60_000
    await eventually(lambda: bool(box.controller.local_status().leases))
    listed = await ctl(box, "address", "list", "-o", "json")
    assert listed.exit_code == 0
    (address,) = json.loads(listed.stdout)
    promised = {"address": PUBLIC, "public": [PUBLIC], "source": [SOURCE], "holder": ADDRESS, "to": "", "prefer": ""}
    assert promised.items() <= address.items()
    assert address["lease_ms"] > 0
    assert address["since"]
    assert (json.loads(without.stdout)[0]["lease_ms"] or 0) == 0


async def test_a_move_ends_when_the_other_one_holds_the_address(box: Box) -> None:
    moving = asyncio.create_task(ctl(box, "address", "move", PUBLIC, OTHER))
    await eventually(lambda: holding(box).holder == OTHER)  # the controller releases it, as it does without a lease
    moved = await moving
    assert moved.exit_code == 0
    assert f"address {PUBLIC}: held by {OTHER}\n" in moved.stdout
