"""Tests the snapshot stream: truncation and damage are detected, and large snapshots are encoded in pieces."""

import base64
from collections.abc import Iterable
from dataclasses import replace

import pytest

from gale.codec.commands import decode
from gale.codec.snapshot import MAGIC, PIECE_BYTES, RECORD_MAX, VERSION, SnapshotReader, encode_snapshot
from gale.core.apply import apply
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.forwarding.slots import SlotTable
from gale.core.state.cluster_state import ClusterState, Floating, Node, NodeInfo
from gale.core.state.commands import (
    Announce,
    Assign,
    DrainLoadBalancer,
    Passed,
    Report,
    ShareSecret,
)
from gale.core.state.outcome import Applied
from gale.rpc.v1 import state_pb2
from tests.unit.states import applied
from tests.unit.strategies import put

A = "10.0.0.1:9090"
SECRET = bytes(range(32))
SHARED = SharedConfig(HealthPolicy(1), (Service("default", 8080, 80),))
BEFORE_LAST, LAST = (b"\x01", 7, 2), (b"\x00command", 8, 3)


# This is the snapshot of small() and its log, as gale 0.1 wrote them before it had IPv6, tunnels and modes.
OLD = """
Z2FsZXNucAJvAAAAgtso0gptCgcKAQEQBxgCEg4KCABjb21tYW5kEAgYAxgJIAIqKAokCAEQiCcYASDg1AMqFwoHZGVmYXVsdBCQPxhQKgN0Y3AyAmw0
EAEyDTEwLjAuMC4xOjkwOTA6EwoNMTAuMC4wLjI6OTA5MBACGAFAKV4AAADGngXoElwKDTEwLjAuMC4xOjkwOTASDTEwLjAuMC4xOjU1NTUaBTAuMS4w
IiQIARCIJxgBIODUAyoXCgdkZWZhdWx0EJA/GFAqA3RjcDICbDQoATINMTAuMC4wLjE6OTA5MDkAAAB5bXKAGjcKNQoTCgN3ZWISCDEwLjEuMC4xGAEo
ARABGgdyb3V0aW5nIAkqEQoNMTAuMC4wLjE6OTA5MBABHwAAAKfdUREiHQoHZGVmYXVsdBIIAQABAAEAAQAaCAAAAAAAAAAAVQEAAMUpycgq0gIKSAgB
GhdyZWZlcmVuY2UgY29uZmlndXJhdGlvbiIEbm9uZSoQZTRkMWU4NjQxODMzNjI4YTITMTAuMC4wLjE6OTA5MCBsZWFkcwpBCAIaG2xvYWQgYmFsYW5j
ZXIgMTAuMC4wLjE6OTA5MCIHdW5rbm93bioFYWxpdmUyEGFubm91bmNlZCBpdHNlbGYKQQgDGgdtZW1iZXJzIgRub25lKg0xMC4wLjAuMTo5MDkwMh9h
bGwgb2YgdGhlbSBhbm5vdW5jZWQgdGhpcyBsaXN0CjwIBBAJGghub2RlIHdlYiIHdW5rbm93bioHam9pbmluZzIaZmlyc3QgY2hlY2ssIGZyb20gMTAu
MS4wLjEKQggFEAkaCG5vZGUgd2ViIgdqb2luaW5nKgdyb3V0aW5nMiAxIGNoZWNrcyBwYXNzZWQgYXQgMTAuMC4wLjE6OTA5MAIAAADf8HcIMgA=
"""
OLD_LOG = (
    "0a0d31302e302e302e313a393039301001180122601a5e0a0d31302e302e302e313a39303930120d31302e302e302e313a353535351a05302e312e"
    "3022240801108827180120e0d4032a170a0764656661756c7410903f18502a0374637032026c34280130013a0d31302e302e302e313a39303930",
    "0a0d31302e302e302e313a3930393010011802222e0809122a0a0d31302e302e302e313a3930393012190a170a130a03776562120831302e312e30"
    "2e31180128011001",
)

# This is the snapshot of small() as 0.2.0 (dfab0e4) wrote it.
RELEASED = """
Z2FsZXNucAKFAAAA9QZ0YgqCAQoHCgEBEAcYAhIOCggAY29tbWFuZBAIGAMYCSACKi4KKggBEIgnGAEg4NQDKh0KB2RlZmF1bHQQkD8YUCoDdGNwMgJsND
oEaXB2NBABMg0xMC4wLjAuMTo5MDkwOhMKDTEwLjAuMC4yOjkwOTAQAhgBQClKDTEwLjAuMC4xOjkwOTBkAAAAHYIIYxJiCg0xMC4wLjAuMTo5MDkwEg0x
MC4wLjAuMTo1NTU1GgUwLjEuMCIqCAEQiCcYASDg1AMqHQoHZGVmYXVsdBCQPxhQKgN0Y3AyAmw0OgRpcHY0KAEyDTEwLjAuMC4xOjkwOTA5AAAA2MUiqx
o3CjUKEwoDd2ViEggxMC4xLjAuMRgBKAEQARoHcm91dGluZyAJKhEKDTEwLjAuMC4xOjkwOTAQAR8AAABN/QgJIh0KB2RlZmF1bHQSCAEAAQABAAEAGggA
AAAAAAAAAOABAADwuZFtKt0DCj4IARoGbGVhZGVyIgRub25lKg0xMC4wLjAuMTo5MDkwMg5pdCB3YXMgZWxlY3RlZDoNMTAuMC4wLjI6OTA5MApXCAIaF3
JlZmVyZW5jZSBjb25maWd1cmF0aW9uIgRub25lKhBlNGQxZTg2NDE4MzM2MjhhMhMxMC4wLjAuMTo5MDkwIGxlYWRzOg0xMC4wLjAuMjo5MDkwClAIAxob
bG9hZCBiYWxhbmNlciAxMC4wLjAuMTo5MDkwIgd1bmtub3duKgVhbGl2ZTIQYW5ub3VuY2VkIGl0c2VsZjoNMTAuMC4wLjI6OTA5MApQCAQaB21lbWJlcn
MiBG5vbmUqDTEwLjAuMC4xOjkwOTAyH2FsbCBvZiB0aGVtIGFubm91bmNlZCB0aGlzIGxpc3Q6DTEwLjAuMC4yOjkwOTAKSwgFEAkaCG5vZGUgd2ViIgd1
bmtub3duKgdqb2luaW5nMhpmaXJzdCBjaGVjaywgZnJvbSAxMC4xLjAuMToNMTAuMC4wLjI6OTA5MApRCAYQCRoIbm9kZSB3ZWIiB2pvaW5pbmcqB3JvdX
RpbmcyIDEgY2hlY2tzIHBhc3NlZCBhdCAxMC4wLjAuMTo5MDkwOg0xMC4wLjAuMjo5MDkwAgAAABf5zFwyAA==
"""


def small() -> ClusterState:
    """Return a state with something in every field, and a short slot table."""
    state, _ = put(ClusterState(), Announce(0, A, "10.0.0.1:5555", "0.1.0", SHARED, True, True, (A,)))
    state, _ = put(state, Report(9, A, (Passed(NodeInfo("web", "10.1.0.1"), 1),)))
    table = SlotTable(state.tables["default"].owners[:8], bytes(8))
    return replace(state, forgotten_epoch=41, tables={"default": table})


def as_then(state: ClusterState) -> ClusterState:
    """Remove what the older version did not record: the leader, and each event's author and log index."""
    recorded = (event for event in state.transitions if event.subject != "leader")
    transitions = tuple(
        replace(event, sequence=sequence, who="", index=0) for sequence, event in enumerate(recorded, 1)
    )
    return replace(state, leader="", transitions=transitions)


def stream(state: ClusterState) -> bytes:
    return b"".join(encode_snapshot(state, BEFORE_LAST, LAST))


def read(pieces: Iterable[bytes]) -> ClusterState:
    reader = SnapshotReader()
    for piece in pieces:
        reader.feed(piece)
    state, before_last, last = reader.finish()
    assert (before_last, last) == (BEFORE_LAST, LAST)
    return state


def crowd(count: int) -> ClusterState:
    infos = [NodeInfo(f"node-{n}", f"10.{n // 65_536}.{n // 256 % 256}.{n % 256}") for n in range(count)]
    nodes = {info.id: Node(info, number, checks={A: 1}) for number, info in enumerate(infos, 1)}
    return ClusterState(nodes=nodes, addresses={info.address: (info.id,) for info in infos})


def test_a_snapshot_can_be_read_in_pieces_of_any_size() -> None:
    state, whole = small(), stream(small())
    for size in (1, 3, 7, 100, len(whole)):
        assert read(whole[start : start + size] for start in range(0, len(whole), size)) == state


def test_a_snapshot_and_a_log_of_an_older_gale_are_read() -> None:
    old = read([base64.b64decode(OLD)])
    assert old == replace(as_then(small()), birth="")
    assert old.shared.services == (Service("default", 8080, 80, (), ("tcp",), "l4", "ipv4"),)
    assert old.nodes["web"].info.address6 == ""
    state = ClusterState()
    for entry in OLD_LOG:
        state, outcome = apply(state, decode(bytes.fromhex(entry)))
        assert isinstance(outcome, Applied)
        assert not outcome.refusals
    state = as_then(state)
    assert (state.nodes, state.reference, state.transitions) == (old.nodes, old.reference, old.transitions)


def test_a_snapshot_of_the_release_is_read() -> None:
    old = read([base64.b64decode(RELEASED)])
    assert old == replace(small(), birth="")
    assert (old.floating, old.drained, old.shared.floating) == ({}, frozenset(), ())


def floating() -> ClusterState:
    address = FloatingAddress(("203.0.113.10", "2001:db8::10"), ("10.0.0.110",), "10.0.0.1")
    shared = replace(SHARED, floating=(address, FloatingAddress(("203.0.113.11",))))
    return applied(
        small(),
        Announce(0, A, "10.0.0.1:5555", "0.3.0", shared, True, True, (A,)),
        Assign(5, address.name, 0, A, 0, True, "it is new"),
        DrainLoadBalancer(6, A, True),
        Assign(7, address.name, 0, A, 0, False, "it is drained"),
        ShareSecret(8, SECRET),
    )


def test_floating_addresses_are_stored_in_fields_that_version_0_2_skips() -> None:
    state = floating()
    assert state.floating["203.0.113.10"] == Floating(A, 0, 9, A, "it is drained")
    assert read([stream(state)]) == state
    assert state.secret == SECRET
    record, whole, start = state_pb2.SnapshotRecord(), stream(state), len(MAGIC)
    while start < len(whole):
        end = start + 8 + int.from_bytes(whole[start : start + 4], "little")
        record.ParseFromString(whole[start + 8 : end])
        # 0.2.0 refuses other kinds of records, and skips fields that it does not know.
        assert record.WhichOneof("kind") in ("head", "load_balancer", "nodes", "table", "transitions", "end")
        start = end


def test_a_truncated_snapshot_is_refused() -> None:
    whole = stream(small())
    for size in range(len(whole)):
        with pytest.raises(ValueError, match="cut off"):
            read([whole[:size]])


def test_a_change_of_any_byte_is_detected() -> None:
    whole = stream(small())
    for position in range(len(whole)):
        for mask in (0x01, 0x80, 0xFF):
            damaged = bytearray(whole)
            damaged[position] ^= mask
            with pytest.raises(ValueError, match=r"it is|checksum|exceeds the limit"):
                read([bytes(damaged)])


def test_records_that_are_left_out_moved_or_added_are_noticed() -> None:
    whole, other = stream(small()), stream(crowd(3))
    for forged in (whole + b"\0", whole + whole, whole[: len(MAGIC)] + other[60:], whole[:-8] + other[-8:]):
        with pytest.raises(ValueError, match=r"data after its end|checksum|exceeds the limit"):
            read([forged])


def test_another_version_is_named() -> None:
    with pytest.raises(ValueError, match=rf"version {VERSION + 1}, this gale reads {VERSION}"):
        read([MAGIC[:-1] + bytes([VERSION + 1])])


def test_an_excessive_record_size_is_refused() -> None:
    reader = SnapshotReader()
    with pytest.raises(ValueError, match="exceeds the limit"):
        reader.feed(MAGIC + (RECORD_MAX + 1).to_bytes(4, "little") + bytes(4))


def test_a_reader_keeps_failing_after_it_has_found_damage() -> None:
    whole = bytearray(stream(small()))
    whole[40] ^= 1
    reader = SnapshotReader()
    for _ in range(2):
        with pytest.raises(ValueError, match="checksum"):
            reader.feed(bytes(whole))
    with pytest.raises(ValueError, match="cut off"):
        reader.finish()


def test_a_large_snapshot_is_encoded_lazily_in_small_pieces() -> None:
    state = crowd(4_000)
    pieces = list(encode_snapshot(state, BEFORE_LAST, LAST))
    assert len(pieces) > 4
    assert {len(piece) for piece in pieces[:-1]} == {PIECE_BYTES}
    assert read(pieces) == state
    packed: list[str] = []

    class Nodes(dict[str, Node]):
        """This mapping observes which nodes the encoder has read."""

        def __getitem__(self, name: str) -> Node:
            packed.append(name)
            return super().__getitem__(name)

    next(encode_snapshot(replace(state, nodes=Nodes(state.nodes)), BEFORE_LAST, LAST))
    assert 0 < len(packed) < 1_000
