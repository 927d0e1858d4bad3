"""Tests the tools that inject faults into a lab. Those on real disks need root, and test_network.py cuts real links."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gale.errors import LabError
from gale_lab import mounts
from gale_lab.topology import Topology
from tests.support import disks, losses
from tests.support.wrk import WrkResult, parse

WRK = """\
Running 3600s test @ http://10.77.1.10:8080/
  2 threads and 32 connections
  5612 requests in 502.11ms, 411.03KB read
Requests/sec:  11176.93
"""
WRK_WITH_ERRORS = """\
  30 requests in 1.50m, 1.1KB read
  Socket errors: connect 1, read 20, write 300, timeout 4000
  Non-2xx or 3xx responses: 50000
"""


def test_the_output_of_wrk_is_parsed() -> None:
    result = parse(WRK)
    assert (result.requests, result.errors) == (5612, 0)
    assert result.rate == pytest.approx(11_177, abs=1)
    assert parse(WRK_WITH_ERRORS) == WrkResult(30, 90.0, 54_321)


@pytest.mark.parametrize("output", ["", "unable to connect to 127.0.0.1:1 Connection refused\n"])
def test_a_wrk_that_counted_nothing_is_an_error(output: str) -> None:
    with pytest.raises(LabError, match="wrk failed"):
        parse(output)


def test_loss_rules_start_from_an_empty_table_and_cover_each_direction_and_segment() -> None:
    topology = Topology("gale", 2, 1)
    lb, other = topology.lbs
    node = topology.node_instances[0]
    rules = losses.ruleset({(lb, other): 30, (lb, node): 100, (node, lb): 0}).splitlines()
    assert rules[:3] == ["add table bridge gale_lab", "delete table bridge gale_lab", "add table bridge gale_lab"]
    dropped = [rule.removeprefix("add rule bridge gale_lab way ") for rule in rules[4:]]
    assert dropped == [
        "ip saddr 10.77.1.10 ip daddr 10.77.1.11 numgen random mod 100 <= 29 drop",
        "ip saddr 10.77.2.10 ip daddr 10.77.2.11 numgen random mod 100 <= 29 drop",
        "ip saddr 10.77.2.10 ip daddr 10.77.2.100 numgen random mod 100 <= 99 drop",
    ]


def test_the_mounts_below_a_directory_are_found() -> None:
    mountinfo = (
        "23 28 0:21 / /proc rw - proc proc rw\n"
        "40 28 0:33 / /run/lab/state/lb-0 rw - tmpfs none rw\n"
        "41 40 7:0 / /run/lab/state/lb\\0401 rw - ext4 /dev/loop0 rw\n"
        "42 28 0:34 / /run/lab-2/state rw - tmpfs none rw\n"
    )
    assert mounts.mounts_below(Path("/run/lab"), mountinfo) == [
        Path("/run/lab/state/lb-0"),
        Path("/run/lab/state/lb 1"),
    ]


@pytest.fixture
def state(tmp_path: Path) -> Iterator[Path]:
    if reason := "mounts need root" if os.geteuid() else disks.can_mount():
        pytest.skip(reason)
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "journal").write_text("kept")
    yield directory
    mounts.unmount_below(directory)


def test_a_small_disk_keeps_its_files_and_stays_full_until_space_is_freed(state: Path) -> None:
    disks.move_to_tmpfs(state, 256)
    ballast = disks.fill(state)
    with pytest.raises(OSError, match="No space left"):
        (state / "meta").write_text("more")
    ballast.unlink()
    (state / "meta").write_text("more")
    assert (state / "journal").read_text() == "kept"


def test_a_power_cut_loses_only_unsynced_data(state: Path, tmp_path: Path) -> None:
    image = tmp_path / "image"
    disks.move_to_ext4(state, image)
    synced, unsynced = state / "synced", state / "unsynced"
    for file in (synced, unsynced):
        with file.open("w") as open_file:
            open_file.write("something")
            open_file.flush()
            if file is synced:
                os.fsync(open_file.fileno())
    time.sleep(0.01)
    disks.cut_power(state)
    with pytest.raises(OSError, match="error"):
        (state / "late").write_text("too late")
    disks.restore_power(state, image)
    assert synced.read_text() == "something"
    assert not unsynced.exists() or unsynced.read_text() == ""
    assert (state / "journal").read_text() in ("kept", "")  # The copy onto the new disk is not synced.
