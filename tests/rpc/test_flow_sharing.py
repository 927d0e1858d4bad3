"""Tests that two in-memory load balancers replicate the flows of a floating address over real gRPC."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.floating.flow_sharing import NEVER_MS
from gale.core.state.commands import Barrier, MoveAddress, Release
from gale.errors import RemoteError
from gale.lb.floating import flow_receiver, flow_sender
from gale.net.identities import Role
from gale.net.rate_limit import API_LIMITS
from gale.net.tls import Credentials
from gale.rpc.client import Server, ask
from gale.rpc.flow_client import follow_flows
from gale.rpc.flow_messages import flow_batch, flows_from_batch
from gale.rpc.management.service import ManagementApi
from gale.rpc.server import listen
from gale.rpc.source_address import copy_stream
from gale.rpc.v1 import flows_pb2 as pb
from gale.rpc.v1.api_pb2 import MoveAddressRequest
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.types import SHARED_FLOW_SIZE, FlowSyncMessage, SharedFlows
from tests.rpc.box import ADDRESS, Box, load_balancer
from tests.rpc.certificates import Folder, echo, serving, started
from tests.rpc.ctl import run_ctl
from tests.rpc.floating import FLOATING, OTHER, PUBLIC, assign, grant_lease
from tests.support.fakes import MemorySharing
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

QUORUM = (ADDRESS, OTHER)

pytestmark = pytest.mark.thorough("it waits for seconds")


@asynccontextmanager
async def api(holder: Box, address: str, credentials: Credentials | None = None) -> AsyncIterator[None]:
    """Serve the holder's API at this address, the way gale-lb does."""
    server = await listen([address], API_LIMITS, credentials)
    add_ManagementServiceServicer_to_server(ManagementApi(holder.operator, QUORUM, 1, credentials), server)
    async with started(server):
        yield


@pytest.fixture
async def next_holder() -> AsyncIterator[Box]:
    """Yield a load balancer that the log has made the holder, but that has no lease yet."""
    async with load_balancer(QUORUM, shared=FLOATING) as box:
        box.dataplane.sharing = MemorySharing()
        await introduce(box, OTHER, "127.0.0.1:1")
        yield box


@pytest.fixture
def holder(next_holder: Box) -> Box:
    grant_lease(next_holder)
    return next_holder


@asynccontextmanager
async def receiver(address: str, link: asyncio.Event | None = None) -> AsyncIterator[Box]:
    """Yield a second load balancer, which receives flows from the holder's API at this address.

    While `link` is not set, the messages are held up, as TCP does after a loss.
    """

    async def source(api, token):
        async with aclosing(follow_flows(Server(api), OTHER, token)) as messages:
            async for message in messages:
                if link:
                    await link.wait()
                yield message

    async with load_balancer(QUORUM, OTHER, FLOATING, flow_source=source) as box:
        box.dataplane.sharing = MemorySharing()
        await introduce(box, ADDRESS, address)
        yield box


async def introduce(box: Box, other: str, address: str) -> None:
    """Announce the other load balancer in the log, and assign the address to the first one."""
    await eventually(lambda: PUBLIC in box.consensus.state.floating)
    box.consensus.connected |= {other}
    await box.add_peer(address=other, api=address, shared=FLOATING)
    await assign(box)


@asynccontextmanager
async def receiver_of(holder: Box, link: asyncio.Event | None = None) -> AsyncIterator[Box]:
    (address,) = free_addresses(1)
    async with api(holder, address), receiver(address, link) as other:
        yield other


async def move_to(other: Box):
    return await ask(other.api, "MoveAddress", MoveAddressRequest(address=PUBLIC, to=OTHER), WAIT_S)


def flows(message: FlowSyncMessage) -> set[int]:
    entries = message.flows.entries
    return {int.from_bytes(entries[at : at + SHARED_FLOW_SIZE], "little") for at in range(0, len(entries), 32)}


async def test_a_receiver_gets_all_flows_then_changes_and_all_again_after_reconnecting(
    holder: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow_receiver, "SETTLE_MS", 200)
    (address,) = free_addresses(1)
    own = holder.dataplane.sharing
    own.open(*range(5_000))
    list(own.changes())  # These changes went to another receiver.
    async with receiver(address) as other:
        received = other.dataplane.sharing.adopted
        async with api(holder, address):
            await eventually(lambda: received == own.own)
            own.open(*range(5_000, 6_000))
            await eventually(lambda: received == own.own)
            await eventually(lambda: holder.controller.local_status().sharing.behind == {OTHER: 0})
            assert other.controller.local_status().sharing.received >= 6_000
            listed = await run_ctl(holder, "address", "list")
            assert f"flows to {OTHER}: " in listed.stdout
            listed = await run_ctl(holder, "address", "list", "-o", "json")
            assert json.loads(listed.stdout)[0]["behind"] == {OTHER: 0}
        await eventually(lambda: not holder.controller.local_status().sharing.behind)
        own.open(*range(6_000, 6_100))
        list(own.changes())  # The receiver misses these new flows.
        own.own -= set(range(100))  # It also misses that these have ended.
        other.dataplane.sharing.age(3_600)
        async with api(holder, address):
            await eventually(lambda: received == own.own)


def test_a_message_is_read_as_it_was_written() -> None:
    message = FlowSyncMessage(SharedFlows(MemorySharing.LISTENERS, bytes(32), {1: bytes(32)}, bytes(64)), True)
    batch = flow_batch(message)
    assert flows_from_batch(pb.FlowBatch.FromString(batch.SerializeToString())) == message
    batch.strays = bytes(63)
    with pytest.raises(RemoteError, match="63 bytes: flows have 64 bytes each"):
        flows_from_batch(batch)


async def test_a_new_holder_sends_every_flow_again(next_holder: Box) -> None:
    """The previous holder may have sent some flows only to the new one."""
    own = next_holder.dataplane.sharing
    own.open(*range(100))
    async with receiver_of(next_holder) as other:
        await eventually(
            lambda: other.dataplane.sharing.adopted == own.own and not other.consensus.leases.ineligible_reason
        )
        own.open(*range(100, 200))
        list(own.changes())
        grant_lease(next_holder)
        await eventually(lambda: other.dataplane.sharing.adopted == own.own)


async def test_a_holder_with_an_expired_lease_does_not_claim_to_have_sent_every_flow(holder: Box) -> None:
    """The kernel omits its flows until the lease is renewed, and receivers would consider them ended."""
    holder.dataplane.sharing.open(*range(100))
    await eventually(lambda: holder.controller.local_status().leases)
    grant_lease(holder, 200)
    holder.floating.extend_leases()  # A lease that is already over would not be written.
    await eventually(lambda: not holder.controller.local_status().leases)
    (address,) = free_addresses(1)
    async with api(holder, address), aclosing(follow_flows(Server(address), OTHER)) as messages:
        assert not any([(await anext(messages)).complete for _ in range(3)])
        grant_lease(holder)
        received = set[int]()
        while not (message := await anext(messages)).complete:
            received |= flows(message)
        assert received | flows(message) == holder.dataplane.sharing.own


async def test_a_load_balancer_is_ready_once_it_has_the_holders_flows(
    holder: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow_sender, "MESSAGE_FLOWS", 100)
    monkeypatch.setattr(flow_sender, "REST_S", 0.02)
    monkeypatch.setattr("gale.runtime.runner.SLICE_S", 0.0)
    holder.dataplane.sharing.open(*range(5_000))
    async with receiver_of(holder) as other:
        status = other.controller.local_status
        await eventually(lambda: status().not_ready_reasons == (f"it has not received all flows from {ADDRESS} yet",))
        await eventually(lambda: not status().not_ready_reasons)
        assert other.dataplane.sharing.adopted == holder.dataplane.sharing.own


@pytest.mark.parametrize("missed_failover", [False, True])
async def test_a_move_waits_for_the_flows_that_its_target_has_just_missed(holder: Box, missed_failover: bool) -> None:
    """The target was cut off for less than a second. If it held the address until then, its log still says so."""
    link = asyncio.Event()
    link.set()
    async with receiver_of(holder, link) as other:
        log, propose = other.consensus, other.consensus.propose

        async def catch_up_and_propose(command):
            if isinstance(command, Barrier | MoveAddress):
                log.propose = propose
                await assign(other, ADDRESS)
            return await propose(command)

        def is_ordered() -> bool:
            return any(isinstance(proposal.command, MoveAddress) for proposal in log.log)

        def is_current() -> bool:
            copies = other.controller.local_status().sharing.replication.get(ADDRESS)
            return copies is not None and copies.lag_ms < 300

        await eventually(is_current)
        link.clear()
        holder.dataplane.sharing.open(7)
        if missed_failover:
            await assign(other, OTHER)
            log.propose = catch_up_and_propose
        moving = asyncio.create_task(move_to(other))
        await asyncio.sleep(0.3)
        assert not is_ordered()
        link.set()
        await eventually(is_ordered)
        assert 7 in other.dataplane.sharing.adopted
        await assign(other, OTHER)  # The holder has a log of its own here, so it cannot release the address.
        assert (await moving).holder == OTHER


@pytest.mark.parametrize(("reason", "is_temporary"), [("it reaches no server", False), ("it starts", True)])
async def test_a_move_is_refused_if_the_address_would_not_work_on_its_target(
    holder: Box, monkeypatch: pytest.MonkeyPatch, reason: str, is_temporary: bool
) -> None:
    monkeypatch.setattr("gale.rpc.management.addresses.CONFIRMATION_TIMEOUT_S", 0.5)
    async with receiver_of(holder) as other:
        status = replace(other.operator.local_status(), ineligible={PUBLIC: reason})
        monkeypatch.setattr(other.operator, "local_status", lambda: status)
        with pytest.raises(RemoteError, match=rf"would not work on {OTHER} \({reason}\)") as refusal:
            await move_to(other)
        assert refusal.value.temporary == is_temporary
        assert not any(isinstance(proposal.command, MoveAddress) for proposal in other.consensus.log)


@pytest.mark.parametrize("obstacle", ["awaits_secret", "floating_address_missing"])
async def test_a_move_waits_for_a_target_that_would_give_the_address_away(
    holder: Box, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    for limit in ("CONFIRMATION_TIMEOUT_S", "MOVE_S"):
        monkeypatch.setattr(f"gale.rpc.management.addresses.{limit}", WAIT_S)
    async with receiver_of(holder) as other:
        log = other.consensus
        setattr(other.dataplane, obstacle, True)
        moving = asyncio.create_task(move_to(other))
        await asyncio.sleep(1.5)
        assert not log.state.floating[PUBLIC].to
        setattr(other.dataplane, obstacle, False)
        await eventually(lambda: log.state.floating[PUBLIC].to == OTHER)
        await log.propose(Release(0, ADDRESS, PUBLIC, log.state.floating[PUBLIC].index))
        assert (await moving).holder == OTHER


async def test_a_receiver_that_disconnects_is_not_an_error(holder: Box, caplog: pytest.LogCaptureFixture) -> None:
    holder.dataplane.sharing.open(*range(200_000))
    for _ in range(5):
        async with asyncio.timeout(WAIT_S), aclosing(follow_flows(holder.api, OTHER)) as messages:
            await anext(messages)
            await asyncio.sleep(0.3)  # nobody reads, so that a write waits
        await eventually(lambda: not holder.controller.local_status().sharing.behind)
    assert not caplog.records


async def test_an_older_load_balancer_sends_no_flows_and_nobody_waits_for_it() -> None:
    async with (
        serving(None, echo("gale.v1.ManagementService", ["GetLocalStatus"])) as address,
        receiver(address) as other,
    ):
        await eventually(lambda: other.consensus.leases.ineligible_reason == "")
        await eventually(lambda: not other.controller.local_status().not_ready_reasons)
        assert not other.dataplane.sharing.adopted


async def test_only_the_certificate_of_the_load_balancer_itself_gets_flows(holder: Box, tmp_path: Path) -> None:
    folder, (address,) = Folder(tmp_path / "tls"), free_addresses(1)
    holder.dataplane.sharing.open(1)

    async def first(credentials: Credentials, me: str = OTHER) -> FlowSyncMessage:
        async with asyncio.timeout(WAIT_S), aclosing(follow_flows(Server(address, credentials), me)) as messages:
            return await anext(messages)

    own = folder.load_balancer()
    async with api(holder, address, own):
        await first(own)
        for role in (Role.NODE, Role.OPERATOR, Role.READER):
            with pytest.raises(
                RemoteError, match=f"FollowFlows is not allowed for {role} somebody: it needs .* the role lb"
            ):
                await first(folder.issue(role, "somebody"))
        with pytest.raises(RemoteError, match=r"the flows for '127.0.0.1:9091' are not allowed for lb 127.0.0.2"):
            await first(folder.issue(Role.LOAD_BALANCER, "127.0.0.2"))
        with pytest.raises(RemoteError, match=f"'127.0.0.1:1' is not another load balancer .*: there are {OTHER}"):
            await first(own, "127.0.0.1:1")


async def test_a_stream_without_tls_ends_when_the_peer_turns_out_to_have_tls(holder: Box, tmp_path: Path) -> None:
    """While TLS is being turned on, a stream can reconnect before Raft has noticed that the peer has a certificate."""
    credentials, (address,) = Folder(tmp_path / "tls").load_balancer(), free_addresses(1)
    credentials.peers_without_tls.add(address.rpartition(":")[0])
    stream = follow_flows(Server(address, credentials), OTHER)
    async with api(holder, address), asyncio.timeout(WAIT_S), aclosing(stream) as messages:
        await anext(messages)
        await anext(messages)
        credentials.peers_without_tls.clear()
        assert await anext(messages, None) is None


async def test_flows_that_arrive_before_their_service_are_sent_again(holder: Box) -> None:
    (address,) = free_addresses(1)
    holder.dataplane.sharing.open(1, 2)
    list(holder.dataplane.sharing.changes())
    async with receiver(address) as other:
        late = other.dataplane.sharing
        known, late.known = late.known, frozenset()
        async with api(holder, address):
            await eventually(lambda: other.controller.local_status().sharing.received >= 2)
            assert not late.adopted
            other.dataplane.loading = True
            other.controller.scheduler.wake()
            await other.controller.scheduler.stepped()
            assert other.controller.local_status().sharing.replication[ADDRESS].delay_ms == NEVER_MS
            late.known = known
            await eventually(lambda: late.adopted == {1, 2})


async def test_a_new_stream_does_not_use_the_connection_of_one_that_has_stalled(holder: Box) -> None:
    """After a network outage, TCP may need many more seconds to revive the old connection."""
    copying, writers = [], []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection(*holder.api.address.split(":"))
        writers.extend((writer, requests))
        copying.extend(map(asyncio.create_task, (copy_stream(reader, requests), copy_stream(answers, writer))))

    listener = await asyncio.start_server(relay, "127.0.0.1", 0)
    server = Server(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}")
    old, new = follow_flows(server, OTHER), follow_flows(server, OTHER)
    async with asyncio.timeout(WAIT_S), aclosing(old), aclosing(new):
        await anext(old)
        writers[0].transport.pause_reading()
        await anext(new)
        listener.close()
        for writer in writers:
            writer.transport.abort()
        with pytest.raises(RemoteError, match="the connection broke"):
            _ = [message async for message in new]
        await asyncio.gather(*copying, return_exceptions=True)
