"""Measures bulk transfers over veths with their usual offloads, as between containers. bench/traffic.py runs this.

On such links a segment can have 64 KiB, and the core that sends it does all the work up to the receiver's socket. The
forwarder's share cannot be separated, so the figures are the CPU time of all programs on both cores.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from bench.contestants import CONTESTANTS, Target, Turn, detach_gale, gale
from bench.forwarder_lab import FORWARDER, FORWARDER_CORE, LOAD_CORE, SINGLE, ForwarderLab, forwarder_lab
from bench.load_generators import DIRECTIONS, Figures, bulk, cpu_sample
from bench.records import Records
from gale_lab.processes import namespace_command

PREFIX = "with offloads: "
UPLOAD = f"{PREFIX}bulk to the node"
CPU = "CPU of all programs"
GALE, GALE_IN_XDP = "gale l4", "gale l4 in XDP"


class OffloadedLab(ForwarderLab):
    """An OffloadedLab has links with the settings of a new veth, except for those without which XDP cannot work."""

    in_xdp = False

    def tune_links(self, realtime: bool = False) -> None:
        switch = self.lab.topology.switch_namespace
        self.run("client", ["ethtool", "-K", "public", "tx", "on"])
        for port, needs_checksums in ((f"{FORWARDER}-pub", self.in_xdp), (f"{FORWARDER}-pri", False)):
            settings = ["gro", "on" if self.in_xdp else "off", "tx", "off" if needs_checksums else "on"]
            subprocess.run(
                namespace_command(switch, ["ethtool", "-K", port, *settings]), check=True, capture_output=True
            )


@contextmanager
def gale_l4(testbed: OffloadedLab, name: str, hook: str) -> Iterator[list[Target]]:
    """Run gale with this value of `public_interface.hook`, and yield the target of mode l4."""
    file = testbed.lab.store.config(FORWARDER)
    text = file.read_text()
    file.write_text(text.replace('hook = "xdp"', f"hook = {json.dumps(hook)}"))
    testbed.in_xdp = hook == "xdp"
    try:
        with gale(testbed) as targets:
            yield [Target(name, target.web, target.bulk) for target in targets]
    finally:
        testbed.in_xdp = False
        file.write_text(text)


def turns(names: list[str]) -> Iterator[Callable[[OffloadedLab], Turn]]:
    for name in names:
        if name == "gale":
            yield partial(gale_l4, name=GALE, hook="auto")
            yield partial(gale_l4, name=GALE_IN_XDP, hook="xdp")
        else:
            yield CONTESTANTS[name]


def transfer(testbed: ForwarderLab, target: Target, seconds: int, direction: str) -> Figures:
    """Return the throughput of one stream, and the CPU time of both cores for each gigabyte."""
    before = {core: cpu_sample(core) for core in (LOAD_CORE, FORWARDER_CORE)}
    throughput = bulk(testbed, target, seconds, direction=direction)["throughput"]
    busy_s = sum(cpu_sample(core).busy_s(sample) for core, sample in before.items())
    return {"throughput": throughput, CPU: ("s per GB", 8 * busy_s / seconds / throughput[1])}


CASES = {f"{PREFIX}bulk {direction}": partial(transfer, direction=direction) for direction in DIRECTIONS}


def measure(
    records: Records, names: list[str], wanted: str, rounds: int, seconds: int, progress: Callable[[str], None]
) -> None:
    """Measure the cases whose names start with `wanted`, with the contestants in turn."""
    chosen = {case: measurement for case, measurement in CASES.items() if case.startswith(wanted)}
    if not chosen:
        return
    # With mode l3 the nodes would run XDP, which has every contestant's segments cut up at the last link.
    with forwarder_lab("gale-offloads", replace(SINGLE, modes=("l4",))) as plain:
        testbed = OffloadedLab(plain.lab)
        detach_gale(testbed)
        for number in range(rounds):
            progress(f"round {number + 1} of {rounds} with offloads")
            for turn in turns(names):
                with turn(testbed) as targets:
                    testbed.tune_links()
                    for target in targets:
                        for case, measurement in chosen.items():
                            records.add(case, target.contestant, measurement(testbed, target, seconds))
