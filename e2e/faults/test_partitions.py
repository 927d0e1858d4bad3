"""Partitions the load balancers, and tests who may commit, what is acknowledged, and how soon all catch up.

Links are cut at the switch, so no machine sees a link go down. An isolated load balancer is queried on its own machine.
"""

import itertools
import time
from dataclasses import dataclass
from functools import partial

import pytest

from e2e.faults.results import Results
from gale_lab import view
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.clients import OperatorFeed, run_commands, run_operators
from tests.support.faults import HostFaults
from tests.support.waiting import until

REJOINS_WITHIN_S = 1.0
COMPACTED_AFTER = 5_500  # The log is compacted at 5,000 entries, so this many commands force a snapshot.


def isolate_follower(lab: Lab, faults: HostFaults, isolated_s: float) -> tuple[float, bool]:
    """Cut off a follower for a while. Return the seconds it needs to catch up, and whether leader and term stayed."""
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        (leader_server,) = helpers.servers(lab, [first])
        follower, other = helpers.others(lab, first)
        before = watch.last_reply[leader_server].status
        with lab.watch(0.02, inside=follower, local=True) as alone:
            helpers.own_status(alone)
            faults.cut(follower)
            with run_operators(lab, ["node-1"], names=[first, other], interval_s=0.5) as calls:
                time.sleep(isolated_s)
            assert not [call for call in calls.all if call.error], calls.all
            assert not helpers.own_status(alone)["quorum"]

            def behind() -> str | None:
                leader_status, follower_status = watch.last_reply[leader_server].status, helpers.own_status(alone)
                if not leader_status or not follower_status.get("quorum"):
                    return "it sees no quorum"
                applied = follower_status["applied_index"], leader_status["applied_index"]
                return None if applied[0] == applied[1] else f"it has applied {applied[0]} of {applied[1]}"

            faults.heal(follower)
            took_s = until(behind, within_s=40)
        time.sleep(0.5)
        after = watch.last_reply[leader_server].status
        return took_s, (after["leader"], after["term"]) == (before["leader"], before["term"])


@pytest.mark.release
def test_a_follower_catches_up_at_once_however_long_it_was_cut_off(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    isolated_s = 120 if long else 5  # After two minutes, TCP retransmits at its slowest pace.
    took_s, same = isolate_follower(lab, faults, isolated_s)
    results.check(
        "partition of a follower",
        f"cut off for {isolated_s} s",
        f"catches up within {REJOINS_WITHIN_S:g} s after the repair, leader and term unchanged",
        f"caught up after {took_s:.2f} s, leader and term {'unchanged' if same else 'CHANGED'}",
        results.in_time(took_s <= REJOINS_WITHIN_S and same),  # A leader also loses its role when the machine stalls.
    )


@dataclass(slots=True)
class Pending:
    """Pending counts an isolated leader's acknowledged commands, the false acknowledgements, and the snapshots."""

    acknowledged: int
    false: int
    snapshots: int


def isolate_leader_with_pending_commands(lab: Lab, faults: HostFaults, isolated_s: float, count: int) -> Pending:
    """Send commands about node-2 to an isolated leader, while the majority commits `count` commands about node-1."""
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        rest, private = helpers.others(lab, first), lab.topology.instance(first).private
        calls = run_commands(lab, ["node-2"], 3, inside=first, interval_s=0)
        drained = calls.all[-1].kind == "drain"
        faults.cut(first)
        cut_s = time.monotonic()
        with run_operators(lab, ["node-2"], inside=first, clients=3, count=2, interval_s=0, seed=int(cut_s)) as pending:
            until(partial(view.missing_for_leader, watch.latest, helpers.servers(lab, rest), private), within_s=5)
            snapshots = submit_commands(lab, rest, count)
            time.sleep(max(0.0, cut_s + isolated_s - time.monotonic()))
            faults.heal(first)
            helpers.wait_caught_up(watch, lab.servers, within_s=10)
            until(lambda: None if len(pending.all) == 6 else "an answer to all", within_s=15)
        reads = run_commands(lab, ["node-2"], 3, interval_s=0, reads=1.0)
    final = {read.drained for read in reads.all}
    assert (len(calls.done()), len(reads.done()), len(final)) == (3, 3, 1), (calls.all, reads.all)
    acknowledged = [call for call in pending.all if call.error is None]
    undecided = {call.kind == "drain" for call in pending.all if call.error}
    possible = {call.kind == "drain" for call in acknowledged} or {drained}
    return Pending(len(acknowledged), int(not final <= possible | undecided), snapshots)


def submit_commands(lab: Lab, names: list[str], count: int) -> int:
    """Send at least `count` commands, and return how many of these load balancers wrote a snapshot meanwhile."""
    files = [lab.store.state(name) / "snapshot" for name in names]

    def written() -> list[int]:
        return [file.stat().st_mtime_ns if file.exists() else 0 for file in files]

    before = written()
    with run_operators(lab, ["node-1"], names=names, clients=16, interval_s=0, keep=True) as calls:
        until(lambda: None if len(calls.all) >= count else f"{len(calls.all)} orders", within_s=120)
        assert len(calls.done()) > 0.99 * len(calls.all)
    time.sleep(0.2)
    return sum(old != new for old, new in zip(before, written(), strict=True))


@pytest.mark.release
def test_an_isolated_leader_acknowledges_nothing_that_it_could_not_commit(
    lab: Lab, faults: HostFaults, results: Results, long: bool
) -> None:
    """In the long form the majority compacts its log meanwhile, so the isolated one catches up from a snapshot."""
    isolated_s, count = (8, COMPACTED_AFTER) if long else (3, 100)
    lab.stop("node-1")  # Commands about a stopped node move no slots, so they finish quickly.
    rounds = [isolate_leader_with_pending_commands(lab, faults, isolated_s, count) for _ in range(3 if long else 1)]
    lost, acknowledged = sum(r.false for r in rounds), sum(r.acknowledged for r in rounds)
    results.check(
        "isolated leader with pending orders",
        f"cut off ≥ {isolated_s} s while the others commit {count} commands, rounds: {len(rounds)}",
        "no lost command is acknowledged" + ("; the majority compacts meanwhile" if long else ""),
        f"{lost} lost yet acknowledged, {acknowledged} of {6 * len(rounds)} pending commands acknowledged;"
        f" {sum(r.snapshots for r in rounds)} snapshots",
        not lost and (not long or all(r.snapshots for r in rounds)),
    )


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("one way is cut", marks=pytest.mark.long_form),
        "30 % are lost",
        pytest.param("two do not hear each other", marks=pytest.mark.long_form),
    ],
)
@pytest.mark.release
def test_partial_packet_loss_does_not_stop_commits(
    lab: Lab, faults: HostFaults, results: Results, long: bool, kind: str
) -> None:
    for_s = 60 if long else 5
    with lab.watch(0.05, local=True) as watch:
        first = helpers.leader(lab, watch)
        follower, other = helpers.others(lab, first)
        began_s = time.monotonic()
        match kind:
            case "one way is cut":
                faults.drop_packets(follower, first)
            case "30 % are lost":
                faults.drop_packets_among((first, follower, other), 30)
            case _:
                faults.partition([follower], [other])
        with run_operators(lab, ["node-1"], interval_s=0.1, clients=3) as calls:
            calls.wait_for_commit()
            first_s = time.monotonic()
            time.sleep(for_s)
        faults.end_packet_loss()
        changes = len(helpers.leaderships(watch, began_s)) - 1
        caught_up_s = helpers.wait_caught_up(watch, lab.servers, within_s=10)
    gap_s, done = longest_gap(calls, first_s, first_s + for_s), len(calls.done(first_s))
    results.check(
        "half-broken network",
        f"{kind}, {for_s} s",
        "≥ 1 commit a second, ≤ 3 leader changes",
        f"{done / for_s:.1f} commits a second, longest gap {gap_s:.2f} s, {changes} leader changes,"
        f" caught up {caught_up_s:.2f} s after the repair",
        results.in_time(done >= for_s and changes <= 3),
    )


def longest_gap(calls: OperatorFeed, begin_s: float, end_s: float) -> float:
    """Return the longest period in which no command was acknowledged."""
    times = [begin_s, *sorted(call.ended_s for call in calls.done() if call.ended_s < end_s), end_s]
    return max(after - before for before, after in itertools.pairwise(times))
