"""Loads the packet path of any revision in a child process of growth.py, and carries out that program's calls.

This file imports nothing of gale at the top, because those modules have to come from the measured revision.
"""

import json
import random
import sys
from array import array
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from typing import Any

PACKETS = 20_000
KERNEL_PORTS = range(32_768, 61_000)
"""This is the default of net.ipv4.ip_local_port_range."""
USED = "new, where others have been"
FLOODED = "new, among half-open flows"
MOVED = "slot has moved"
TAPS = "unmatched", "missed", "copied", "sampled"
"""A packet does not match a capture's filter, is beyond its budget, is copied, or has a small chance to be sampled."""
_AMPLE = {"max_connections": 1_000_000, "client_max_connections": 100, "client_max_rate": "100/1s"}
LIMITS: dict[str, tuple[dict[str, Any], str]] = {
    "another service has limits": ({}, ""),
    **{f"with {key}": ({key: value}, "") for key, value in _AMPLE.items()},
    "with all three": (_AMPLE, ""),
    "refused by max_connections": ({"max_connections": 1}, "members_full"),
    "refused by client_max_connections": ({"client_max_connections": 1}, "client_full"),
    "refused by client_max_rate": ({"client_max_rate": "1/1h"}, "client_too_fast"),
}
"""Each case has the keys of its service, and the verdict of its SYNs if they are refused. The refusals come last,
because they restart the numbering of new flows."""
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


def end_flows(rig: Any) -> None:
    """Mark all flows as having ended long ago."""
    for name, stride in _STRIDES.items():
        memory = memoryview(rig.map[name].mmap())
        word = stride - 8
        flags = bytes(memory[word + _FLAGS :: stride])
        memory[word + _FLAGS :: stride] = flags.translate(_ENDED)
        for byte in _STAMP:
            memory[word + byte :: stride] = bytes(len(flags))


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
            end_flows(rig)
        self._kept = {name: bytes(rig.map[name].mmap()) for name in _STRIDES}

    def once(self, packets: int) -> tuple[int, int]:
        """Restore the used tables, and return the nanoseconds of a new flow and of the floor."""
        for name, kept in self._kept.items():
            self._rig.map[name].mmap()[:] = kept
        floor = self._run(self._case.floor, packets)
        return self._run(self._case.target, packets), floor

    def _run(self, target: str, packets: int) -> int:
        return int(self._rig.run(self._case.program, target, self._case.frame, self._case.first, 0, packets))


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
        self.load()
        self._sources = [self._rig.sources] if options else []
        self._counters: dict[str, int] = {}
        self._cases: dict[str, Any] = {}
        self._used: UsedTables | None = None
        self._moved = False

    def load(self, *features: str) -> None:
        """Load the programs and create their maps again, which puts them elsewhere in memory."""
        self._rig = self._new_rig(features=frozenset(features)) if features else self._new_rig()
        uplink = self._rig.map["uplink"][0]
        if hasattr(uplink, "machine_ports"):  # gale-lb always writes these, but the rigs of some revisions do not.
            uplink.machine_ports.first, uplink.machine_ports.count = KERNEL_PORTS.start, len(KERNEL_PORTS)
            self._rig.map["uplink"].update(0, uplink)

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
            cases[USED] = cases["new"]
        else:
            cases["new"] = replace(cases["new"], verdicts=cases["established"].verdicts)
            if protocol == "tcp":
                cases[MOVED] = packet.moved_slot(family, flows)
        self._used = None
        self._moved = False
        return list(cases)

    def shuffle(self, flows: int) -> None:
        """Make the packets of the open flows come in another order than that in which the flows were opened."""
        words = memoryview(self._rig.map["bench_flows"].mmap()).cast("Q")
        order = random.Random(0).sample(range(flows), flows)
        for name in ("established", "back to the client"):
            pairs = words[2 * self._cases[name].first :][: 2 * flows]
            pairs[:] = array("Q", [pairs[2 * flow + half] for flow in order for half in (0, 1)])

    def switch_tap_on(self, kind: str) -> None:
        """Start a tap of one of the kinds in TAPS, which lasts until the next load."""
        from gale.dataplane.inspection import taps
        from gale.dataplane.listening.directory import Directory
        from gale.types import PacketFilter

        taps.DEADLINE_S = 3_600
        if kind == "copied":
            taps.CAPTURE_BUDGETS = (taps.Budget(0, 1 << 40),)
        wanted = PacketFilter(ip_network("240.0.0.0/4") if kind == "unmatched" else None)
        number = (taps.SAMPLING if kind == "sampled" else taps.CAPTURING)[0]
        taps.KernelTap(taps.Tapped(self._rig.program, lambda: Directory({})), number, wanted).renew()

    def limit(self, name: str) -> str:
        """Give the service the limits of a case in LIMITS, and count its flows. Return the case that has its SYNs."""
        from bench.packet_rig import PORT, SERVICES, fast_frames
        from gale.core.config.service import read_service
        from gale.dataplane.listening.listeners import assign_numbers

        rig, (keys, verdict), new = self._rig, LIMITS[name], self._cases["new"]
        service = read_service({"name": "bench", "port": 1, **keys})
        listeners = tuple(replace(listener, limits=service.limits) for listener in rig.settings.listeners)
        settings = replace(rig.settings, listeners=listeners)
        rig.maps.write_directory(assign_numbers(listeners, settings.services, floating=settings.floating_numbers))
        rig.maps.limits.set_services(settings.limits, rig.maps.directory.numbers)
        nodes = rig.maps.slots.tables["bench"].owners if service.max_connections else b""
        rig.maps.limits.set_maxima("bench", dict.fromkeys(memoryview(nodes).cast("H"), service.max_connections))
        list(rig.maps.limits.settle())
        if not verdict:
            return "new"
        # Full members refuse all addresses. A limit for clients refuses one, once its first port has used that up.
        ports = 0 if verdict == "members_full" else 4_096
        sources = [("100.64.0.1", 1_024 + port) for port in range(ports + 1)]
        rig.store_flows(new.first, fast_frames(new.family, sources, (SERVICES[4], PORT)))
        rig.run(new.program, new.target, new.frame, new.first, min(ports, 1), 1_000)
        self._cases[name] = replace(new, first=new.first + 1, flows=ports, verdicts=frozenset({verdict}))
        return name

    def forget_flows(self) -> None:
        self._rig.forget_flows()

    def end_flows(self) -> None:
        end_flows(self._rig)

    def flood(self, packets: int) -> None:
        """Send this many SYNs of new flows, whose handshakes are never completed."""
        case = self._cases["new"]
        self._rig.run(case.program, case.target, case.frame, case.first, 0, packets)

    def run(self, name: str) -> Run:
        """Time one case."""
        rig = self._rig
        case = self._cases[name]
        if name == USED:
            self._used = self._used or UsedTables(rig, case)
            return self._used.once(PACKETS)
        if name == MOVED and not self._moved:
            rig.move_slots()
            self._moved = True
        packets = max(PACKETS, case.flows)
        where = case.frame, case.first, case.flows, packets
        if case.flows:  # These packets refresh the flows' timestamps and warm the CPU's caches.
            rig.run(case.program, case.target, *where)
        timing = self._packet.Timing(rig, packets)
        timing.once(case)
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


def serve(tree: str, mode: str, capacity: str, nodes: str) -> None:
    """Load the packet path of a tree, and carry out the calls that arrive on standard input."""
    sys.path.insert(0, tree)
    from bench import packet, packet_rig

    packet_rig.NODES = int(nodes) or packet_rig.NODES
    served = PathRunner(packet, packet_rig, mode, int(capacity))
    for line in sys.stdin:
        request, *arguments = json.loads(line)
        print(json.dumps(getattr(served, request)(*arguments)), flush=True)


if __name__ == "__main__":
    serve(*sys.argv[1:])
