"""Times two BPF programs against each other, in turns so short that both meet the same state of the machine.

A turn lasts some tens of microseconds. The kernel's own figure for a test run is in whole nanoseconds per packet, which
is too coarse, so bench/turns.c reads the clock itself.
"""

import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.packet_rig import run_repeatedly
from gale.dataplane.programs.program import load_source
from gale.linux.bpf.by_id import program_by_id

TURN_PACKETS = 512


class Turns:
    """Turns runs programs that other processes have loaded. Each gets at least `side_packets` packets in a run."""

    def __init__(self, side_packets: int = 100 * TURN_PACKETS) -> None:
        self.side_packets = side_packets
        text = Path(__file__).with_suffix(".c").read_bytes()
        flags = [f"-DTURNS={2 * side_packets // TURN_PACKETS}", f"-DTURN_PACKETS={TURN_PACKETS}"]
        self._program = load_source(text, flags, {"turns_xdp": "xdp", "turns_tc": "tc"})

    def run(self, hook: str, program_ids: Sequence[int], frame: bytes) -> tuple[float, float]:
        """Return the nanoseconds per packet of two programs for the hook "xdp" or "tc".

        The medians leave out the turns that were interrupted. The second figure is the first one plus the median
        difference between adjacent turns.
        """
        maps = self._program.maps
        for side, number in enumerate(program_ids):
            descriptor = program_by_id(number)
            maps[f"sides_{hook}"].update(side, descriptor)
            os.close(descriptor)
        maps["packets"].update(0, bytes(8))
        run_repeatedly(self._program.fds[f"turns_{hook}"], frame, 2 * self.side_packets + 1)
        starts = memoryview(maps["starts"].read()).cast("Q")
        times = [(end - start) / TURN_PACKETS for start, end in pairwise(starts)]
        first, second = times[::2], times[1::2]
        return median(first), median(first) + median(b - a for a, b in zip(first, second, strict=True))
