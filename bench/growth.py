"""Compares the packet path's speed with that of another revision. Run `python -m bench.growth [REVISION]` as root.

The default revision is the one whose figures are committed. `--open-flows` compares only the packets of open flows,
which may cost at most 3 % more, and needs a quiet machine.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median, median_low
from typing import Any

ROOT = Path(__file__).parent.parent
FIGURES = "bench/results/packet.json"
FOLDERS = "bench", "bpf", "gale"
GROWTH = 1.2
ROUNDING_NS = 4
"""The kernel reports whole nanoseconds, for each of the two revisions and for their floors."""
MODES = "l2", "l3", "l4", "floating"
"""The mode "floating" is l4 with a floating address."""
FAMILIES = (4, "tcp"), (6, "udp")
ROUNDS, PACKETS, LOADS = 20, 20_000, 3
USED = "new, where others have been"
OPEN_FLOWS = "established", "back to the client", "back, verified by the card"
OPEN_FLOWS_GROWTH = 1.03
MOVED = "slot has moved"
CASES = *OPEN_FLOWS, MOVED, "new", USED
QUIET = "established, after a quiet second"
USED_BATCH_FLOWS, USED_BATCHES = 400_000, 10
"""This many batches of this many flows leave only one entry in fifty of the return table unused."""
_STRIDES = {"flows": 32, "returns": 64}
"""These are the sizes of the tables' entries in bytes. An entry's last eight bytes are its `word` (bpf/flow.h)."""
_STAMP, _FLAGS = range(4), 5
"""These are the positions of the timestamp and of the flags within that word."""
_ENDED = bytes(flags | 8 if flags & 1 else flags for flags in range(256))
"""This translation table maps the flags of an entry in use to the flags that it has once its flow has ended."""

Run = tuple[int, int]
"""A Run is the nanoseconds per packet of a case, and of its floor: the same run with an empty program."""


@dataclass(frozen=True)
class Growth:
    """A Growth compares one case's nanoseconds above the floor: `ns` in this tree, `then_ns` in the other revision."""

    case: str
    ns: int
    then_ns: int
    factor: float = GROWTH
    slack_ns: int = ROUNDING_NS

    @property
    def too_much(self) -> bool:
        return self.ns > self.factor * self.then_ns + self.slack_ns

    def __str__(self) -> str:
        line = f"{self.case:<46}{self.then_ns:>5} -> {self.ns:>4} ns"
        return f"{line}, TOO MUCH" if self.too_much else line


def compare_minima(case: str, then: Sequence[Run], now: Sequence[Run]) -> Growth:
    """Compare the fastest runs of both revisions, since other work on the machine can only add time.

    Both have the same floor, because it is the same program.
    """
    floor = min(floor for _, floor in (*then, *now))
    return Growth(case, min(whole for whole, _ in now) - floor, min(whole for whole, _ in then) - floor)


def compare_pairs(case: str, then: Sequence[Run], now: Sequence[Run]) -> Growth:
    """Compare by the median ratio of adjacent runs. This resolves small differences that one lucky run would hide."""
    before, after = ([max(whole - floor, 1) for whole, floor in runs] for runs in (then, now))
    then_ns = median_low(before)
    ratio = median(new / old for old, new in zip(before, after, strict=True))
    return Growth(case, round(ratio * then_ns), then_ns, OPEN_FLOWS_GROWTH, 0)


def revision_of_figures() -> str:
    """Return the commit that last changed the stored figures of the packet path."""
    return _git("log", "-1", "--format=%H", "--", FIGURES).decode().strip()


@contextmanager
def tree_of(revision: str) -> Iterator[Path]:
    """Extract a revision's packet path, its loader and its benchmarks into a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="gale-growth-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", revision, *FOLDERS), check=True)
        make_loadable(Path(folder))
        yield Path(folder)


def make_loadable(tree: Path) -> None:
    """Replace a constant for which some kernels reject the programs of 0.2.0 and 0.3.0.

    The new value affects no map and no packet.
    """
    header = tree / "bpf" / "parse.h"
    header.write_text(header.read_text().replace("MALFORMED_FRAME -1", "MALFORMED_FRAME 0x10000"))


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


class PathProcess:
    """A PathProcess is a child process that has loaded the packet path of one source tree."""

    def __init__(self, tree: Path, mode: str) -> None:
        command = [sys.executable, "-P", __file__, "--serve", str(tree), mode]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdin
        assert self._process.stdout
        self._requests = self._process.stdin
        self._answers = self._process.stdout

    def call(self, *request: Any) -> Any:
        """Call a method of the child's PathRunner, and return its result."""
        self._requests.write(json.dumps(request) + "\n")
        self._requests.flush()
        answer = self._answers.readline()
        if not answer:
            raise SystemExit("the process that measures a packet path has exited; see its output above")
        return json.loads(answer)

    def close(self) -> None:
        self._process.communicate()


def growth(mode: str, then: Path, rounds: int = ROUNDS, loads: int = LOADS, open_flows: bool = False) -> list[Growth]:
    """Compare the cases of one mode between this tree and the tree `then`.

    The two alternate, so the machine's speed does not matter. Each is loaded several times, because a program's
    position in memory makes a difference of a few nanoseconds.
    """
    cases, compare = (OPEN_FLOWS, compare_pairs) if open_flows else (CASES, compare_minima)
    runs: dict[str, tuple[list[Run], list[Run]]] = {}
    for _ in range(loads):
        with ExitStack() as stack:
            sides = [PathProcess(tree, mode) for tree in (then, ROOT)]
            for side in sides:
                stack.callback(side.close)
            for version, protocol in FAMILIES:
                known = [side.call("prepare", version, protocol) for side in sides]
                for case in (case for case in cases if all(case in supported for supported in known)):
                    both = runs.setdefault(f"{mode} IPv{version} {protocol} {case}", ([], []))
                    for _ in range(rounds):
                        for side, side_runs in zip(sides, both, strict=True):
                            side_runs.append(side.call("run", case))
    return [compare(case, *both) for case, both in runs.items()]


class UsedTables:
    """UsedTables times new l4 flows in tables whose entries have all been used, as after some minutes of traffic.

    `rig` and `case` come from packet_rig.py and packet.py, possibly of an older revision.
    """

    def __init__(self, rig: Any, case: Any) -> None:
        self._rig = rig
        self._case = case
        rig.forget_flows()
        for _ in range(USED_BATCHES):
            self._run(case.target, USED_BATCH_FLOWS)
            self._end_flows()
        self._kept = {name: bytes(rig.map[name].mmap()) for name in _STRIDES}

    def once(self, packets: int, target: str | None = None) -> tuple[int, int]:
        """Restore the used tables, and return the nanoseconds of a new flow (or of `target`) and of the floor."""
        for name, kept in self._kept.items():
            self._rig.map[name].mmap()[:] = kept
        floor = self._run(self._case.floor, packets)
        return self._run(target or self._case.target, packets), floor

    def _run(self, target: str, packets: int) -> int:
        return int(self._rig.run(self._case.program, target, self._case.frame, self._case.first, 0, packets))

    def _end_flows(self) -> None:
        """Mark all flows as having ended long ago."""
        for name, stride in _STRIDES.items():
            memory = memoryview(self._rig.map[name].mmap())
            word = stride - 8
            flags = bytes(memory[word + _FLAGS :: stride])
            memory[word + _FLAGS :: stride] = flags.translate(_ENDED)
            for byte in _STAMP:
                memory[word + byte :: stride] = bytes(len(flags))


class PathRunner:
    """A PathRunner runs inside a PathProcess and carries out its calls.

    `packet` and `packet_rig` are the modules of the measured tree, which may be older than this file. So the names that
    this class uses in them must stay the same in every revision.
    """

    def __init__(self, packet: Any, packet_rig: Any, mode: str) -> None:
        self._packet = packet
        self._family = packet_rig.Family
        options = {"floating": True} if mode == "floating" else {}
        self._rig = packet_rig.Rig("l4" if options else mode, packet.CAPACITY, **options)
        self._sources = [self._rig.sources] if options else []
        self._cases: dict[str, Any] = {}
        self._used: UsedTables | None = None
        self._moved = False
        self._sent_at = 0.0

    def prepare(self, version: int, protocol: str, flows: int = 1) -> list[str]:
        """Open this many flows, and return the names of the cases that can be run."""
        packet = self._packet
        rig = self._rig
        family = self._family(version, protocol)
        rig.settle_slots()
        packet.fill(rig, family, flows)
        self._cases = cases = {case.name: case for case in packet.cases(rig.mode, family, [flows], *self._sources)}
        cases["new"] = packet.new_flows(family)
        if rig.mode == "l4":
            cases |= {USED: cases["new"], QUIET: cases["established"]}
        else:
            cases["new"] = replace(cases["new"], verdicts=cases["established"].verdicts)
            if protocol == "tcp":
                cases[MOVED] = packet.moved_slot(family, flows)
        self._used = None
        self._moved = False
        return list(cases)

    def run(self, name: str, target: str | None = None) -> Run:
        """Time one case. `target` names a program that gets the case's packets instead of the packet path."""
        rig = self._rig
        case = self._cases[name]
        if name == USED:
            self._used = self._used or UsedTables(rig, case)
            return self._used.once(PACKETS, target)
        if name == MOVED and not self._moved:
            rig.move_slots()
            self._moved = True
        packets = max(PACKETS, case.flows)
        where = case.frame, case.first, case.flows, packets
        if name == QUIET:
            time.sleep(max(0, self._sent_at + 1.05 - time.monotonic()))
        elif case.flows:  # These packets refresh the flows' timestamps and warm the CPU's caches.
            rig.run(case.program, target or case.target, *where)
        if target:
            if not case.flows:
                rig.forget_flows()
            return rig.run(case.program, target, *where), rig.run(case.program, case.floor, *where)
        timing = self._packet.Timing(rig, packets)
        timing.once(case)
        self._sent_at = time.monotonic()
        whole, floor = timing.runs[case][0]
        return whole, floor


def serve(tree: str, mode: str) -> None:
    """Load the packet path of a tree, and carry out the calls that arrive on standard input."""
    sys.path.insert(0, tree)
    from bench import packet, packet_rig

    served = PathRunner(packet, packet_rig, mode)
    for line in sys.stdin:
        request, *arguments = json.loads(line)
        print(json.dumps(getattr(served, request)(*arguments)), flush=True)


def main() -> int:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision", nargs="?")
    parser.add_argument("--open-flows", action="store_true")
    options = parser.parse_args()
    revision = options.revision or revision_of_figures()
    with tree_of(revision) as then:
        grown = [result for mode in MODES for result in growth(mode, then, open_flows=options.open_flows)]
    print(f"over the floor, from {revision[:12]} to this tree:", *grown, sep="\n")
    return any(result.too_much for result in grown)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve(*sys.argv[2:])
    else:
        sys.exit(main())
