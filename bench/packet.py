"""Measures the nanoseconds that gale spends on a packet. Run `python -m bench.packet [--json FILE]` as root."""

import argparse
import json
import os
import random
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from bench.packet_rig import (
    FAMILIES,
    NON_SERVICES,
    PORT,
    SERVICES,
    SOURCES,
    SYN,
    TO_CLIENT,
    TO_NO_SERVICE,
    TO_NODE,
    Family,
    Rig,
    client,
    fast_frames,
    frame,
    node_addresses,
)

MANY = 1 << 20
MODES, FLOWS = ("l2", "l3", "l4"), (1, 10_000, 1 << 17, MANY)
MOVED_FLOWS_MAX = 10_000
"""Moved slots are measured with at most this many flows, since no more need to be tracked in them at a time."""
CAPACITY, CAPACITY_FOR_MANY = 1 << 18, 1 << 21
"""The l4 tables are sized for this many flows: the default, and a larger size for the case with a million."""
SHUFFLED_FLOWS = 1 << 17
SHUFFLED, RANDOM_READ = "established, shuffled", "one random read"


@dataclass(frozen=True)
class Case:
    """A Case is one kind of packet to time.

    `program` rewrites the frame for each run and jumps into `target`, or into the empty program `floor`. The packets
    cycle through `flows` flows of the rig's flow list, starting at `first`. Nearly every packet must end with one of
    the `verdicts`, unless there are none because `target` is not the packet path.
    """

    name: str
    family: Family
    program: str
    target: str
    floor: str
    frame: bytes
    first: int
    flows: int
    verdicts: frozenset[str]


@dataclass(frozen=True)
class Figure:
    """A Figure is one line of the report. `ns` is what the packet path adds to `floor_ns`, both per packet."""

    mode: str
    ip: int
    protocol: str
    case: str
    flows: int
    ns: float
    floor_ns: float
    spread: float


def cases(mode: str, family: Family, flows: Iterable[int], sources: Mapping[int, str] = SOURCES) -> list[Case]:
    """Return the cases of a mode for each number of concurrent flows.

    Cases that do not depend on flows are included with the count 1. `sources` are the addresses that nodes reply to.
    """
    public = f"bench_public{family.ip}"
    open_flow = client(family.ip, 0)
    service = (SERVICES[family.ip], PORT)
    forwarded = frozenset({{"l2": "bridged", "l3": "tunnelled", "l4": "forwarded"}[mode]})
    packet = frame(family, open_flow, service)

    def inward(name: str, sent: bytes, first: int, count: int, ends: frozenset[str]) -> Case:
        return Case(name, family, public, "gale_public", "bench_empty", sent, first, count, ends)

    result = []
    for count in flows:
        result.append(inward("established", packet, TO_NODE, count, forwarded))
        if mode == "l4":
            answer = frame(family, (node_addresses(1)[family.ip == 6], PORT), (sources[family.ip], 1))
            for name, program in (("back to the client", "private"), ("back, verified by the card", "verified")):
                back = f"bench_{program}{family.ip}", "gale_private", "bench_empty_tc"
                result.append(Case(name, family, *back, answer, TO_CLIENT, count, frozenset({"returned"})))
        if count == 1:
            parse = frozenset({"forwarded", "returned"})  # bench_parse happens to count with these two.
            result.append(Case("parse only", family, public, "bench_parse", "bench_empty", packet, TO_NODE, 1, parse))
            elsewhere = frame(family, open_flow, (NON_SERVICES[family.ip], PORT))
            result.append(inward("no service", elsewhere, TO_NO_SERVICE, 1, frozenset({"no_service"})))
            result.append(inward("malformed", truncated(packet), TO_NODE, 1, frozenset({"malformed"})))
    return result


def new_flows(family: Family) -> Case:
    """Return the case in which every packet opens a new flow."""
    base = "10.0.0.0" if family.ip == 4 else "2001:db8:2::"
    sent = frame(family, (base, 1024), (SERVICES[family.ip], PORT), SYN)
    ends = frozenset({"opened"})
    return Case("new", family, f"bench_public{family.ip}", "gale_public", "bench_empty", sent, TO_NODE, 0, ends)


def shuffled(rounds: int, packets: int) -> list[Figure]:
    """Measure l4 with flows whose packets come in another order than they were opened in, as on a real network.

    That alternates with a program that only reads a random entry of the flow table.
    """
    rig, family = Rig("l4", CAPACITY), Family(4, "tcp")
    fill(rig, family, SHUFFLED_FLOWS)
    clients = [client(family.ip, number) for number in range(SHUFFLED_FLOWS)]
    random.Random(0).shuffle(clients)
    rig.store_flows(TO_NODE, fast_frames(family, clients, (SERVICES[family.ip], PORT)))
    forwarding = replace(cases("l4", family, [SHUFFLED_FLOWS])[0], name=SHUFFLED)
    reading = replace(forwarding, name=RANDOM_READ, target="bench_read", verdicts=frozenset())
    timing = Timing(rig, packets)
    for _ in range(3 * rounds):  # Comparing two figures needs more rounds than one figure does.
        for case in (forwarding, reading):
            timing.warm_up(case)
            timing.once(case)
    return timing.figures()


def moved_slot(family: Family, flows: int) -> Case:
    """Return the l2 and l3 case of connections that stay with their previous node after their slot has moved."""
    sent = frame(family, client(family.ip, 0), (SERVICES[family.ip], PORT))
    ends = frozenset({"stayed"})
    return Case(
        "slot has moved", family, f"bench_public{family.ip}", "gale_public", "bench_empty", sent, TO_NODE, flows, ends
    )


def truncated(packet: bytes) -> bytes:
    """Return the frame with an IP header that claims more bytes than the frame has."""
    longer = bytearray(packet)
    longer[16 if packet[12:14] == b"\x08\x00" else 18] = 0x05
    return bytes(longer)


class Timing:
    """A Timing runs cases on a rig and collects, for each run, the case's time and the time of its floor."""

    def __init__(self, rig: Rig, packets: int) -> None:
        self._rig = rig
        self._packets = packets
        self.runs: dict[Case, list[tuple[int, int]]] = {}

    def warm_up(self, case: Case) -> None:
        """Send one untimed packet of each flow.

        A flow's first packet in each second also updates its timestamps, which costs several times as much. Without
        this, the share of such packets in a timed run would depend on how long the other cases have taken.
        """
        self._rig.run(case.program, case.target, case.frame, case.first, case.flows, case.flows)

    def once(self, case: Case) -> None:
        """Time a case and its floor once, and check that the packets got the expected verdicts."""
        rig = self._rig
        packets = max(self._packets, case.flows)
        if not case.flows:
            rig.forget_flows()
            packets = min(packets, CAPACITY // 2)
        where = case.frame, case.first, case.flows, packets
        floor = rig.run(case.program, case.floor, *where)
        before = rig.counters()
        whole = rig.run(case.program, case.target, *where)
        moved = {name: count - before[name] for name, count in rig.counters().items() if count != before[name]}
        if case.verdicts and sum(moved.get(name, 0) for name in case.verdicts) < 0.97 * packets:
            raise SystemExit(f"{rig.mode} {case.family} {case.name}, {case.flows} flows: the packets ended in {moved}")
        self.runs.setdefault(case, []).append((whole, floor))

    def figures(self) -> list[Figure]:
        return [_figure(self._rig.mode, case, runs) for case, runs in self.runs.items()]


def _figure(mode: str, case: Case, runs: Sequence[tuple[int, int]]) -> Figure:
    net = [whole - floor for whole, floor in runs]
    first, median, third = statistics.quantiles(net, n=4, method="inclusive") if len(net) > 1 else [net[0]] * 3
    floor = statistics.median(floor for _, floor in runs)
    return Figure(
        mode, case.family.ip, case.family.protocol, case.name, case.flows, median, floor, round(third - first, 1)
    )


def measure(mode: str, rounds: int, packets: int, flows: Sequence[int]) -> list[Figure]:
    """Measure all cases of a mode. l4 flows share their tables, so each IP version and protocol is measured alone.

    Each case runs in the kernel through BPF_PROG_TEST_RUN, on one CPU and with many packets at a time (bench/packet.c).
    The cases alternate, because a machine's speed drifts. A figure is the median, over all rounds, of the case's time
    minus its floor, which is the same run without the packet path.
    """
    rig = Rig(mode, CAPACITY_FOR_MANY if mode == "l4" and max(flows) == MANY else CAPACITY)
    figures = []
    for family in FAMILIES:
        fill(rig, family, max(flows))
        timing = Timing(rig, packets)
        chosen = cases(mode, family, flows)
        for _ in range(rounds):
            for case in chosen:
                timing.once(case)
        if mode != "l4" and family.protocol == "tcp":
            rig.move_slots()
            for _ in range(rounds):
                for count in (count for count in flows if count <= MOVED_FLOWS_MAX):
                    timing.once(moved_slot(family, count))
            rig.settle_slots()
        if mode == "l4" and 1 in flows:
            for _ in range(rounds):
                timing.once(new_flows(family))
        figures += timing.figures()
    return figures


def fill(rig: Rig, family: Family, flows: int) -> None:
    """Prepare this many established flows in a rig, and one flow that matches no service."""
    rig.store_flows(TO_NO_SERVICE, [frame(family, client(family.ip, 0), (NON_SERVICES[family.ip], PORT))])
    if rig.mode == "l4":
        rig.open_flows(family, flows)
    else:
        clients = [client(family.ip, number) for number in range(flows)]
        rig.store_flows(TO_NODE, fast_frames(family, clients, (SERVICES[family.ip], PORT)))


def everything(rounds: int, packets: int) -> list[Figure]:
    figures = []
    for mode in MODES:
        few = [count for count in FLOWS if count < MANY or mode != "l4"]
        figures += measure(mode, rounds, packets, few)
        if mode == "l4":
            figures += measure(mode, rounds, packets, [MANY])
    figures += shuffled(rounds, packets)
    return figures


def format_figures(figures: Sequence[Figure]) -> str:
    lines = [f"{'mode':<9}{'':<11}{'case':<28}{'flows':>8}{'ns':>9}{'spread':>8}{'floor':>8}"]
    for row in figures:
        what = f"{row.mode:<9}IPv{row.ip} {row.protocol:<6}{row.case:<28}{row.flows or '':>8}"
        lines.append(f"{what}{row.ns:>9g}{row.spread:>8g}{row.floor_ns:>8g}")
    return "\n".join(lines)


def main() -> None:
    """Pin this process to one CPU, run the measurements, and print them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to this file")
    parser.add_argument("--quick", action="store_true", help="run 3 rounds of 100,000 packets, as a trial only")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    figures = everything(3, 100_000) if arguments.quick else everything(7, 200_000)
    print(format_figures(figures))
    if arguments.json:
        arguments.json.write_text(json.dumps([asdict(line) for line in figures], indent=1) + "\n")


if __name__ == "__main__":
    main()
