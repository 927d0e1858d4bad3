"""Writes bench/results/faults.md from the latest run of each fault test: `python -m e2e.faults.page [FOLDER]`."""

import json
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path

from e2e.faults.results import LATEST, Row
from tests.support.about import RESULTS

HEAD = """\
# Faults

The fault tests break one thing at a time in a lab of real programs, mostly with three load balancers. Each row shows
what a test requires. gale has passed it, unless the row is marked as failed or slower.

A **request** goes from a client through gale to a node. A **command** is an operator's change, such as draining a node,
which a majority must commit. Commands are **linearizable** if there is one order of them that explains every response
that the operators got. Raft's **term** counts elections.

`make faults` runs the tests in their long form, which repeats each fault and enforces the required times. These are
upper limits, so plan with the [failover times](../../docs/PERFORMANCE.md#failover-times) instead. Each row is the
latest run of its test, which may have shared the machine with other tests, and may have been repeated alone after it
was too slow. `faults.json` in this folder has what each run observed.

The results are from:
"""
GROUPS = {
    "Floating addresses": {
        "failover": "The active load balancer fails or changes",
    },
    "Crashes and restarts": {
        "takeover": "gale-lb restarts under traffic, and takes over its programs in the kernel",
        "kill -9 of the leader under load": "The leader's gale-lb is killed under traffic",
        "degraded mode": "A node dies while there is no majority",
        "history under a nemesis": "Random crashes, pauses and network faults follow each other",
    },
    "Networks": {
        "partition of a follower": "A follower is cut off",
        "isolated leader with pending orders": "The leader is cut off with commands pending",
        "half-broken network": "Packets between load balancers are lost",
        "ICMP fragmentation needed, packet too big": "A link on the path has a small MTU",
    },
    "Disks and clocks": {
        "power cut": "All machines lose power during commands",
        "disk full, then freed": "Disks fill up, and are freed",
        "damage on the disk": "gale-lb starts with a damaged file",
        "clock jumps": "Clocks jump",
    },
    "Configuration": {
        "configuration differs, enforced": "One configuration differs, and equal ones are enforced",
        "rolling change": "The configuration changes by restarts",
        "membership": "The list of load balancers changes",
    },
    "Overload": {
        "modes": "Bulk transfers fill the wires",
        "descriptors used up": "Idle connections use up the file descriptors of gale-lb",
        "flood of checks": "A node sends far too many checks",
    },
    "Hostile peers": {
        "hostile bytes": "Garbage and pickled code arrive at the ports of gale-lb",
        "poison command": "Raft's log gets an invalid entry",
    },
}
"""This maps each group to its faults, and each fault's name in the tests to its heading on the page."""


def markdown(rows: Sequence[Row]) -> str:
    known = {fault for faults in GROUPS.values() for fault in faults}
    others = {row.fault: row.fault for row in rows if row.fault not in known}
    lines = [HEAD]
    for origin in dict.fromkeys(row.origin for row in rows):
        counts = Counter(_result(row) for row in rows if row.origin == origin)
        lines.append(f"- {origin}: {'; '.join(f'{count} {result}' for result, count in counts.items())}")
    for group, faults in (GROUPS | ({"Others": others} if others else {})).items():
        lines += ["", f"## {group}"]
        for fault, heading in faults.items():
            table = _table([row for row in rows if row.fault == fault])
            lines += ["", f"### {heading}", "", *(table or ["No result is stored for this test."])]
    return "\n".join([*lines, ""])


def _result(row: Row) -> str:
    if not row.held:
        return "**failed**"
    return "passed, but **slower**" if row.late else "passed"


def _table(rows: Iterable[Row]) -> list[str]:
    """Return the lines of a table with one row for each requirement, or none if there are no results."""
    cases: dict[str, list[str]] = {}
    for row in rows:
        mark = f" ({_result(row)})" if row.late or not row.held else ""
        cases.setdefault(row.bound, []).append(row.done + mark)
    lines = [f"| {'<br>'.join(done)} | {bound} |" for bound, done in cases.items()]
    return ["| cases | required |", "|---|---|", *lines] if lines else []


def read(files: Iterable[Path]) -> list[Row]:
    rows = [Row(**row) for file in files for row in json.loads(file.read_text())]
    return sorted(rows, key=lambda row: (row.fault, row.done))


def main() -> None:
    folder = Path(sys.argv[1]) if sys.argv[1:] else LATEST
    rows = read(folder.glob("*.json"))
    if not rows:
        sys.exit(f"{folder} has no results: run `make faults` first")
    (RESULTS / "faults.json").write_text(json.dumps(list(map(asdict, rows)), indent=1) + "\n")
    (RESULTS / "faults.md").write_text(markdown(rows))


if __name__ == "__main__":
    main()
