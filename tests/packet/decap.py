"""Run single frames through a node's programs (bpf/node/decap.c)."""

import re
from collections.abc import Iterable, Mapping

from gale.dataplane.encoding.address import packed
from gale.dataplane.programs.program import load_source
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import BPF_DIRECTORY
from gale.linux.bpf.test_run import run_program

BALANCER, BALANCER6 = "10.0.0.1", "2001:db8::1"
NODE, NODE6 = "10.0.0.11", "2001:db8::11"
VIP, VIP6 = "192.0.2.80", "2001:db8:5::80"
ANY_SEGMENT = "192.0.2.81"
"""This service has no MSS limit."""

SEGMENT, SEGMENT6 = 1440, 1400

NAMES = [name.lower() for name in re.findall(r"    VERDICT\((\w+), ", (BPF_DIRECTORY / "node/decap.c").read_text())]
"""These are the names of the node's verdicts."""


class Node:
    """A Node is the two loaded programs, with their maps filled as gale-node would fill them."""

    def __init__(self, balancers: Iterable[str], own: Iterable[str], segments: Mapping[str, int]) -> None:
        self.program = load_source(source("node/decap.c"), [], {"gale_decap": "xdp", "gale_clamp": "tc"})
        for address in balancers:
            self.program.maps["load_balancers"].update(packed(address), 1)
        for address in own:
            self.program.maps["own_addresses"].update(packed(address), 1)
        for address, segment in segments.items():
            self.program.maps["segments"].update(packed(address), segment)

    def decap(self, frame: bytes) -> tuple[str, int, bytes]:
        """Run gale_decap, and return the verdict ("" if none was counted), the XDP action and the frame."""
        return self._run("gale_decap", frame)

    def clamp(self, frame: bytes) -> tuple[str, int, bytes]:
        return self._run("gale_clamp", frame)

    def _run(self, name: str, frame: bytes) -> tuple[str, int, bytes]:
        before = self.counters()
        run = run_program(self.program.fds[name], frame)
        moved = [verdict for verdict, old, new in zip(NAMES, before, self.counters(), strict=True) if new != old]
        assert len(moved) <= 1
        return "".join(moved), run.returned, run.packet

    def counters(self) -> list[int]:
        return [total for (total,) in self.program.maps["decap_verdicts"].totals().values()]
