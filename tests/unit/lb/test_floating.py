"""Tests, step by step, how a load balancer serves and hands over its floating addresses."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest

import gale
from gale.core.conditions import not_ready_reasons, warning_texts
from gale.core.config.service import Service
from gale.core.config.shared_config import FloatingAddress, SharedConfig
from gale.core.floating.assignment import CLAIMED
from gale.core.floating.confirmation import OVERDUE_MS, STOPS_UNCONFIRMED, Confirmation, Move
from gale.core.floating.reach import Reach
from gale.core.floating.standby_readiness import WAIT_MS
from gale.core.floating.without_quorum import (
    ASK_MS,
    SILENT_MS,
    UNTIL_REPLACED_MS,
    UNTIL_REPLACED_QUIETLY_MS,
)
from gale.core.state.commands import Announce, Assign, Barrier, DrainLoadBalancer, MoveAddress, Release, SetAlive
from gale.errors import DataplaneError, RemoteError
from gale.lb.floating.confirmations import FORGET_MS, FlowConfirmations
from gale.lb.loop.reconciler import INTERFACE_FAULT
from gale.lb.status.service_status import service_status
from gale.types import MirrorToken, Replication
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane, MemorySharing
from tests.support.timeouts import WAIT_S

ME, OTHER = "10.0.0.1:9090", "10.0.0.2:9090"
ONE, TWO = FloatingAddress(("203.0.113.10",), ("10.0.0.110",)), FloatingAddress(("203.0.113.11",), ("10.0.0.111",))
SHARED = SharedConfig(floating=(ONE, TWO))


def announce(address: str, shared: SharedConfig = SHARED) -> Announce:
    return Announce(0, address, "", gale.__version__, shared, False, address == ME, (ME, OTHER))


class Box:
    """A Box is a load balancer that holds the second address."""

    def __init__(self, shared: SharedConfig = SHARED, takes_over_without_quorum: bool = True) -> None:
        self.consensus, self.dataplane = MemoryConsensus(ME), MemoryDataplane()
        self.leases = self.consensus.leases
        self.clock = ManualClock()
        self.controller = ControlLoop(announce(ME, shared), self.consensus, self.dataplane, self.clock)
        self.floating = self.controller.floating_addresses(takes_over_without_quorum=takes_over_without_quorum)

    async def begin(self) -> "Box":
        for address in (ME, OTHER):
            await self.consensus.propose(announce(address))
        await self.consensus.propose(Assign(0, TWO.name, self.index(TWO), ME, 0, True, "it is new"))
        await self.turn()
        return self

    async def turn(self, reason: str = "", forwards: bool = True) -> None:
        self.controller.conditions.report(INTERFACE_FAULT.because(reason, "a remedy that the leader is not sent"))
        self.controller.programmed.attached = forwards
        self.floating.step(self.consensus.state)
        await asyncio.sleep(0)
        await asyncio.sleep(0)

    def index(self, address: FloatingAddress) -> int:
        return self.consensus.state.floating[address.name].index

    def last(self) -> object:
        return self.consensus.log[-1].command


async def test_a_start_first_commits_a_barrier_and_then_serves_an_address_until_its_lease_ends() -> None:
    """The barrier cancels a release from a previous run that may still be on its way."""
    box = await Box().begin()
    assert (type(box.last()), box.dataplane.served) == (Barrier, {})
    await box.turn()
    assert box.dataplane.served == {0: 0}  # A previous run may have served it.
    box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 234, box.index(ONE): box.clock.now_ms + 399}
    await box.turn()
    assert box.dataplane.served == {0: 0, 1: box.clock.now_ms + 234}


async def test_after_a_gap_the_udp_ports_are_reserved_before_an_address_is_served() -> None:
    box = await Box().begin()
    sharing = box.dataplane.sharing = MemorySharing()
    box.clock.now_ms += 60_000
    box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 400}
    renewals_by_then = {}
    box.dataplane.serve_address = lambda number, _: renewals_by_then.update({number: list(sharing.renewals)})
    await box.turn()
    assert renewals_by_then[1] == [({ONE.name, TWO.name}, 60)]


async def test_an_address_is_no_longer_served_when_it_is_released() -> None:
    box = await Box().begin()
    box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 400}
    await box.turn()
    was = box.index(TWO)
    await box.consensus.propose(MoveAddress(0, TWO.name, OTHER))
    with patch.object(box.dataplane, "serve_address", side_effect=DataplaneError("no")), pytest.raises(DataplaneError):
        await box.turn()
    assert isinstance(box.last(), MoveAddress)
    await box.turn()
    assert answers(box) == set()
    released = box.last()
    assert isinstance(released, Release)
    assert (released.load_balancer, released.address, released.was) == (ME, TWO.name, was)
    assert box.consensus.state.floating[TWO.name].holder == OTHER


async def test_the_last_flows_are_sent_before_an_address_is_released() -> None:
    box = await Box().begin()
    box.dataplane.sharing = sharing = MemorySharing()
    box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 400}
    await box.turn()
    messages = box.floating.exchange.stream(OTHER, MirrorToken())
    while not (await anext(messages)).complete:
        pass
    sharing.open(7)
    await box.consensus.propose(MoveAddress(0, TWO.name, OTHER))
    await box.turn()
    assert isinstance(box.last(), MoveAddress)
    assert answers(box) == {1}
    while not (message := await anext(messages)).flows.entries:
        pass
    assert message.flows.entries[0] == 7
    more = asyncio.create_task(anext(messages))
    async with asyncio.timeout(WAIT_S):
        while not isinstance(box.last(), Release):
            await asyncio.sleep(0.01)
            await box.turn()
    assert answers(box) == set()
    more.cancel()
    box.floating.exchange.close()


async def test_the_reason_for_being_ineligible_is_declared_to_the_leader() -> None:
    box = await Box().begin()
    for reason in ("it starts", "", "eth1 has no carrier"):
        await box.turn(reason)
        assert box.leases.ineligible_reason == reason
    assert box.floating.can_hand_over
    box.floating.stopping = True
    await box.turn()
    assert box.leases.ineligible_reason == "it stops"


async def test_the_leader_assigns_addresses_even_while_it_is_starting() -> None:
    box = await Box().begin()
    box.leases.next = Assign(0, ONE.name, box.index(ONE), OTHER, 0, True, "silent for 610 ms")
    await box.turn("it starts", forwards=False)
    assert box.consensus.state.floating[ONE.name].holder == OTHER
    assert box.dataplane.served == {}


async def test_without_floating_addresses_nothing_happens() -> None:
    box = Box(SharedConfig())
    await box.turn()
    assert (box.consensus.log, box.dataplane.served, box.floating.can_hand_over) == ([], {}, False)


async def alone_for(box: Box, ms: int) -> None:
    """Take steps without a quorum."""
    box.consensus.quorum = False
    for _ in range(ms // 50):
        await box.turn()
        box.clock.now_ms += 50


def answers(box: Box) -> set[int]:
    return {number for number, until_ms in box.dataplane.served.items() if until_ms > box.clock.now_ms}


async def test_without_a_quorum_an_unanswered_address_is_taken_over_until_another_holder_replies() -> None:
    box = await Box().begin()
    box.dataplane.others = {0}
    await alone_for(box, SILENT_MS)
    assert answers(box) == set()
    await alone_for(box, 2 * ASK_MS)
    assert answers(box) == {1}
    assert not box.leases.supports_leader
    box.dataplane.others = {1}
    await alone_for(box, ASK_MS + 50)
    assert answers(box) == set()


async def test_a_stand_in_that_has_heard_nobody_gives_its_addresses_up_when_the_quorum_returns() -> None:
    box = await Box().begin()
    await alone_for(box, SILENT_MS + 2 * ASK_MS)
    assert answers(box) == {0, 1}
    box.consensus.quorum = True
    await box.turn()
    assert answers(box) == set()
    assert box.leases.supports_leader


async def test_a_stand_in_asks_the_log_for_its_address_once_it_has_heard_the_holder() -> None:
    box = await Box().begin()
    await box.consensus.propose(Assign(0, ONE.name, box.index(ONE), OTHER, 0, True, "it is new"))
    box.floating.reaches.reaches_public = True
    await alone_for(box, 2 * SILENT_MS)
    box.consensus.quorum, before = True, box.last()
    await box.turn()
    assert (answers(box), box.last()) == ({0, 1}, before)
    box.floating.reaches.by_name = {OTHER: Reach(OTHER)}
    await box.turn()
    claim = box.last()
    assert isinstance(claim, Assign)
    assert (claim.address, claim.to, claim.ended, claim.cause) == (ONE.name, ME, False, CLAIMED)
    assert (answers(box), box.leases.supports_leader) == ({0, 1}, False)


async def test_a_replaced_holder_asks_for_a_move_because_an_older_stand_in_does_not_claim() -> None:
    box = await Box().begin()
    await box.consensus.propose(replace(announce(OTHER), version="0.7.0"))
    box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 400}
    await box.turn()
    box.dataplane.others = {0, 1}
    await alone_for(box, 2 * SILENT_MS)
    box.consensus.quorum, box.leases.ends_ms = True, {box.index(TWO): box.clock.now_ms + 400}
    await box.turn()
    assert answers(box) == set()
    assert "has not answered for its addresses" in box.leases.ineligible_reason


async def test_taking_over_without_a_quorum_can_be_disabled() -> None:
    box = await Box(takes_over_without_quorum=False).begin()
    await alone_for(box, 10 * SILENT_MS)
    assert answers(box) == set()


async def test_routed_addresses_are_not_taken_over_while_the_private_link_is_silent() -> None:
    box = await Box(SharedConfig(floating=(replace(ONE, routed=True), replace(TWO, routed=True)))).begin()
    doubt = box.controller.health.doubt
    doubt.note_heartbeat("10.4.0.1", box.clock.now_ms - 1)
    await alone_for(box, 3 * SILENT_MS)
    assert answers(box) == set()
    doubt.note_heartbeat("10.4.0.1", box.clock.now_ms)
    await alone_for(box, SILENT_MS // 2 - ASK_MS)
    assert answers(box) == set(), "the holders could not answer while the link was silent"
    await alone_for(box, 3 * ASK_MS)
    assert answers(box) == {0, 1}


@pytest.mark.parametrize(("routed", "mode", "waits"), [(False, "l3", True), (True, "l4", True), (True, "l3", False)])
async def test_a_new_cluster_is_not_ready_while_it_needs_a_first_holder(routed: bool, mode: str, waits: bool) -> None:
    address = replace(ONE, routed=routed)
    shared = SharedConfig(services=(Service("web", 80, mode=mode, addresses=address.public),), floating=(address,))
    box = Box(shared)
    await box.consensus.propose(announce(ME, shared))
    await box.turn()
    assert not_ready_reasons(box.floating.conditions()) == ("no load balancer holds a floating address yet",) * waits
    await box.consensus.propose(Assign(0, address.name, box.index(address), ME, 0, True, "it is new"))
    assert not_ready_reasons(box.floating.conditions()) == ()


async def stopped(box: Box) -> dict[int, int]:
    """Let leases run out or be taken again during a planned stop, and return what the kernel is left with."""
    box.floating.stopping = True
    for _ in range(2 * SILENT_MS // ASK_MS):
        box.clock.now_ms += ASK_MS
        await box.turn()
    box.floating.close()
    return {number: ms for number, ms in box.dataplane.served.items() if ms > box.clock.now_ms + 1_000}


async def test_the_last_one_to_stop_leaves_the_addresses_that_nobody_holds_to_the_kernel() -> None:
    box = await Box().begin()
    box.consensus.quorum, box.dataplane.others = False, {0}
    assert await stopped(box) == {1: UNTIL_REPLACED_QUIETLY_MS}
    assert f"keeps serving {TWO.name}, but only for" in box.floating.after_stop()
    assert f"new connections to {ONE.name} need a running gale-lb" in box.floating.after_stop()


@pytest.mark.parametrize("quorum", [True, False], ids=["another one can take over", "release"])
async def test_otherwise_a_stop_leaves_nothing_to_the_kernel(quorum: bool) -> None:
    box = await Box(takes_over_without_quorum=quorum).begin()
    box.consensus.quorum = quorum
    box.leases.ends_ms[box.index(TWO)] = box.clock.now_ms + 2 * SILENT_MS + 400
    assert await stopped(box) == {}
    assert "keeps serving" not in box.floating.after_stop()


async def test_a_standalone_load_balancer_leaves_its_addresses_to_the_kernel_without_limits() -> None:
    box = Box()
    box.controller.local.me = me = replace(announce(ME), members=(ME,))
    await box.consensus.propose(me)
    await box.consensus.propose(Assign(0, TWO.name, box.index(TWO), ME, 0, True, "it is new"))
    box.leases.ends_ms[box.index(TWO)] = box.clock.now_ms + 2 * SILENT_MS + 400
    assert await stopped(box) == {1: UNTIL_REPLACED_MS}


async def test_a_target_confirms_only_with_the_flows_from_before_the_move_and_without_a_backlog() -> None:
    box, source = await Box().begin(), AsyncMock()
    confirmations, move = (
        FlowConfirmations(box.controller.local, box.controller.scheduler, dict, source),
        Move(TWO.name, ME, OTHER),
    )
    await box.consensus.propose(replace(announce(OTHER), version="0.3.0"))
    assert confirmations.of_move(move) is Confirmation.GIVEN, "version 0.3 cannot confirm anything"
    await box.consensus.propose(announce(OTHER))

    async def answer(lag_ms: int, delay_ms: int) -> Confirmation:
        box.clock.now_ms += 500
        source.return_value = {ME: Replication(lag_ms, delay_ms, mirrored=True)}
        confirmations.step()
        confirmations.of_move(move)
        await asyncio.sleep(0)
        return confirmations.of_move(move)

    for waited_ms in range(0, OVERDUE_MS, 500):
        assert await answer(10, waited_ms + 10) is Confirmation.AWAITED
    assert await answer(1_500, 1_500) is Confirmation.OVERDUE
    source.side_effect = RemoteError("no connection")
    assert await answer(0, 0) is Confirmation.OVERDUE
    assert f"{OTHER} has not confirmed" in warning_texts(confirmations.conditions)[0]
    source.side_effect = None
    assert await answer(10, 100) is Confirmation.GIVEN
    assert confirmations.of_move(move) is Confirmation.AWAITED, "the next move needs a new confirmation"
    box.clock.now_ms += FORGET_MS
    confirmations.step()
    assert (confirmations.is_waiting, list(confirmations.conditions)) == (False, [])


@pytest.mark.parametrize("is_confirmed", [True, False])
async def test_a_stop_keeps_its_routes_until_it_is_confirmed_or_says_that_it_is_not(
    monkeypatch: pytest.MonkeyPatch, is_confirmed: bool
) -> None:
    monkeypatch.setattr("gale.lb.floating.floating.CONFIRMATION_TIMEOUT_S", 60 if is_confirmed else 0.01)
    monkeypatch.setattr("gale.lb.floating.floating.HAND_OVER_S", 0.01)
    box = await Box().begin()
    leaving = asyncio.create_task(box.floating.leave())
    await asyncio.sleep(0)
    assert (box.floating.stopping, box.floating.stops_now) == (True, False)
    await (box.consensus.propose(MoveAddress(0, TWO.name, OTHER)) if is_confirmed else leaving)
    assert box.floating.stops_now
    await box.turn()
    assert (box.leases.ineligible_reason == STOPS_UNCONFIRMED) != is_confirmed
    leaving.cancel()


@pytest.mark.parametrize("way_out", ["time", "no quorum", "dead holder", "own address"])
async def test_a_standby_without_the_flows_is_unready_but_never_when_needed_or_for_ever(way_out: str) -> None:
    async def silence(api, token):
        yield await asyncio.Future()

    box = Box()
    box.floating = box.controller.floating_addresses(flow_source=silence)
    box.dataplane.sharing, box.dataplane.awaits_secret = MemorySharing(), True
    await box.begin()
    assert "the cluster's secret" in not_ready_reasons(box.floating.conditions())[0]
    box.dataplane.awaits_secret = False
    await box.consensus.propose(Assign(0, ONE.name, box.index(ONE), OTHER, 0, True, "it is new"))
    await box.turn()
    assert not_ready_reasons(box.floating.conditions()) == (f"it has not received all flows from {OTHER} yet",)
    assert not box.leases.ineligible_reason
    if way_out == "time":
        box.clock.now_ms += WAIT_MS
    elif way_out == "no quorum":
        box.consensus.quorum = False
    elif way_out == "dead holder":
        await box.consensus.propose(SetAlive(0, OTHER, False))
    else:
        box.leases.ends_ms = {box.index(TWO): box.clock.now_ms + 400}
    await box.turn()
    await box.turn()
    assert not not_ready_reasons(box.floating.conditions())
    assert bool(warning_texts(box.floating.conditions())) == (way_out == "time")
    box.floating.close()


async def test_systemd_shows_the_role() -> None:
    box = await Box().begin()
    box.dataplane.attachments = {}

    def role(*leased: str) -> str:
        return service_status(box.controller.local, True, box.controller.is_ready, leased).partition(";")[0]

    assert (role(TWO.name), role()) == ("active", "not ready")
    box.dataplane.attachments = {"eth0": "tc"}
    assert role() == "standby"
    await box.consensus.propose(DrainLoadBalancer(0, ME, True))
    assert role() == "drained"
