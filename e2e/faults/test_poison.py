"""Tests that the cluster survives an entry in the Raft log that is not a valid command."""

import subprocess
import sys
import time

import pytest

from e2e.faults.results import Results, as_text
from gale.codec import raft_messages
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from tests.support import helpers
from tests.support.clients import run_operators
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release


NAMES = ("lb-0", "lb-1", "lb-2")
NEXT_COMMIT_S = 0.1


@pytest.mark.discards
def test_an_invalid_command_is_skipped_by_all_load_balancers(lab: Lab, results: Results, long: bool) -> None:
    """gale cannot create such an entry, so the test stops lb-2 and poses as it, from its address."""
    hello = helpers.hello_frame(lab, "lb-2", "lb-0").hex()
    lab.stop("lb-2")
    poison = raft_messages.encode({"type": "apply_command", "command": b"\0" + b"\xff poison"})
    with lab.watch(0.1, local=True) as watch:
        rest = helpers.servers(lab, ["lb-0", "lb-1"])
        helpers.wait_caught_up(watch, rest, within_s=10)
        leading = helpers.leader(lab, watch, among=["lb-0", "lb-1"])
        at = f"{lab.topology.instance(leading).private}:{helpers.RAFT_PORT}"
        command = [sys.executable, "-P", str(helpers.ATTACKS), "--kind=say", f"--at={at}", f"--hello={hello}"]
        with run_operators(lab, ["node-1"], names=[leading], interval_s=0.01) as calls:
            until(lambda: helpers.missing_commit(calls), within_s=STARTS_WITHIN_S)
            namespace = lab.topology.instance("lb-2").namespace
            began_s = time.monotonic()
            subprocess.run(
                namespace_command(namespace, [*command, f"--frames={poison.hex()}", "--seconds=1"]),
                timeout=WAIT_S,
                check=True,
            )
            until(lambda: None if skipped(lab, "lb-0") and skipped(lab, "lb-1") else "the poison", within_s=10)
            skipped_s = time.monotonic()
            until(lambda: helpers.missing_commit(calls, skipped_s), within_s=10)
            time.sleep(0.3)
        met = [call for call in calls.all if call.ended_s >= began_s]
        failed = sum(call.error is not None for call in met)
        percent, gap_s = (100, max(call.took_s for call in met)) if long else helpers.latency_s([o.took_s for o in met])
        lab.start("lb-2")
        helpers.wait_caught_up(watch, lab.servers, within_s=STARTS_WITHIN_S)
    counts = {name: skipped(lab, name) for name in NAMES}
    results.check(
        "poison command",
        "an entry that is no command, from a peer that poses as a load balancer",
        f"each skips it once, next commits ≤ {1000 * NEXT_COMMIT_S:.0f} ms (p{percent}), 0 fail",
        f"entries skipped: {as_text(counts)}; p{percent} {1000 * gap_s:.0f} ms of {len(met)} commits, {failed} failed",
        set(counts.values()) == {1} and results.in_time(gap_s <= NEXT_COMMIT_S) and not failed,
    )


def skipped(lab: Lab, name: str) -> int:
    return lab.log(name).count("could not be applied, so every load balancer skips it")
