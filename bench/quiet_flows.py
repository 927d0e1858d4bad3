"""Measures what a client's packet costs after its flow was quiet for a second, beside the same packet of a busy flow.

Most database and chat connections are that quiet. Such a packet also refreshes its flow, which takes one more
random read now and then (bpf/flows/refresh.c). Run `python -m bench.quiet_flows [--json FILE]` as root.
"""

import argparse
import os
import random
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from bench import packet
from bench.figures import report
from bench.named_flows import SERVER_NAME, open_named_flows, stamped
from bench.packet_rig import NAMED_PORT, PORT, SERVICES, TO_NODE, Family, Rig, client, fast_frames

TCP = Family(4, "tcp")
QUIET_S = 1.05


def measure(server_name: str, flows: int, rounds: int) -> dict[str, float]:
    """Send one packet of each flow in random order after a pause, and at once another, and compare the two runs."""
    rig = Rig("l4", packet.CAPACITY, server_name=server_name)
    if server_name:
        open_named_flows(rig, TCP, flows)
    else:
        rig.open_flows(TCP, flows)
    clients = [client(TCP.ip, number) for number in range(flows)]
    random.Random(0).shuffle(clients)
    rig.store_flows(TO_NODE, fast_frames(TCP, clients, (SERVICES[TCP.ip], NAMED_PORT if server_name else PORT)))
    case = stamped(packet.cases("l4", TCP, [flows])[0])
    read = replace(case, target="bench_read", verdicts=frozenset())
    timing = packet.Timing(rig, flows)
    timing.warm_up(case)
    for _ in range(rounds):
        time.sleep(QUIET_S)
        for turn in (case, case, read):
            timing.once(turn)
    both, reads = ([whole - floor for whole, floor in timing.runs[turn]] for turn in (case, read))
    quiet, busy = both[::2], both[1::2]
    return {
        "ns for a packet of a busy flow": median(busy),
        "ns for a packet after a quiet second": median(quiet),
        "quiet over busy": round(median(q / b for q, b in zip(quiet, busy, strict=True)), 2),
        "ns for one random read": median(reads),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    flows, rounds = (1 << 12, 1) if options.quick else (packet.SHUFFLED_FLOWS, 15)
    names = {"plain": "", "with a server name": SERVER_NAME}
    report(({label: measure(name, flows, rounds)} for label, name in names.items()), options.json, rounds)


if __name__ == "__main__":
    main()
