"""Compares the packet path's speed with that of another revision. Run `python -m bench.growth [REVISION]` as root.

The default revision is the one whose figures are committed. `--open-flows` compares only the packets of open flows,
which may cost at most 3 % more. It is precise enough for that, and gives each figure with its uncertainty.
`--many-flows` does the same for busy, quiet and new flows in tables that do not fit the CPU's caches, and for the SYNs
of a flood that has taken every port. `--limits` compares a new flow without limits with one in this tree that has them.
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
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

from bench import path_runner
from bench.path_runner import FLOODED, LIMITS, MOVED, TAPS, USED, Run
from bench.turns import Turns
from tests.support.released import make_loadable

ROOT = Path(__file__).parent.parent
FIGURES = "bench/results/packet.json"
FOLDERS = "bench", "bpf", "gale"
GROWTH = 1.2
ROUNDING_NS = 4
"""The kernel reports whole nanoseconds, for each of the two revisions and for their floors."""
NAT_MODES = "l4", "floating"
MODES = "l2", "l3", *NAT_MODES
"""The mode "floating" is l4 with a floating address."""
FAMILIES = (4, "tcp"), (6, "udp")
ROUNDS, LOADS = 20, 3
OPEN_FLOWS = "established", "back to the client", "back, verified by the card"
OPEN_FLOWS_GROWTH = 1.03
OPEN_FLOWS_LOADS = 40
"""One load differs from the next by about 3 %, and this many reduce the uncertainty to about 1 %."""
OPEN_FLOWS_CAPACITY = 1 << 10
"""The comparison of open flows uses one flow at a time, and small tables are quicker to create."""
CASES = *OPEN_FLOWS, MOVED, "new", USED
MANY_FLOWS, MANY_FLOWS_NODES = 1 << 17, 10
MANY_FLOWS_LOADS, MANY_FLOWS_ROUNDS = 6, 3
MANY_FLOWS_BATCHES = 10
"""This many batches of new flows pass through the used tables, which makes a million before the ones that count."""
QUIET_S = 1.05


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
    with tempfile.TemporaryDirectory(prefix="gale-growth-") as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", revision, *FOLDERS), check=True)
        make_loadable(Path(folder))
        yield Path(folder)


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


class PathProcess:
    """A PathProcess is a child process that has loaded the packet path of one source tree."""

    def __init__(self, tree: Path, mode: str, capacity: int = 0, nodes: int = 0) -> None:
        command = [sys.executable, "-P", path_runner.__file__, str(tree), mode, str(capacity), str(nodes)]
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


def by_turns(turns: Turns, sides: Sequence[PathProcess], case: str, own_case: str = "") -> tuple[float, float]:
    """Return both sides' nanoseconds above the floor for a case, and check the verdicts. This tree may have its own."""
    cases = list(zip(sides, (case, own_case or case), strict=True))

    def timed(floor: bool) -> tuple[float, float]:
        (hook, first, frame), (_, second, _) = (side.call("aim", name, floor) for side, name in cases)
        return turns.run(hook, (first, second), bytes.fromhex(frame))

    floor_ns = fmean(timed(floor=True))  # It is the same program on both sides.
    then_ns, ns = timed(floor=False)
    for side, name in cases:
        side.call("check_verdicts", name, turns.side_packets)
    return then_ns - floor_ns, ns - floor_ns


def open_flows(mode: str, then: Path, loads: int = OPEN_FLOWS_LOADS, tap: str = "") -> list[Ratio]:
    """Compare the packets of open flows in one mode between this tree and the tree `then`.

    The two take very short turns (turns.py), so other work on the machine hardly matters. What remains is the position
    of the programs and maps in memory, so both are loaded many times.
    """
    turns = Turns()
    results: dict[str, list[tuple[float, float]]] = {}

    with ExitStack() as stack:
        sides = [stack.enter_context(closing(PathProcess(tree, mode, OPEN_FLOWS_CAPACITY))) for tree in (then, ROOT)]
        for load in range(loads):
            for side in sides if load else ():
                side.call("load")
            if tap:
                sides[1].call("switch_tap_on", tap)
            for version, protocol in FAMILIES:
                known = [side.call("prepare", version, protocol) for side in sides]
                for case in (case for case in OPEN_FLOWS if all(case in supported for supported in known)):
                    label = f"{mode} IPv{version} {protocol} {case}"
                    results.setdefault(label, []).append(by_turns(turns, sides, case))
    return [compare_loads(case, times) for case, times in results.items()]


def many_flows(mode: str, then: Path, loads: int = MANY_FLOWS_LOADS, flows: int = MANY_FLOWS) -> list[Ratio]:
    """Compare the IPv4 TCP cases of l4 in which a packet waits for memory, in short turns as `open_flows` does.

    A quiet flow's reply is timed after its request, so work that only moves from one to the other shows up.
    """
    turns = Turns(flows)
    results: dict[str, list[tuple[float, float]]] = {}

    def measure(label: str, case: str) -> None:
        rounds.setdefault(label, []).append(by_turns(turns, sides, case))

    def on_both(*request: Any) -> None:
        for side in sides:
            side.call(*request)

    with ExitStack() as stack:
        sides = [
            stack.enter_context(closing(PathProcess(tree, mode, 2 * flows, MANY_FLOWS_NODES))) for tree in (then, ROOT)
        ]
        for load in range(loads):
            rounds: dict[str, list[tuple[float, float]]] = {}
            if load:
                on_both("load")
            on_both("prepare", 4, "tcp", flows)
            on_both("shuffle", flows)
            for number in range(1 + MANY_FLOWS_ROUNDS):
                time.sleep(QUIET_S)
                measure("after a quiet second" if number else "after its first quiet second", "established")
                measure("busy", "established")
                measure("reply after a quiet second", "back to the client")
                measure("busy reply", "back to the client")
            for _ in range(MANY_FLOWS_ROUNDS):
                on_both("forget_flows")
                measure("new", "new")
            for _ in range(MANY_FLOWS_BATCHES):
                on_both("end_flows")
                measure(USED, "new")
            del rounds[USED][:-MANY_FLOWS_ROUNDS]
            on_both("flood", MANY_FLOWS_BATCHES * flows)
            for _ in range(MANY_FLOWS_ROUNDS):
                time.sleep(QUIET_S)  # A young handshake does not give up its port.
                measure(FLOODED, "new")
            for label, times in rounds.items():
                middle = sorted(times, key=lambda pair: pair[1] / pair[0])[len(times) // 2]
                results.setdefault(f"{mode} {label}", []).append(middle)
    return [compare_loads(case, times) for case, times in results.items()]


def with_limits(mode: str, then: Path, loads: int = MANY_FLOWS_LOADS, flows: int = MANY_FLOWS) -> list[Ratio]:
    """Compare the new IPv4 TCP flows of the tree `then` with the cases of LIMITS in this one, in used tables."""
    turns = Turns(flows // 2)
    results: dict[str, list[tuple[float, float]]] = {}
    names = [name for name, (keys, _) in LIMITS.items() if mode in NAT_MODES or keys.keys() <= {"client_max_rate"}]
    with ExitStack() as stack:
        sides = [
            stack.enter_context(closing(PathProcess(tree, mode, 2 * flows, MANY_FLOWS_NODES))) for tree in (then, ROOT)
        ]
        for _ in range(loads):
            for side, features in zip(sides, ((), ("limits",)), strict=True):
                side.call("load", *features)
                side.call("prepare", 4, "tcp", 1)
                for _ in range(MANY_FLOWS_BATCHES):
                    side.call("flood", flows)
                    side.call("end_flows")
            for name in (name for name in names for _ in range(MANY_FLOWS_ROUNDS)):
                for side in sides:
                    side.call("end_flows")
                times = by_turns(turns, sides, "new", sides[1].call("limit", name))
                results.setdefault(f"{mode} {name}", []).append(times)
    return [compare_loads(case, times) for case, times in results.items()]


def main() -> int:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision", nargs="?")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--open-flows", action="store_true")
    kinds.add_argument("--many-flows", action="store_true")
    kinds.add_argument("--limits", action="store_true")
    kinds.add_argument("--tap", choices=TAPS, help="compare open flows while a tap is on in this tree")
    parser.add_argument("--mode", choices=MODES, action="append", help="only this one")
    parser.add_argument("--loads", type=int, help="how often each revision is loaded; more is slower and more precise")
    options = parser.parse_args()
    compare, loads = (open_flows, OPEN_FLOWS_LOADS) if options.open_flows else (growth, LOADS)
    if options.tap:
        compare, loads = partial(open_flows, tap=options.tap), OPEN_FLOWS_LOADS
    if options.limits:
        compare, loads = with_limits, MANY_FLOWS_LOADS
    modes, only_informs = options.mode or MODES, options.tap or options.limits
    if options.many_flows:
        compare, loads, modes = many_flows, MANY_FLOWS_LOADS, [mode for mode in modes if mode in NAT_MODES]
    revision = options.revision or revision_of_figures()
    with tree_of(revision) as then:
        grown = [result for mode in modes for result in compare(mode, then, loads=options.loads or loads)]
    lines = [str(result).removesuffix(", TOO MUCH" if only_informs else "") for result in grown]
    print(f"over the floor, from {revision[:12]} to this tree:", *lines, sep="\n")
    return not only_informs and any(result.too_much for result in grown)


if __name__ == "__main__":
    sys.exit(main())
