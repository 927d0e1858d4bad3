"""Tests listing and moving floating addresses with gale-ctl, over real gRPC."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from gale.core.floating.confirmation import STARTS
from gale.rpc.management import addresses
from tests.rpc.box import ADDRESS, Box, load_balancer
from tests.rpc.ctl import run_ctl
from tests.rpc.floating import FLOATING, OTHER, PUBLIC, SOURCE, assign, grant_lease
from tests.support.timeouts import eventually


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """Yield a load balancer that holds the address. The log also knows one that is too old to confirm its flows."""
    async with load_balancer(quorum=(ADDRESS, OTHER), shared=FLOATING) as box:
        await eventually(lambda: PUBLIC in box.consensus.state.floating)
        box.consensus.connected |= {OTHER}
        await box.add_peer("0.5.0", shared=FLOATING)
        await assign(box)
        assert holding(box).holder == ADDRESS
        await box.controller.scheduler.stepped()  # Its log lines must not get into the output of gale-ctl.
        yield box


def holding(box: Box):
    return box.consensus.state.floating[PUBLIC]


async def test_address_list_has_the_documented_fields_and_fails_without_a_lease(box: Box) -> None:
    without = await run_ctl(box, "address list -o json", code=1)  # Nobody answers, because there is no lease yet.
    grant_lease(box)
    await eventually(lambda: bool(box.controller.local_status().leases))
    listed = await run_ctl(box, "address list -o json", code=0)
    (address,) = json.loads(listed.stdout)
    promised = {"address": PUBLIC, "public": [PUBLIC], "source": [SOURCE], "holder": ADDRESS, "to": "", "prefer": ""}
    assert promised.items() <= address.items()
    assert address["lease_ms"] > 0
    assert address["since"]
    assert (json.loads(without.stdout)[0]["lease_ms"] or 0) == 0


async def test_a_move_is_not_refused_because_the_targets_start_has_used_up_the_time(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    reasons, confirmations, statuses = [STARTS], [asyncio.Event().wait], addresses.address_statuses

    def starting_at_first(*arguments):
        (status,) = statuses(*arguments)
        if reasons:
            status.ineligible[OTHER] = reasons.pop()
        return [status]

    async def late_at_first(*_) -> None:
        if confirmations:
            await confirmations.pop()()

    monkeypatch.setattr(addresses, "ASK_AGAIN_S", 0)
    monkeypatch.setattr(addresses, "CONFIRMATION_TIMEOUT_S", 1)
    monkeypatch.setattr(addresses, "address_statuses", starting_at_first)
    monkeypatch.setattr(box.operator, "confirm_flows", late_at_first)
    moved = await run_ctl(box, "address", "move", PUBLIC, OTHER)
    assert (moved.returncode, moved.stderr, holding(box).holder, confirmations) == (0, "", OTHER, [])
    assert f"address {PUBLIC}: held by {OTHER}\n" in moved.stdout


@pytest.mark.parametrize("alive", [True, False])
async def test_a_move_to_a_load_balancer_that_does_not_answer_is_refused(
    box: Box, monkeypatch: pytest.MonkeyPatch, alive: bool
) -> None:
    monkeypatch.setattr(addresses, "CONFIRMATION_TIMEOUT_S", 0.1)
    await box.add_peer(shared=FLOATING)
    state = box.consensus.state
    other = replace(state.load_balancers[OTHER], alive=alive)
    box.consensus.state = replace(state, load_balancers={**state.load_balancers, OTHER: other})
    refused = await run_ctl(box, "address", "move", PUBLIC, OTHER)
    assert (refused.returncode, holding(box).holder, holding(box).to) == (1, ADDRESS, "")
    assert f"{OTHER} has not received the flows of {ADDRESS}" in refused.stderr
