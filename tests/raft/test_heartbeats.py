"""Tests the UDP heartbeats: their authentication, and what they do and do not prove."""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest
import uvloop
from pysyncobj.node import Node

from gale.errors import HostError
from gale.raft.heartbeat import KEY_BYTES, SIZE, Heartbeat, decode_datagram, encode_datagram
from gale.raft.transport import Peer, PeerTransport, _is_stalled
from gale.raft.udp import Datagrams
from tests.raft.disks import flipped
from tests.raft.trio import Trio, announce, passed, trio
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

KEY_A, KEY_B = b"h" * KEY_BYTES, b"i" * KEY_BYTES
HEARTBEATS = (
    Heartbeat(True, 7, 1_000_000),
    Heartbeat(False, (1 << 48) - 1, 0),
    Heartbeat(True, 7, 1, True),
    Heartbeat(False, 7, 1, True),
)


@pytest.mark.parametrize("heartbeat", HEARTBEATS)
def test_only_the_intended_receiver_can_decode_a_heartbeat(heartbeat: Heartbeat) -> None:
    datagram = encode_datagram(KEY_A + KEY_B, heartbeat)
    assert len(datagram) == SIZE
    assert decode_datagram(KEY_A + KEY_B, datagram) == heartbeat
    assert decode_datagram(KEY_B + KEY_A, datagram) is None, "it was reflected to its sender"
    assert decode_datagram(KEY_A + KEY_A, datagram) is None, "it has the key of a previous start"


def test_a_heartbeat_with_any_bit_changed_is_dropped() -> None:
    datagram = encode_datagram(KEY_A + KEY_B, HEARTBEATS[0])
    for bit in range(8 * SIZE):
        assert decode_datagram(KEY_A + KEY_B, flipped(datagram, bit)) is None
    for size in range(SIZE):
        assert decode_datagram(KEY_A + KEY_B, datagram[:size]) is None
    assert decode_datagram(KEY_A + KEY_B, datagram + b"x") is None


def leading(cluster: Trio) -> tuple[str | None, int]:
    return cluster._agreed(), max(consensus.status().term for consensus in cluster.running.values())


async def stall_streams(cluster: Trio, for_s: float) -> None:
    for streams in cluster.streams.values():
        streams.still = True
    await asyncio.sleep(for_s)
    for streams in cluster.streams.values():
        streams.still = False


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_streams_that_stall_for_two_seconds_depose_no_leader(cluster: Trio) -> None:
    """Streams stall like this under packet loss. The data that waited must arrive afterwards."""
    await cluster.leader()
    before = leading(cluster)
    proposal = asyncio.create_task(cluster.running[cluster.quorum[0]].propose(announce(cluster.quorum[0])))
    await stall_streams(cluster, 1.5)
    assert leading(cluster) == before
    await proposal
    await stall_streams(cluster, 2.0)
    await cluster.running[cluster.quorum[1]].propose(passed(cluster.quorum[0], "web", 1))
    await cluster.all_know("web")
    assert leading(cluster) == before


async def test_a_stream_that_stalls_in_one_direction_is_replaced_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the reader can notice it, and here the reader dials nobody, because the peer with the higher address dials.
    The stream must be replaced long before it would time out.
    """
    monkeypatch.setattr("gale.raft.transport.STUCK_S", 60.0)
    async with trio(tmp_path) as cluster:
        await cluster.leader()
        before, tcp_silent = leading(cluster), min(cluster.quorum)
        transport = cluster.running[tcp_silent]._replica.transport
        stuck = {address: peer.stream for address, peer in transport._peers.items()}
        for stream in stuck.values():
            stream.stuck = True  # type: ignore[union-attr]
        await eventually(lambda: all(transport._peers[peer].stream not in (old, None) for peer, old in stuck.items()))
        assert leading(cluster) == before


@pytest.mark.parametrize(
    ("tcp_silent", "frame_s", "now_s", "still"),
    [(False, 19.0, 19.5, False), (False, 19.0, 20.5, True), (True, 10.2, 10.5, False), (True, 19.0, 19.5, True)],
)
def test_a_report_of_silence_right_after_connecting_refers_to_the_previous_stream(
    tcp_silent: bool, frame_s: float, now_s: float, still: bool
) -> None:
    peer = Peer(Node("10.0.0.1:9090"), connected_s=10.0, frame_s=frame_s, tcp_silent=tcp_silent)
    assert _is_stalled(peer, now_s) is still


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_heartbeats_alone_do_not_keep_a_leader_that_no_stream_reaches(cluster: Trio) -> None:
    """A network that carries datagrams but no connections is broken."""
    first = (await cluster.leader())._me
    cluster.streams[first].still = True
    others = [consensus for address, consensus in cluster.running.items() if address != first]
    await eventually(lambda: {other.status().leader for other in others} - {first, None} != set())
    cluster.streams[first].still = False
    await cluster.leader()


def keep_copies(transport: PeerTransport, sender: str, copies: list[bytes]) -> None:
    def copying(address: str, datagram: bytes) -> None:
        if address == sender:
            copies.append(datagram)
        transport._on_datagram(address, datagram)

    transport._streams._datagrams.on_datagram = copying  # type: ignore[attr-defined]


async def test_replayed_heartbeats_of_a_dead_leader_delay_no_election(cluster: Trio) -> None:
    first = (await cluster.leader())._me
    term = cluster.running[first].status().term
    others = cluster.others(first)
    copies: dict[str, list[bytes]] = {address: [] for address in others}
    for address in others:
        keep_copies(cluster.running[address]._replica.transport, first, copies[address])
    await eventually(lambda: all(len(copied) > 5 for copied in copies.values()))
    await cluster.kill(first)
    loop = asyncio.get_running_loop()
    began = loop.time()
    while cluster._agreed() is None:
        for address, copied in copies.items():
            for datagram in copied[-5:]:
                cluster.running[address]._replica.transport._on_datagram(first, datagram)
        await asyncio.sleep(0.01)
        assert loop.time() - began < WAIT_S
    assert leading(cluster)[1] > term


async def test_a_replica_with_a_full_disk_follows_no_leader(cluster: Trio) -> None:
    """A leader whose followers can write nothing has no majority, even though its heartbeats arrive."""
    first = (await cluster.leader())._me
    replica = next(consensus for address, consensus in cluster.running.items() if address != first)._replica
    node = next(peer for peer in replica.otherNodes if str(peer.id) == first)
    assert replica.on_heartbeat_request(node, replica.term)
    assert not replica.on_heartbeat_request(node, replica.term - 1)
    assert not replica.on_heartbeat_request(node, replica.term + 1)
    replica.journal._disk._failing.add("journal")
    assert not replica.on_heartbeat_request(node, replica.term)
    replica.journal._disk._failing.discard("journal")


async def test_the_kernel_drops_datagrams_from_unknown_senders() -> None:
    me, peer, unknown = free_addresses(3)
    received: list[tuple[str, bytes]] = []
    local, remote = Datagrams(me, [peer]), Datagrams(peer, [me])
    await local.serve(lambda sender, datagram: received.append((sender, datagram)))
    ip, _, port = me.rpartition(":")
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", int(unknown.rpartition(":")[2])))
        other.sendto(b"from a stranger", (ip, int(port)))
        remote.send(me, b"from a peer")
        await eventually(lambda: bool(received))
    assert received == [(peer, b"from a peer")]
    remote.close()
    local.close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_datagrams_arrive_again_after_a_peer_was_down(run: Callable[[Coroutine[None, None, None]], None]) -> None:
    me, peer = free_addresses(2)

    async def talk() -> None:
        received: list[bytes] = []
        local = Datagrams(me, [peer])
        await local.serve(lambda sender, datagram: received.append(datagram))
        local.send(peer, b"to nobody")  # The kernel's error for this must not close the socket.
        local.send(peer, b"to nobody")
        await asyncio.sleep(0.05)
        remote = Datagrams(peer, [me])
        remote.send(me, b"back")
        await eventually(lambda: received == [b"back"])
        local.close()
        remote.close()

    run(talk())


def test_a_port_that_is_taken_is_an_error_in_one_line() -> None:
    me, peer = free_addresses(2)
    ip, _, port = me.rpartition(":")
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind((ip, int(port)))
        with pytest.raises(HostError, match=rf"the UDP port of {me}: Address already in use"):
            Datagrams(me, [peer])
