"""Compares the packet path's speed with that of another revision. Run `python -m bench.growth [REVISION]` as root.

The default revision is the one whose figures are committed. `--open-flows` compares only the packets of open flows,
which may cost at most 3 % more. It is precise enough for that, and gives each figure with its uncertainty.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean, median, stdev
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
OPEN_FLOWS_LOADS = 40
"""One load differs from the next by about 3 %, and this many reduce the uncertainty to about 1 %."""
OPEN_FLOWS_CAPACITY = 1 << 10
"""The comparison of open flows uses one flow at a time, and small tables are quicker to create."""
MOVED = "slot has moved"
CASES = *OPEN_FLOWS, MOVED, "new", USED
QUIET = "established, after a quiet second"
USED_BATCH_FLOWS, USED_BATCHES = 400_000, 10
"""This many batches of this many flows leave only one entry in fifty of the return table unused."""
_STRIDES = {"flows": 32, "returns": 64}
"""These are the sizes of the tables' entries in bytes. An entry's last eight bytes are its `word` (flow.h)."""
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

    @property
    def too_much(self) -> bool:
        return self.ns > GROWTH * self.then_ns + ROUNDING_NS

    def __str__(self) -> str:
        line = f"{self.case:<46}{self.then_ns:>5} -> {self.ns:>4} ns"
        return f"{line}, TOO MUCH" if self.too_much else line


@dataclass(frozen=True)
class Ratio:
    """A Ratio compares one case's time above the floor with that of the other revision, which takes `then_ns`.

    `margin` is twice the standard error of `ratio`, so the true ratio is that close to it in about 19 of 20 runs.
    """

    case: str
    then_ns: float
    ratio: float
    margin: float

    @property
    def too_much(self) -> bool:
        return self.ratio > OPEN_FLOWS_GROWTH

    def __str__(self) -> str:
        times = f"{self.then_ns:>5.1f} -> {self.then_ns * self.ratio:>5.1f} ns"
        line = f"{self.case:<46}{times}{self.ratio - 1:>+8.1%} ± {self.margin:.1%}"
        return f"{line}, TOO MUCH" if self.too_much else line


def compare_pairs(case: str, then: Sequence[Run], now: Sequence[Run]) -> Growth:
    """Compare by the median difference between runs that followed each other, and so met the same load.

    Both revisions have the same floor, because it is the same program.
    """
    then_ns = median(whole for whole, _ in then) - median(floor for _, floor in (*then, *now))
    added_ns = median(after - before for (before, _), (after, _) in zip(then, now, strict=True))
    return Growth(case, round(then_ns + added_ns), round(then_ns))


def compare_loads(case: str, loads: Sequence[tuple[float, float]]) -> Ratio:
    """Compare by the mean ratio. Each of at least two loads has the nanoseconds of the other revision and of this."""
    ratios = [now / then for then, now in loads]
    return Ratio(case, fmean(then for then, _ in loads), fmean(ratios), 2 * stdev(ratios) / math.sqrt(len(ratios)))


def revision_of_figures() -> str:
    """Return the commit that last stored a new measurement of the packet path."""
    return _git("log", "-1", "--format=%H", '-G"commit":', "--", FIGURES).decode().strip()


@contextmanager
def tree_of(revision: str) -> Iterator[Path]:
    """Extract a revision's packet path, its loader and its benchmarks into a temporary directory."""
    from tests.support.released import make_loadable  # A child process must not import this tree's modules.

    with tempfile.TemporaryDirectory(prefix="gale-growth-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", revision, *FOLDERS), check=True)
        make_loadable(Path(folder))
        yield Path(folder)


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


class PathProcess:
    """A PathProcess is a child process that has loaded the packet path of one source tree."""

    def __init__(self, tree: Path, mode: str, capacity: int = 0) -> None:
        command = [sys.executable, "-P", __file__, "--serve", str(tree), mode, str(capacity)]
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


def growth(mode: str, then: Path, rounds: int = ROUNDS, loads: int = LOADS) -> list[Growth]:
    """Compare the cases of one mode between this tree and the tree `then`.

    The two alternate, so the machine's speed does not matter. Each is loaded several times, because a program's
    position in memory makes a difference of a few nanoseconds.
    """
    runs: dict[str, tuple[list[Run], list[Run]]] = {}
    for _ in range(loads):
        with ExitStack() as stack:
            sides = [PathProcess(tree, mode) for tree in (then, ROOT)]
            for side in sides:
                stack.callback(side.close)
            for version, protocol in FAMILIES:
                known = [side.call("prepare", version, protocol) for side in sides]
                for case in (case for case in CASES if all(case in supported for supported in known)):
                    both = runs.setdefault(f"{mode} IPv{version} {protocol} {case}", ([], []))
                    for _ in range(rounds):
                        for side, side_runs in zip(sides, both, strict=True):
                            side_runs.append(side.call("run", case))
    return [compare_pairs(case, *both) for case, both in runs.items()]


def open_flows(mode: str, then: Path, loads: int = OPEN_FLOWS_LOADS) -> list[Ratio]:
    """Compare the packets of open flows in one mode between this tree and the tree `then`.

    The two take very short turns (turns.py), so other work on the machine hardly matters. What remains is the position
    of the programs and maps in memory, so both are loaded many times.
    """
    from bench.turns import SIDE_PACKETS, Turns  # A child process must not import this tree's modules.

    turns = Turns()
    results: dict[str, list[tuple[float, float]]] = {}

    def timed(case: str, floor: bool) -> tuple[float, float]:
        (hook, first, frame), (_, second, _) = (side.call("aim", case, floor) for side in sides)
        return turns.run(hook, (first, second), bytes.fromhex(frame))

    with ExitStack() as stack:
        sides = [stack.enter_context(closing(PathProcess(tree, mode, OPEN_FLOWS_CAPACITY))) for tree in (then, ROOT)]
        for load in range(loads):
            for side in sides if load else ():
                side.call("load")
            for version, protocol in FAMILIES:
                known = [side.call("prepare", version, protocol) for side in sides]
                for case in (case for case in OPEN_FLOWS if all(case in supported for supported in known)):
                    floor = fmean(timed(case, floor=True))  # It is the same program on both sides.
                    then_ns, ns = timed(case, floor=False)
                    for side in sides:
                        side.call("check_verdicts", case, SIDE_PACKETS)
                    label = f"{mode} IPv{version} {protocol} {case}"
                    results.setdefault(label, []).append((then_ns - floor, ns - floor))
    return [compare_loads(case, times) for case, times in results.items()]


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

    def __init__(self, packet: Any, packet_rig: Any, mode: str, capacity: int) -> None:
        self._packet = packet
        self._family = packet_rig.Family
        options = {"floating": True} if mode == "floating" else {}
        self._new_rig = partial(packet_rig.Rig, "l4" if options else mode, capacity or packet.CAPACITY, **options)
        self._rig = self._new_rig()
        self._sources = [self._rig.sources] if options else []
        self._counters: dict[str, int] = {}
        self._cases: dict[str, Any] = {}
        self._used: UsedTables | None = None
        self._moved = False
        self._sent_at = 0.0

    def load(self) -> None:
        """Load the programs and create their maps again, which puts them elsewhere in memory."""
        self._rig = self._new_rig()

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

    def aim(self, name: str, floor: bool) -> tuple[str, int, str]:
        """Set up a case or its floor for another process to run. Return the hook, the program's ID and the frame."""
        from gale.linux.bpf.syscall import program_info

        rig = self._rig
        case = self._cases[name]
        rig.run(case.program, case.floor if floor else case.target, case.frame, case.first, case.flows, 1)
        self._counters = rig.counters()
        hook = "xdp" if case.target == "gale_public" else "tc"
        return hook, program_info(rig.program.fds[case.program]).id, case.frame.hex()

    def check_verdicts(self, name: str, packets: int) -> None:
        """Exit unless this many packets have got the case's verdicts since `aim`."""
        counted = {verdict: count - self._counters[verdict] for verdict, count in self._rig.counters().items()}
        if sum(counted[verdict] for verdict in self._cases[name].verdicts) < packets:
            raise SystemExit(f"{name}: the packets ended in {dict(item for item in counted.items() if item[1])}")


def serve(tree: str, mode: str, capacity: str) -> None:
    """Load the packet path of a tree, and carry out the calls that arrive on standard input."""
    sys.path.insert(0, tree)
    from bench import packet, packet_rig

    served = PathRunner(packet, packet_rig, mode, int(capacity))
    for line in sys.stdin:
        request, *arguments = json.loads(line)
        print(json.dumps(getattr(served, request)(*arguments)), flush=True)


def main() -> int:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision", nargs="?")
    parser.add_argument("--open-flows", action="store_true")
    parser.add_argument("--mode", choices=MODES, action="append", help="only this one")
    parser.add_argument("--loads", type=int, help="how often each revision is loaded; more is slower and more precise")
    options = parser.parse_args()
    compare, loads = (open_flows, OPEN_FLOWS_LOADS) if options.open_flows else (growth, LOADS)
    revision = options.revision or revision_of_figures()
    with tree_of(revision) as then:
        modes = options.mode or MODES
        grown = [result for mode in modes for result in compare(mode, then, loads=options.loads or loads)]
    print(f"over the floor, from {revision[:12]} to this tree:", *grown, sep="\n")
    return any(result.too_much for result in grown)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve(*sys.argv[2:])
    else:
        sys.exit(main())
