"""Tests load balancers whose disks lose power, fill up, or have damaged files."""

import random
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from e2e.faults.history import linearizable
from e2e.faults.results import Results
from gale_lab import view
from gale_lab.cluster import Lab
from tests.support import disks, helpers
from tests.support.clients import run_commands, run_operators
from tests.support.commands import gale
from tests.support.faults import HostFaults
from tests.support.operators import OperatorCall
from tests.support.waiting import until

pytestmark = pytest.mark.release


NAMES = ("lb-0", "lb-1", "lb-2")
WRITES_AGAIN_WITHIN_S = 5.0


@pytest.fixture(scope="module")
def can_mount() -> None:
    if reason := disks.can_mount():
        pytest.skip(f"this machine mounts no disks: {reason}")


def restart_on(lab: Lab, attach_disk: Callable[[str], None]) -> None:
    """Restart every load balancer on a different disk."""
    for name in NAMES:
        lab.stop(name)
        attach_disk(name)
        lab.start(name)
    helpers.settle(lab)


def cut_power_of_all(lab: Lab, faults: HostFaults, after_s: float, seed: int) -> tuple[list[OperatorCall], int]:
    """Cut the power of all three load balancers while operators send commands.

    Returns the operators' calls from before, during and after the cut, and the Raft term after it.
    """
    with run_operators(lab, ["node-1", "node-2"], clients=8, interval_s=0.01, reads=0.2, seed=seed) as calls:
        until(lambda: None if len(calls.done()) >= 100 else "orders", within_s=10)
        time.sleep(after_s)
        faults.cut_power(*NAMES)
        for name in NAMES:
            lab.start(name)
    _, term = helpers.settle(lab)
    reads = run_commands(lab, ["node-1", "node-2"], 4, clients=2, reads=1.0)
    assert len(reads.done()) == 8, reads.all
    return [*calls.all, *reads.all], term


@pytest.mark.discards
@pytest.mark.usefixtures("can_mount")
def test_acknowledged_commands_survive_a_power_cut_of_all_load_balancers(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    """All commands of all rounds form one history, which must explain what is read after the last cut."""
    rounds, rng = 12 if long else 1, random.Random(4)
    restart_on(lab, faults.use_own_disk)
    for name in ("node-1", "node-2"):
        lab.stop(name)  # Commands about a stopped node move no slots, so they finish quickly.
    history: list[OperatorCall] = []
    terms = [0]
    for number in range(rounds):
        calls, term = cut_power_of_all(lab, faults, rng.uniform(0, 0.5), seed=number)
        history += calls
        terms.append(term)
    lost = [node for node in ("node-1", "node-2") if not linearizable(history, node)]
    results.check(
        "power cut",
        f"ext4 shut down under all three at once, {rounds} times",
        "0 acknowledged commands lost, terms only grow",
        f"{sum(call.error is None for call in history)} commands acknowledged, not linearizable: {lost or 'none'},"
        f" terms {'grow' if terms == sorted(terms) else 'FELL'}",
        not lost and terms == sorted(terms),
    )


@pytest.mark.discards
@pytest.mark.usefixtures("can_mount")
def test_a_full_disk_stops_acknowledgements_and_nothing_else(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    restart_on(lab, lambda name: faults.use_small_disk(name, kilobytes=8_192))
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        with (
            helpers.under_load(lab, first, long) as load,
            run_operators(lab, ["node-1"], names=helpers.others(lab, first), clients=2, interval_s=0.05) as calls,
        ):
            calls.wait_for_commit(within_s=10)
            ballast = [faults.fill_disk(first)]
            full_s = time.monotonic()
            rest, private = helpers.servers(lab, helpers.others(lab, first)), lab.topology.instance(first).private
            until(lambda: view.missing_for_leader(watch.latest, rest, private), within_s=10)
            led_s = time.monotonic() - full_s
            calls.wait_for_commit(full_s + led_s, within_s=10)
            ballast += [faults.fill_disk(name) for name in NAMES if name != first]
            time.sleep(1)
            all_full_s = time.monotonic()
            time.sleep(2)
            acknowledged = len(calls.done(all_full_s))
            lab.check_running(*NAMES)
            for file in ballast:
                file.unlink()
            took_s = calls.wait_for_commit(time.monotonic(), within_s=30)
        helpers.wait_caught_up(watch, lab.servers, within_s=20)
    results.check(
        "disk full, then freed",
        "the leader's, then all three, 8 MiB tmpfs",
        f"another leads; no command acknowledged while all are full; 0 failed requests;"
        f" commits resume within {WRITES_AGAIN_WITHIN_S:g} s",
        f"another leads after {led_s:.1f} s, {acknowledged} acknowledged,"
        f" {load.failed} of {load.answered} requests failed, commits resume after {took_s:.2f} s",
        not acknowledged and not load.failed and results.in_time(took_s <= WRITES_AGAIN_WITHIN_S),
    )


def torn(file: Path) -> None:
    """Append a partial record, as if the power had failed in the middle of a write."""
    file.write_bytes(file.read_bytes() + file.read_bytes()[-200:-20])


def flipped(file: Path) -> None:
    """Flip one bit in the first record, which is followed by a lot of data that was synced."""
    content = bytearray(file.read_bytes())
    content[min(60, len(content) // 2)] ^= 1
    file.write_bytes(bytes(content))


def garbage(file: Path) -> None:
    file.write_bytes(random.Random(5).randbytes(4_000))


REFUSED, REPAIRED, FILLED = "refuses", "cuts the torn end off", "is filled by the others"
DAMAGES = [
    ("journal", torn, REPAIRED),
    ("journal", flipped, REFUSED),
    ("snapshot", garbage, FILLED),
]


def check_start_with_damage(lab: Lab, name: str, file: str, damage: Callable[[Path], None], expected: str) -> str:
    """Start a load balancer with a damaged file, and return what it did wrong, or "" if it behaved as expected."""
    lab.stop(name)
    before, wrong = len(lab.log(name)), ""
    damage(lab.store.state(name) / file)
    if expected == REFUSED:
        result = gale(lab, name, "lb", "--config", str(lab.store.config(name)))
        lines = result.stderr.strip().splitlines() or [""]
        is_explained = lines[-1].startswith("gale-lb: ") and file in lines[-1] and "aside" in lines[-1]
        wrong = "" if result.returncode == 1 and is_explained and "Traceback" not in result.stderr else result.stderr
        aside = lab.store.state(name).with_name(f"{name}.{time.monotonic_ns()}")
        aside.mkdir()
        for leftover in lab.store.state(name).iterdir():  # Follow the advice of the error message.
            if leftover.name in ("journal", "meta", "snapshot"):
                shutil.move(leftover, aside)
    lab.start(name)
    helpers.settle(lab)
    log = lab.log(name)[before:]
    if "Traceback" in log or (expected == REPAIRED and "removed an incomplete write" not in log):
        wrong = log
    return wrong


def test_a_damaged_file_is_reported_and_forwarding_continues(lab: Lab, results: Results) -> None:
    """This test uses the real program. tests/raft covers damage to every byte of every file."""
    name = "lb-2"
    wrong = {}
    with lab.traffic([lab.topology.endpoints[0], lab.topology.endpoints[1]], rate=200) as traffic:
        for file, damage, expected in DAMAGES:
            if words := check_start_with_damage(lab, name, file, damage, expected):
                wrong[f"{file} {damage.__name__}"] = words
    results.check(
        "damage on the disk",
        ", ".join(f"{file} {damage.__name__}" for file, damage, _ in DAMAGES),
        "the damage is named, one line that says what to do, exit code 1, no traceback; 0 failed requests",
        f"{len(DAMAGES) - len(wrong)} of {len(DAMAGES)} handled as required, wrong: {wrong or 'none'},"
        f" {traffic.final.total.failed} of {traffic.final.total.ok} requests failed",
        not wrong and not traffic.final.total.failed,
    )
