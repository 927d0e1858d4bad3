"""Sends hostile data to every port of a load balancer, and tests that no code runs and commands still commit."""

import resource
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.faults.results import Results, as_text
from gale.codec import raft_messages
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.attacker import PORTS, Attacker, hello_frame
from tests.support.clients import run_operators
from tests.support.labs import CLUSTER
from tests.support.startup import restart
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = CLUSTER
MAX_GROWTH = 64 << 20
RECOVERS_WITHIN_S = 3.0
OFFERED_PER_S = 50_000
FLOODED_P99_S = 0.050
DESCRIPTORS = 256
NEXT_COMMIT_S = 0.1


@pytest.fixture
def attacker(lab: Lab, tmp_path: Path, long: bool) -> Iterator[Attacker]:
    attacker = Attacker(lab, "lb-0", tmp_path / "executed", long)
    yield attacker
    attacker.finish(within_s=1)


def children(lab: Lab, name: str) -> list[str]:
    """Return the command lines of the running child processes of a gale-lb."""
    pid = lab.running(name)["lb"].pid
    files = (Path("/proc") / str(pid) / "task").glob("*/children")
    pids = [child for file in files for child in file.read_text().split()]
    return [(Path("/proc") / child / "cmdline").read_text().replace("\0", " ") for child in pids]


def check_attack(lab: Lab, results: Results, attacker: Attacker, what: str, attack: Callable[[], None]) -> None:
    """Keep commands running through the target during an attack, and check its effects against the limits."""
    target = attacker.target
    lab.stop("node-2")  # Commands about a stopped node move no slots, so each is just one commit.
    _, first_term = helpers.settle(lab, within_s=10)
    with run_operators(lab, ["node-2"], names=[target], interval_s=0.01, keep=True) as calls:
        until(lambda: None if len(calls.done()) >= 10 else "ten commands", within_s=STARTS_WITHIN_S)
        before = helpers.usage(lab, target)
        attack()
        connected = attacker.finish(within_s=1_200)["connected"]
        recovered_s, term = helpers.settle(lab, within_s=10)
    growth = helpers.usage(lab, target).resident - before.resident
    failed = sum(call.error is not None for call in calls.all)
    executed = attacker.canary.exists() or bool(children(lab, target))
    lab.check_running(target)
    results.check(
        "hostile bytes",
        f"{what}: {connected} connections",
        f"no code runs, memory grows ≤ 64 MiB, no command fails, no term change,"
        f" healthy within {RECOVERS_WITHIN_S:g} s",
        f"{'CODE' if executed else 'no code'} ran, memory {growth / (1 << 20):+.0f} MiB,"
        f" {failed} of {len(calls.all)} commands failed,"
        f" term {first_term} before, {term} after, healthy after {recovered_s:.1f} s",
        not executed
        and growth <= MAX_GROWTH
        and not failed
        and results.in_time(term == first_term)  # A leader also loses its role when the machine stalls.
        and results.in_time(recovered_s <= RECOVERS_WITHIN_S),
    )


def test_random_bytes_and_known_gadgets_do_nothing(lab: Lab, results: Results, long: bool, attacker: Attacker) -> None:
    count = 20_000 if long else 1_000
    what = f"a stranger at every port at once, {count} random messages each and pickled code"
    check_attack(lab, results, attacker, what, partial(attacker.send_random_bytes, count))


def test_garbage_from_a_listed_address_does_nothing(lab: Lab, results: Results, long: bool, attacker: Attacker) -> None:
    with lab.watch(0.1, local=True) as watch:
        follower = "lb-1" if helpers.leader(lab, watch) == "lb-2" else "lb-2"
    attack = partial(attacker.send_garbage_as, follower, 20_000 if long else 300)
    check_attack(lab, results, attacker, "raft port, from a listed address", attack)


def test_huge_frames_and_slow_clients_do_nothing(lab: Lab, results: Results, long: bool, attacker: Attacker) -> None:
    seconds = 20 if long else 3
    what = f"64 MiB frames, and 100 slow connections for {seconds} s, at every port at once"
    check_attack(lab, results, attacker, what, partial(attacker.hold_connections, seconds))


def test_a_load_balancer_recovers_from_running_out_of_file_descriptors(
    lab: Lab, results: Results, long: bool, attacker: Attacker
) -> None:
    """While all descriptors are in use, new connections may fail, even an operator's. Existing ones must continue."""
    seconds, count = (20, 700) if long else (3, 300)
    restart(lab, "lb-0")
    resource.prlimit(lab.running("lb-0")["lb"].pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    with lab.watch(0.1, local=True) as watch:
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
        term = max(report.status["term"] for report in watch.last_reply.values() if report.status)
        with (
            run_operators(lab, ["node-1"], names=["lb-1"], interval_s=0.02) as calls,
            helpers.under_load(lab, "lb-0", long) as load,
        ):
            calls.wait_for_commit()
            before = helpers.usage(lab, "lb-0")
            for port in PORTS.values():
                attacker.start(lab.topology.switch_namespace, port, "silence", count=count, seconds=seconds)
            connected = attacker.finish(within_s=120)["connected"]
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


def test_a_flood_of_checks_harms_no_other_node(lab: Lab, results: Results, long: bool, attacker: Attacker) -> None:
    seconds, target = 20 if long else 3, attacker.target
    lab.stop("node-1")  # Commands about a stopped node move no slots, so each is just one commit.
    with lab.watch(0.1) as watch, run_operators(lab, ["node-1"], names=[target], interval_s=0.05, keep=True) as calls:
        until(lambda: None if len(calls.done()) > 5 else "orders", within_s=10)
        before, began_s = helpers.usage(lab, target), time.monotonic()
        namespace = lab.topology.instance("node-2").namespace
        attacker.start(namespace, PORTS["checks"], "flood", seconds=seconds, rate=OFFERED_PER_S, name="node-2")
        sent = attacker.finish(seconds + WAIT_S)["sent"] / seconds
        after = helpers.usage(lab, target)
        lost = helpers.removed_nodes(watch, began_s, {"node-0"})
        percent, latency_s = helpers.latency_s([call.took_s for call in calls.all if call.began_s >= began_s])
        failed = [call for call in calls.all if call.error]
    cores = (after.cpu_s - before.cpu_s) / (after.at_s - before.at_s)
    results.check(
        "flood of checks",
        f"{OFFERED_PER_S}/s offered from one node for {seconds} s, {sent:.0f}/s accepted",
        f"0 other nodes removed, ≤ 1 core, commands take p{percent} ≤ {1000 * FLOODED_P99_S:.0f} ms",
        f"removed: {sorted(lost) or 'none'}; {cores:.2f} cores; commands take p{percent} {1000 * latency_s:.1f} ms,"
        f" {len(failed)} failed",
        not lost and cores <= 1.0 and results.in_time(latency_s <= FLOODED_P99_S) and not failed,
    )


@pytest.mark.discards
def test_an_invalid_command_is_skipped_by_all_load_balancers(
    lab: Lab, results: Results, long: bool, attacker: Attacker
) -> None:
    """gale cannot create such an entry, so the test stops lb-2 and poses as it, from its address."""
    hello = hello_frame(lab, "lb-2", "lb-0").hex()
    lab.stop("lb-2")
    poison = raft_messages.encode({"type": "apply_command", "command": b"\0" + b"\xff poison"})
    with lab.watch(0.1, local=True) as watch:
        rest = helpers.servers(lab, ["lb-0", "lb-1"])
        helpers.wait_caught_up(watch, rest, within_s=10)
        attacker.target = leading = helpers.leader(lab, watch, among=["lb-0", "lb-1"])
        with run_operators(lab, ["node-1"], names=[leading], interval_s=0.01) as calls:
            calls.wait_for_commit()
            namespace = lab.topology.instance("lb-2").namespace
            began_s = time.monotonic()
            attacker.start(namespace, PORTS["raft"], "say", hello=hello, frames=poison.hex(), seconds=1)
            attacker.finish(WAIT_S)
            until(lambda: None if skipped(lab, "lb-0") and skipped(lab, "lb-1") else "the poison", within_s=10)
            calls.wait_for_commit(time.monotonic(), within_s=10)
            time.sleep(0.3)
        met = [call for call in calls.all if call.ended_s >= began_s]
        failed = sum(call.error is not None for call in met)
        percent, gap_s = (100, max(call.took_s for call in met)) if long else helpers.latency_s([o.took_s for o in met])
        lab.start("lb-2")
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
    counts = {lb.name: skipped(lab, lb.name) for lb in lab.topology.lbs}
    results.check(
        "poison command",
        "an entry that is no command, from a peer that poses as a load balancer",
        f"each skips it once, next commits ≤ {1000 * NEXT_COMMIT_S:.0f} ms (p{percent}), 0 fail",
        f"entries skipped: {as_text(counts)}; p{percent} {1000 * gap_s:.0f} ms of {len(met)} commits, {failed} failed",
        set(counts.values()) == {1} and results.in_time(gap_s <= NEXT_COMMIT_S) and not failed,
    )


def skipped(lab: Lab, name: str) -> int:
    return lab.log(name).count("could not be applied, so every load balancer skips it")
