"""Measures what many services cost a packet. Run `python -m bench.lookup` as root.

The same open flows alternate between three setups: a single service with 10 members, one of 1,000 such services, and
all 1,000 at once. A quarter of the services use port 443. The members are separate ports on ten machines. The ratios
are medians over the rounds.
"""

import os
import socket
import struct
from dataclasses import replace
from statistics import median

from bench import packet
from bench.packet_rig import (
    ACK,
    MACS,
    MTU,
    NODE_LINK,
    SOURCES,
    SYN,
    TO_CLIENT,
    TO_NODE,
    Endpoint,
    Family,
    Rig,
    client,
    frame,
    node_addresses,
    settings,
)
from gale.dataplane.links import Hop
from gale.dataplane.listeners import with_changed_services
from gale.dataplane.settings import Listener
from gale.linux.bpf.test_run import run_program

SERVICES, ADDRESSES, MEMBERS, SLOTS, FLOWS = 1_000, 250, 10, 1_024, 10_000
ROUNDS, PACKETS = 60, 50_000
FAMILY = Family(4, "tcp")
_ENDS = struct.Struct("!30x4sHH")  # This reads the destination address and both ports of a frame.


def destination(service: int) -> Endpoint:
    return f"198.51.100.{1 + service % ADDRESSES}", 443 + service // ADDRESSES


def prepared(mode: str, services: int, used: int) -> packet.Timing:
    """Load a packet path with this many services, and open flows to the first `used` of them."""
    rig = Rig(mode)
    hop = Hop(MACS, NODE_LINK, 0, MTU, True)
    for service in range(services):
        first, port = (1 + service * MEMBERS, 10_000 + service) if mode == "l4" else (1, 0)
        for member in range(MEMBERS):
            rig.maps.set_node(first + member, *node_addresses(1 + member), hop, hop, port)
        rig.maps.slots.assign(
            f"s{service}", struct.pack(f"={SLOTS}H", *(first + slot % MEMBERS for slot in range(SLOTS)))
        )
    listeners = tuple(Listener(f"s{number}", *destination(number), "tcp", 443, mode) for number in range(services))
    wanted = replace(settings(mode, 1), listeners=listeners)
    rig.maps.write_directory(with_changed_services(rig.maps.directory, wanted, ("bench", *wanted.services), 0, 0))
    for flow in range(FLOWS):
        ends = client(4, flow), destination(flow % used)
        rig.store_flows(TO_NODE + flow, [frame(FAMILY, *ends)])
        if rig.program.private_fd is not None:
            sent = run_program(rig.program.public_fd, frame(FAMILY, *ends, SYN)).packet
            node, source_port, port = _ENDS.unpack_from(sent)
            answer = frame(FAMILY, (socket.inet_ntoa(node), port), (SOURCES[4], source_port), SYN | ACK)
            run_program(rig.program.private_fd, answer)
            rig.store_flows(TO_CLIENT + flow, [answer])
    return packet.Timing(rig, PACKETS)


def main() -> None:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    print(f"{'ns above an empty program':<34}{'one service':>14}{'one of 1,000':>14}{'all 1,000':>14}")
    for mode in ("l2", "l3", "l4"):
        timings = [prepared(mode, *counts) for counts in ((1, 1), (SERVICES, 1), (SERVICES, SERVICES))]
        for case in packet.cases(mode, FAMILY, [FLOWS])[:2]:
            for timing in timings * ROUNDS:
                timing.once(case)
            single, *many = ([max(whole - floor, 1) for whole, floor in timing.runs[case]] for timing in timings)
            ratios = (median(ns / base for ns, base in zip(runs, single, strict=True)) for runs in many)
            print(f"{mode} {case.name:<31}{median(single):>14.0f}", *(f"{ratio:>7.2f} times" for ratio in ratios))


if __name__ == "__main__":
    main()
