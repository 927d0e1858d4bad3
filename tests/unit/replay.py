"""Replays a sample of a state directory, and makes a fingerprint of each field of the states that it passes through.

The file also runs as a program with the source of a release:

    python tests/unit/replay.py SAMPLE.tar.xz FOLDER
"""

import json
import sys
import tarfile
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from hashlib import sha256
from pathlib import Path

import gale
from gale.core.apply import apply
from gale.raft.disk import Disk
from gale.raft.journal import Journal

try:
    from gale.core.state.cluster_state import ClusterState
except ModuleNotFoundError:  # Up to 0.7.0, gale.core.state is a module.
    from gale.core.state import ClusterState

OLDEST = gale.__version__.startswith("0.2.")
if OLDEST:
    from gale.rpc.codec import decode, encode
    from gale.rpc.snapshot_codec import SnapshotReader
else:
    from gale.codec.commands import decode, encode
    from gale.codec.snapshot import SnapshotReader

SENTENCES = ("cause", "summary")  # These fields are for people, and a release may reword them.


def replayed(sample: Path, folder: Path) -> Iterator[ClusterState]:
    """Yield the state of the sample's snapshot, and the state after each later command."""
    with tarfile.open(sample) as archive:
        # Debian 12 has no such filter, and Debian 13 asks for one.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    state, applied = ClusterState(), 0
    if (snapshot := folder / "lb-1/snapshot").exists():
        reader = SnapshotReader()
        reader.feed(snapshot.read_bytes())
        state, _, (_, applied, _) = reader.finish()
    journal = Journal(Disk(folder / "lb-1"))
    entries = journal[:]
    journal._destroy()
    yield state
    for entry, index, term in entries:
        if index > applied and entry[0] == 0:
            proposal = decode(entry[1:])
            assert encode(proposal) == entry[1:]
            state, _ = apply(state, proposal, index) if OLDEST else apply(state, proposal, index, term)
            yield state


def fingerprints(sample: Path, folder: Path) -> dict[str, str]:
    """Return a hash for each field of the state that the log sets. It covers the field's value after every command."""
    found: dict[str, str] = {}
    known: dict[int, tuple[object, str]] = {}

    def hashed(value: object) -> str:
        if id(value) not in known:
            known[id(value)] = value, sha256(repr(content(value)).encode()).hexdigest()[:12]
        return known[id(value)][1]

    def content(value: object) -> object:
        if is_dataclass(value):
            return sorted((name, hashed(item)) for name, item in set_fields(value).items())
        if isinstance(value, Mapping):
            return sorted((key, hashed(item)) for key, item in value.items())
        if isinstance(value, tuple) and len(value) == 1 and type(value[0]).__name__ == "ClientBan":
            return content(value[0])  # 0.4.0 keeps one ban for a network, and later versions one for each owner
        if isinstance(value, tuple):
            return [hashed(item) for item in value]
        return sorted(value) if isinstance(value, frozenset) else value

    for state in replayed(sample, folder):
        for name, value in set_fields(state).items():
            found[name] = hashed(found.get(name, "") + hashed(value))
    return found


def set_fields(value: object) -> dict[str, object]:
    """Return the fields that differ from their defaults. A field that a later release adds is then left out."""

    def default(field: Field) -> object:
        return field.default if field.default_factory is MISSING else field.default_factory()

    return {
        field.name: getattr(value, field.name)
        for field in fields(value)
        if field.compare and field.name not in SENTENCES and getattr(value, field.name) != default(field)
    }


if __name__ == "__main__":
    json.dump(fingerprints(Path(sys.argv[1]), Path(sys.argv[2])), sys.stdout)
