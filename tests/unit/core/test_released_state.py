"""Tests that hashes, bytes and states equal those of the releases, because several versions share one log."""

import json
import os
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from gale.codec.backup import unpack_backup
from gale.codec.commands import encode
from gale.codec.snapshot import encode_snapshot
from gale.codec.verdicts import decode_verdicts
from gale.core.flows.connection_log import RECORD, decoded_batch, stored_batches
from gale.core.private_state import private_copy
from gale.core.state import commands as c
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.steps import at_once
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.changes.openings import served_interfaces
from tests.support.released import COMMITS, unpack
from tests.unit import replay
from tests.unit.strategies import OTHER, PLAIN, proposed

SAMPLES = Path(__file__).parents[1] / "samples"
# The samples "state-" were written by running load balancers. The samples "log-" have about 600 random commands, which
# the release encoded. In those since 0.6.0, first two and then three load balancers disagree about their nodes. That
# of 0.8.0 adds backups, and verdicts that were reached without a quorum. That of 0.9.0 is drawn from strategies.py. The
# fingerprints are what replay.py prints with the source of that release.
FINGERPRINTS = json.loads((SAMPLES / "fingerprints.json").read_text())


def digest(*pieces: bytes) -> str:
    return sha256(b"".join(pieces)).hexdigest()[:16]


def test_hashes_of_configurations() -> None:
    assert (PLAIN.hash, OTHER.hash) == ("6330b480459c17d9", "a739c8b1a1b8139c")


def test_bytes_of_every_command() -> None:
    given, node = c.AuditInfo("anna", "why"), NodeInfo("a", "10.1.0.1", 2, ("mail",), 3, "fd00::1", True, True, True)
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


@pytest.mark.thorough("it replays long logs")
@pytest.mark.parametrize(("commit", "expected"), [("dfab0e4", "02d286bb8e2977f4"), ("b15b232", "9b335b0b2dccaf87")])
def test_a_state_directory_gives_the_state_that_version_0_3_makes(commit: str, expected: str, tmp_path: Path) -> None:
    *_, state = replay.replayed(SAMPLES / f"state-{commit}.tar.xz", tmp_path)
    assert state.nodes
    assert digest(*encode_snapshot(state, (b"", 1, 1), (b"", 2, 1))) == expected


@pytest.mark.thorough("it replays long logs")
@pytest.mark.parametrize("sample", FINGERPRINTS)
def test_the_log_of_a_release_replays_to_the_states_that_the_release_reached(sample: str, tmp_path: Path) -> None:
    """A failure names the fields of the state that an old command now changes differently. Replicas of two versions
    would then diverge. Let the new rule apply only when every load balancer is new enough (gale/core/versions.py)."""
    assert replay.fingerprints(SAMPLES / f"{sample}.tar.xz", tmp_path) == FINGERPRINTS[sample]


def test_the_other_files_of_version_0_5_open_whole(tmp_path: Path) -> None:
    *_, state = replay.replayed(SAMPLES / "state-10c1a33e.tar.xz", tmp_path)
    backup = at_once(unpack_backup((tmp_path / "sample.backup").read_bytes()))
    assert (backup.origin.version, len(backup.state.bans)) == ("0.5.0", 2)
    assert list(backup.state.shared.by_name) == ["default", "shop", "cache", "db"]
    assert backup.state.shared.digest == state.shared.digest
    assert [list(version.shared.by_name) for version in LoadedFiles(tmp_path / "lb-0").versions] == [["default"]]
    batches = stored_batches((tmp_path / "lb-0/connections/0000000001.log").read_bytes())
    assert sum(len(decoded_batch(stored).records) // RECORD.size for _, stored in batches) == 3


def test_the_other_files_of_version_0_9_open_whole(tmp_path: Path) -> None:
    *_, state = replay.replayed(SAMPLES / "state-7003174a.tar.xz", tmp_path)
    backup = at_once(unpack_backup((tmp_path / "sample.backup").read_bytes()))
    assert (backup.origin.version, len(backup.state.bans), len(backup.state.shared.services)) == ("0.9.0", 6, 10)
    assert backup.state.shared.digest == state.shared.digest
    banned, drained, heavy = (backup.state.nodes[f"node-{number}"] for number in range(3))
    assert (banned.phase, drained.drained, heavy.ordered_weight) == (Phase.BANNED, True, 7)
    assert [list(version.shared.by_name) for version in LoadedFiles(tmp_path / "lb-0").versions] == [["default"]] * 2
    logs = [stored_batches(file.read_bytes()) for file in sorted((tmp_path / "lb-0/connections").iterdir())]
    assert [sum(len(decoded_batch(stored).records) // RECORD.size for _, stored in log) for log in logs] == [3, 1]


@pytest.mark.parametrize(("version", "tables"), [("0.8.0", 7), ("0.9.0", 9)])
def test_the_verdicts_of_a_release_open_whole(version: str, tables: int, tmp_path: Path) -> None:
    """lb-0 wrote them after it had lost the quorum, and node-2 had left."""
    *_, state = replay.replayed(SAMPLES / f"state-{COMMITS[version]}.tar.xz", tmp_path)
    report = decode_verdicts((tmp_path / "lb-0/verdicts").read_bytes(), state)
    assert (len(report.nodes), len(report.tables), len(report.events)) == (1, tables, 2)
    private = at_once(private_copy(state, report))
    assert (state.nodes["node-2"].phase, private.nodes["node-2"].phase) == (Phase.ROUTING, Phase.LEFT)


@pytest.mark.release
@pytest.mark.parametrize("sample", FINGERPRINTS)
def test_the_fingerprints_are_those_of_the_releases(sample: str, tmp_path: Path) -> None:
    unpack(tmp_path, next(version for version, commit in COMMITS.items() if sample.endswith(commit)))
    command = [sys.executable, replay.__file__, SAMPLES / f"{sample}.tar.xz", tmp_path / "state"]
    printed = subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(tmp_path)})
    assert json.loads(printed) == FINGERPRINTS[sample]


def test_the_stored_interfaces_open_whole() -> None:
    assert served_interfaces(SAMPLES / "interfaces-format-1") == ("eth0", "eth1")
