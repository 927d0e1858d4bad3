"""Measures how long open connections stall when a floating address moves, with the same faults as the tests."""

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from e2e.faults.floating import ctl, holder, is_leader, under_flows, wait_for_holder
from e2e.faults.helpers import others
from e2e.tools.faults import HostFaults
from e2e.waiting import until
from gale.lab.cluster import Lab
from gale.lab.options import LabOptions

FLOWS = {True: 100, False: 1_000}  # The key is `quick`.
DEATHS = {True: 1, False: 3}
WATCHED_S = 2.0
FOLLOWER_DIES, LEADER_DIES = "the holder's machine dies", "the same when it was the leader too"
WAIT, BROKEN = "longest wait, s", "broken connections"


def move(lab: Lab, to: str) -> None:
    """Move the floating address to a load balancer, and wait until it holds it."""
    address = lab.topology.endpoints[0].partition(":")[0]

    def missing() -> str | None:
        ctl(lab, to, "address", "move", address, str(lab.topology.instance(to).private))
        return None if holder(lab) == to else f"{to} to hold the address"

    until(missing, within_s=30)


def holding(lab: Lab, as_leader: bool) -> str:
    """Make the leader, or else a follower, hold the floating address, and return its name."""
    first = wait_for_holder(lab)
    name = next(candidate for candidate in (first, *others(lab, first)) if is_leader(lab, candidate) == as_leader)
    if name != first:
        move(lab, name)
    return name


def measure(lab: Lab, quick: bool) -> Iterator[tuple[str, float, int]]:
    """Cause each event under open connections, and yield its name, the longest stall and the broken connections."""
    faults = HostFaults(lab)
    dead: list[str] = []

    def kill(*names: str, machine: bool = True) -> None:
        for name in names:
            if machine:
                faults.isolate(name)
            lab.kill(name)
            dead.append(name)

    events: list[tuple[str, Callable[[str], None]]] = [
        ("an operator moves the address", lambda name: move(lab, others(lab, name)[0])),
        ("the holder's gale-lb is killed, and its machine forwards", lambda name: kill(name, machine=False)),
        ("the holder's public cable is pulled", lambda name: faults.unplug(name, "public")),
        *[(FOLLOWER_DIES, kill), (LEADER_DIES, kill)] * DEATHS[quick],
        ("two of three load balancers die", lambda name: kill(name, others(lab, name)[0])),
    ]
    for event, cause in events:
        faults.repair()
        while dead:
            lab.start(dead.pop())
        lab.wait_routing(60)
        name = holding(lab, as_leader=event == LEADER_DIES)
        with under_flows(lab, FLOWS[quick], answer_within_s=20) as scene:
            cause(name)
            time.sleep(WATCHED_S)
        yield event, scene.longest_s(), scene.broken


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Cause each event once, with 100 connections.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    results: dict[str, dict[str, float]] = {}
    lab = Lab("gale-failover")
    lab.down()
    try:
        lab.up(LabOptions(nodes=2, floating=True, checks_timeout="5s"))
        for event, wait_s, broken in measure(lab, quick):
            print(f"{event}: {wait_s:.2f} s, {broken} broken", flush=True)
            row = results.get(event, {WAIT: 0, BROKEN: 0, "tries": 0})
            results[event] = {
                WAIT: max(row[WAIT], round(wait_s, 2)),
                BROKEN: row[BROKEN] + broken,
                "tries": row["tries"] + 1,
            }
    finally:
        lab.down()
    if file:
        file.write_text(json.dumps({"results": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
