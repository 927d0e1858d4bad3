"""Sends hostile data to every port of a load balancer, and tests that no code runs and commands still commit.

bench/floods.py measures how long the commands take meanwhile.
"""

import json
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from tests.support import helpers
from tests.support.attacker import PORTS, Attacker, nice
from tests.support.clients import OperatorFeed, run_operators
from tests.support.labs import CLUSTER
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = CLUSTER
MAX_GROWTH = 64 << 20
RECOVERS_WITHIN_S = 3.0
OFFERED_PER_S = 50_000
FLOODED_P99_S = 0.050
DESCRIPTORS = 256


@dataclass(slots=True)
class Baseline:
    """A Baseline is a load balancer's state before an attack, together with the commands that run during it."""

    before: helpers.Usage
    term: int
    calls: OperatorFeed


@contextmanager
def attacked(lab: Lab, tmp_path: Path, target: str, long: bool) -> Iterator[tuple[Attacker, Baseline]]:
    """Keep commands running through the target, and yield an attacker and the state before the attack."""
    attacker = Attacker(lab, target, tmp_path / "executed", long)
    lab.stop("node-2")  # Commands about a stopped node move no slots, so each is just one commit.
    with lab.watch(0.2, local=True) as watch:
        helpers.wait_caught_up(watch, lab.servers, within_s=10)
        term = max(report.status["term"] for report in watch.last_reply.values() if report.status)
    with (
        run_operators(lab, ["node-2"], names=[target], interval_s=0.01, keep=True) as calls,
    ):
        until(lambda: None if len(calls.done()) >= 10 else "ten orders", within_s=STARTS_WITHIN_S)
        baseline = Baseline(helpers.usage(lab, target), term, calls)
        try:
            yield attacker, baseline
        finally:
            attacker.finish(within_s=1)


def check(lab: Lab, results: Results, what: str, attacker: Attacker, baseline: Baseline, connected: int) -> None:
    """Record the effects of a finished attack, and check them against the limits."""
    target = attacker.target
    with lab.watch(0.1, local=True) as watch:
        recovered_s = helpers.wait_caught_up(watch, lab.servers, within_s=10)
        term = max(report.status["term"] for report in watch.last_reply.values() if report.status)
    growth = helpers.usage(lab, target).resident - baseline.before.resident
    failed = sum(call.error is not None for call in baseline.calls.all)
    executed = attacker.canary.exists() or bool(helpers.children(lab, target))
    lab.check_running(target)
    results.check(
        "hostile bytes",
        f"{what}: {connected} connections",
        f"no code runs, memory grows ≤ 64 MiB, no command fails, no term change,"
        f" healthy within {RECOVERS_WITHIN_S:g} s",
        f"{'CODE' if executed else 'no code'} ran, memory {growth / (1 << 20):+.0f} MiB,"
        f" {failed} of {len(baseline.calls.all)} commands failed,"
        f" term {baseline.term} before, {term} after, healthy after {recovered_s:.1f} s",
        not executed
        and growth <= MAX_GROWTH
        and not failed
        and results.in_time(term == baseline.term)  # A leader also loses its role when the machine stalls.
        and results.in_time(recovered_s <= RECOVERS_WITHIN_S),
    )


def test_random_bytes_and_every_known_gadget_do_nothing(lab: Lab, results: Results, long: bool, tmp_path: Path) -> None:
    count = 20_000 if long else 1_000
    with attacked(lab, tmp_path, "lb-0", long) as (attacker, baseline):
        attacker.send_random_bytes(count)
        connected = attacker.finish(within_s=1_200)
        what = f"a stranger at every port at once, {count} random messages each and pickled code"
        check(lab, results, what, attacker, baseline, connected)


def test_garbage_from_a_listed_address_does_nothing_either(
    lab: Lab, results: Results, long: bool, tmp_path: Path
) -> None:
    count = 20_000 if long else 300
    with lab.watch(0.1, local=True) as watch:
        follower = "lb-1" if helpers.leader(lab, watch) == "lb-2" else "lb-2"
    with attacked(lab, tmp_path, "lb-0", long) as (attacker, baseline):
        attacker.send_garbage_as(follower, count)
        connected = attacker.finish(within_s=600)
        check(lab, results, "raft port, from a listed address", attacker, baseline, connected)


def test_oversized_frames_and_slow_connections_do_nothing(
    lab: Lab, results: Results, long: bool, tmp_path: Path
) -> None:
    seconds = 20 if long else 3
    with attacked(lab, tmp_path, "lb-0", long) as (attacker, baseline):
        attacker.hold_connections(seconds)
        connected = attacker.finish(within_s=120)
        what = f"64 MiB frames, and 100 slow connections for {seconds} s, at every port at once"
        check(lab, results, what, attacker, baseline, connected)


def test_a_load_balancer_recovers_from_running_out_of_file_descriptors(
    lab: Lab, results: Results, long: bool, tmp_path: Path
) -> None:
    """While all descriptors are in use, new connections may fail, even an operator's. Existing ones must continue."""
    seconds, count = (20, 700) if long else (3, 300)
    lab.stop("lb-0")
    lab.start("lb-0")
    resource.prlimit(lab.running("lb-0")["lb"].pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    attacker = Attacker(lab, "lb-0", tmp_path / "executed", long)
    with lab.watch(0.1, local=True) as watch:
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
        term = max(report.status["term"] for report in watch.last_reply.values() if report.status)
        with (
            run_operators(lab, ["node-1"], names=["lb-1"], interval_s=0.02) as calls,
            helpers.under_load(lab, "lb-0", long) as load,
        ):
            until(lambda: None if calls.done() else "an order", within_s=STARTS_WITHIN_S)
            before = helpers.usage(lab, "lb-0")
            for port in PORTS.values():
                attacker.start(lab.topology.switch_namespace, port, "silence", count=count, seconds=seconds)
            connected = attacker.finish(within_s=120)
            ended_s = time.monotonic()
            until(lambda: helpers.missing_quorum(watch, lab.servers, ended_s), within_s=20)
            recovered_s = time.monotonic() - ended_s
            lab.kill("lb-1")
            lab.start("lb-1")
            started_s = time.monotonic()
            until(lambda: helpers.missing_quorum(watch, lab.servers, started_s), within_s=STARTS_WITHIN_S)
        after = max(report.status["term"] for report in watch.last_reply.values() if report.status)
    growth = helpers.usage(lab, "lb-0").resident - before.resident
    lab.check_running("lb-0")
    lab.stop("lb-0")  # The next test starts it again with the normal limit.
    results.check(
        "descriptors used up",
        f"RLIMIT_NOFILE {DESCRIPTORS}, {len(PORTS) * count:,} connections held for {seconds} s: {connected} in all",
        f"0 failed requests, memory grows ≤ 64 MiB, accepts again ≤ {RECOVERS_WITHIN_S:g} s after,"
        f" a peer that starts comes back",
        f"{load.failed} failed requests, memory {growth / (1 << 20):+.0f} MiB, accepts after {recovered_s:.1f} s,"
        f" the peer is back, term {term} before, {after} after",
        not load.failed and growth <= MAX_GROWTH and results.in_time(recovered_s <= RECOVERS_WITHIN_S),
    )


def test_a_flood_of_checks_harms_no_other_node(lab: Lab, results: Results, long: bool) -> None:
    seconds = 20 if long else 3
    target = "lb-0"
    at = f"{lab.topology.instance(target).private}:7070"
    command = [
        *nice(long),
        sys.executable,
        "-P",
        str(helpers.ATTACKS),
        "--kind=flood",
        f"--at={at}",
        f"--seconds={seconds}",
    ]
    options = [f"--rate={OFFERED_PER_S}", "--name=node-2"]
    lab.stop("node-1")  # Commands about a stopped node move no slots, so each is just one commit.
    with lab.watch(0.1) as watch, run_operators(lab, ["node-1"], names=[target], interval_s=0.05, keep=True) as calls:
        until(lambda: None if len(calls.done()) > 5 else "orders", within_s=10)
        before, began_s = helpers.usage(lab, target), time.monotonic()
        namespace = lab.topology.instance("node-2").namespace
        flood = subprocess.run(
            namespace_command(namespace, [*command, *options]),
            capture_output=True,
            text=True,
            timeout=seconds + WAIT_S,
            check=True,
        )
        after = helpers.usage(lab, target)
        lost = helpers.removed_nodes(watch, began_s, {"node-0"})
        percent, latency_s = helpers.latency_s([call.took_s for call in calls.all if call.began_s >= began_s])
        failed = [call for call in calls.all if call.error]
    sent = json.loads(flood.stdout)["sent"] / seconds
    cores = (after.cpu_s - before.cpu_s) / (after.at_s - before.at_s)
    results.check(
        "flood of checks",
        f"{OFFERED_PER_S}/s offered from one node for {seconds} s, {sent:.0f}/s accepted",
        f"0 other nodes removed, ≤ 1 core, commands take p{percent} ≤ {1000 * FLOODED_P99_S:.0f} ms",
        f"removed: {sorted(lost) or 'none'}; {cores:.2f} cores; commands take p{percent} {1000 * latency_s:.1f} ms,"
        f" {len(failed)} failed",
        not lost and cores <= 1.0 and results.in_time(latency_s <= FLOODED_P99_S) and not failed,
    )
