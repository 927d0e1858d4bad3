"""Tests that malformed or hostile input on the Raft port does nothing but close its own connection."""

import asyncio
import functools
import io
import operator
import os
import pickle
import struct
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import pysyncobj.journal
import pysyncobj.pickle
import pysyncobj.syncobj
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pysyncobj import SyncObj

from gale.codec import raft_messages
from gale.core.cluster.handshake import Hello
from gale.raft.replica import Replica
from gale.raft.transport import FRAME_MAX
from gale.rpc.v1 import raft_pb2 as pb
from tests.raft.trio import Trio, announce
from tests.raft.wire import closed, framed
from tests.support.timeouts import eventually


class Gadget:
    """A Gadget makes the given call when it is unpickled."""

    def __init__(self, *call: object) -> None:
        self._call = call

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return self._call[0], self._call[1:]


def gadgets(mark: Path) -> list[bytes]:
    """Return pickles that run code in every known way. Each would create the directory `mark`."""
    python = f"__import__('os').mkdir({str(mark)!r})"
    calls: list[tuple[object, ...]] = [
        (os.mkdir, str(mark)),
        (os.system, f"mkdir {mark}"),
        (subprocess.Popen, ["mkdir", str(mark)]),
        (eval, python),
        (exec, python),
        (operator.methodcaller("mkdir"), mark),
        (functools.partial(os.mkdir, str(mark)),),
    ]
    made = [pickle.dumps(Gadget(*call), protocol) for call in calls for protocol in range(2, 6)]
    by_hand = [b"cos\nmkdir\n(V%s\ntR." % str(mark).encode(), b"(V%s\nios\nmkdir\n." % str(mark).encode()]
    return made + by_hand


def frame(**message: Any) -> bytes:
    return framed(pb.RaftFrame(**message).SerializeToString())


def append(**fields: Any) -> bytes:
    return frame(append_entries=pb.AppendEntries(term=1, sequence=1, **fields))


def attacks(mark: Path, me: str, members: tuple[str, ...] = ()) -> dict[str, list[bytes]]:
    """Return the frames of each attack by its name. Some attacks begin with the hello of a listed peer."""
    hello = framed(raft_messages.encode_hello(Hello(me, members)))
    gadget = pickle.dumps(Gadget(os.mkdir, str(mark)))
    entry = pb.Entry(kind=0, command=gadget, index=2, term=1)
    membership = pb.Entry(kind=2, command=gadget, index=2)
    return {
        "silence": [],
        "a pickle in place of a hello": [framed(gadget)],
        "a pickle as the library would frame it": [struct.pack("i", len(gadget)) + gadget],
        "a frame of two gigabytes": [struct.pack(">I", 1 << 31)],
        "a frame just too long": [struct.pack(">I", FRAME_MAX + 1)],
        "no hello": [append()],
        "two hellos": [hello, hello],
        "a hello of another protocol": [frame(hello=pb.Hello(protocol=9, address=me))],
        "a hello of a stranger": [framed(raft_messages.encode_hello(Hello("127.0.0.1:1")))],
        "a pickle as an entry": [hello, append(previous=pb.Position(index=1, term=0), entries=[entry])],
        "a pickle as a snapshot": [hello, append(part=pb.SnapshotPart(data=gadget, first=True, last=True))],
        "a pickle to forward": [hello, frame(forward=pb.Forward(command=gadget))],
        "a pickle as a forwarded entry": [hello, frame(forward=pb.Forward(command=b"\0" + gadget))],
        "a pickle as a frame": [hello, framed(gadget)],
        "a membership entry": [hello, append(previous=pb.Position(index=1), entries=[membership])],
        "a term beyond all bounds": [hello, frame(request_vote=pb.RequestVote(term=(1 << 64) - 1))],
        "a term far ahead": [hello, frame(request_vote=pb.RequestVote(term=1 << 40))],
        "garbage": [hello, framed(os.urandom(100_000))],
        "half a frame": [hello, struct.pack(">I", 1_000) + b"x"],
    }


NAMES = sorted(attacks(Path(), "127.0.0.1:1"))


@pytest.mark.thorough("each case starts a cluster")
@pytest.mark.parametrize("name", NAMES)
async def test_an_attack_runs_nothing_and_changes_nothing(cluster: Trio, tmp_path: Path, name: str) -> None:
    leader = cluster.running[await cluster.fill()]
    before = leader.status()
    mark = tmp_path / "executed"
    # The attacker claims to be the third load balancer, which is down, and connects from its address.
    victim, absent = cluster.others(leader._me)
    await cluster.stop(absent)
    reader, writer = await asyncio.open_connection(*victim.split(":"))
    for part in attacks(mark, absent, tuple(sorted(cluster.quorum)))[name]:
        writer.write(part)
    await closed(reader)
    writer.close()
    assert not mark.exists()
    await asyncio.sleep(0.2)  # A victim that runs the code would have done so by now.
    assert not mark.exists()
    after = (await cluster.leader()).status()
    assert (after.leader, after.term) == (before.leader, before.term)
    assert (await leader.propose(announce(str(before.leader)))) is not None


async def test_an_unlisted_address_is_not_read(cluster: Trio) -> None:
    await cluster.leader()
    ip, _, port = cluster.quorum[0].partition(":")
    reader, writer = await asyncio.open_connection(ip, int(port), local_addr=("127.0.0.99", 0))
    writer.write(framed(raft_messages.encode_hello(Hello(cluster.quorum[1]))))
    assert await closed(reader) == b""
    writer.close()


@pytest.mark.thorough("it waits for timeouts or several elections")
async def test_two_hundred_idle_connections_do_not_keep_a_peer_out(cluster: Trio) -> None:
    victim, _ = cluster.others(await cluster.fill())
    idle = [await asyncio.open_connection(*victim.split(":")) for _ in range(200)]
    await cluster.stop(victim)
    again = await cluster.start(victim)
    await eventually(lambda: again.status().quorum)
    for _, writer in idle:
        writer.close()


def test_the_librarys_loaders_refuse(tmp_path: Path) -> None:
    for number, gadget in enumerate(gadgets(tmp_path / "armed")):
        with suppress(OSError):
            (tmp_path / "armed").rmdir()
        armed = pickle.loads(gadget)
        if isinstance(armed, subprocess.Popen):
            armed.wait()
        assert (tmp_path / "armed").exists(), f"gadget {number} does nothing: it proves nothing"
    for gadget in gadgets(tmp_path / "executed"):
        for load in (pysyncobj.pickle.loads, pysyncobj.journal.loads):
            with pytest.raises(ValueError, match="unpickles nothing"):
                load(gadget)
        with pytest.raises(ValueError, match="unpickles nothing"):
            pysyncobj.pickle.load(io.BytesIO(gadget))
    assert not (tmp_path / "executed").exists()


def test_the_names_we_rely_on_exist() -> None:
    overridden = ("applyLogEntries", "doApplyCommand", "parseChangeClusterRequest", "loadDumpFile")
    for name in (*overridden, "onMessageReceived", "onBecomeLeader"):
        private = f"_SyncObj__{name}"
        assert getattr(Replica, private) is not getattr(SyncObj, private)
    assert hasattr(SyncObj, "_SyncObj__setState")
    assert "_SyncObj__raftMatchIndex" in SyncObj._SyncObj__onBecomeLeader.__code__.co_names


@pytest.mark.thorough("it tries many generated examples")
@given(st.binary(max_size=200))
def test_any_bytes_are_a_message_or_refused(body: bytes) -> None:
    try:
        message = raft_messages.decode(body)
    except ValueError:
        return
    assert raft_messages.decode(raft_messages.encode(message)) == message
