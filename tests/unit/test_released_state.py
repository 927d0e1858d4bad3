"""Hashes, bytes and states as the releases make them. Load balancers of several versions share one log."""

import tarfile
from hashlib import sha256
from pathlib import Path

import pytest

from gale.codec.commands import decode, encode
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core import commands as c
from gale.core.apply import apply
from gale.core.state import ClusterState, NodeInfo
from gale.raft.disk import Disk
from gale.raft.journal import Journal
from tests.unit.strategies import OTHER, PLAIN, proposed

SAMPLES = Path(__file__).parent / "samples"


def digest(*pieces: bytes) -> str:
    return sha256(b"".join(pieces)).hexdigest()[:16]


def test_hashes_of_configurations() -> None:
    assert (PLAIN.hash, OTHER.hash) == ("6330b480459c17d9", "a739c8b1a1b8139c")


def test_bytes_of_every_command() -> None:
    given, node = c.Given("anna", "why"), NodeInfo("a", "10.1.0.1", 2, ("mail",), 3, "fd00::1", True, True, True)
    commands: list[c.Command] = [
        c.Report(1, "lb", (c.Passed(node, 2), c.Missed("a"), c.NotServing("b"), c.Goodbye(""))),
        *(c.Announce(1, "lb", "api", "0.3.0", shared, True, True, ("lb",)) for shared in (PLAIN, OTHER)),
        *(c.SetAlive(1, "lb", True), c.LiftBans(1), c.SlowStart(1), c.Barrier(1), c.ShareSecret(1, b"s")),
        *(c.Drain(1, "a", True, given), c.Ban(1, "a", 5), c.Unban(1, "a"), c.SetWeight(1, "a", 2), c.HandOver(1)),
        *(c.Noted(1, "a", "b", "c", "d"), c.Assign(1, "a", 2, "lb", 3, True, "c"), c.Release(1, "lb", "a", 2)),
        *(c.MoveAddress(1, "a", "lb"), c.DrainLoadBalancer(1, "lb", True, given)),
        *(c.Admit(1, "a", "k", "10.1.0.1"), c.Rekey(1, "a", "k", True), c.Expel(1, "a", given)),
    ]
    assert digest(*(encode(proposed(command, 1)) for command in commands)) == "99940e207b8a6fcf"


def opened(commit: str, folder: Path) -> ClusterState:
    """The state of a directory that this release wrote."""
    with tarfile.open(SAMPLES / f"state-{commit}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12 has none, and 13 asks for one
        archive.extractall(folder)
    state, applied = ClusterState(), 0
    if (snapshot := folder / "lb-1/snapshot").exists():
        reader = SnapshotReader()
        reader.feed(snapshot.read_bytes())
        state, _, (_, applied, _) = reader.finish()
    journal = Journal(Disk(folder / "lb-1"))
    for entry, index, term in journal[:]:
        if index > applied and entry[0] == 0:
            proposal = decode(entry[1:])
            assert encode(proposal) == entry[1:]
            state, _ = apply(state, proposal, index, term)
    journal._destroy()
    return state


@pytest.mark.parametrize(("commit", "expected"), [("dfab0e4", "02d286bb8e2977f4"), ("b15b232", "9b335b0b2dccaf87")])
def test_a_state_directory_gives_the_state_that_version_0_3_makes(commit: str, expected: str, tmp_path: Path) -> None:
    state = opened(commit, tmp_path)
    assert state.nodes
    assert digest(*encode_snapshot(state, (b"", 1, 1), (b"", 2, 1))) == expected
