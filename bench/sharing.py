"""Measures what it costs to replicate new flows. Run `python -m bench.sharing [--json FILE]` as root.

Sender and receiver both run in this process, each with its own tables. gRPC and TLS are left out, because they handle
64 KB at a time.
"""

import argparse
import json
import statistics
import time
from pathlib import Path

from bench.packet_rig import FAMILIES, Family, Rig
from gale.dataplane.flows.sharing import FlowTransfer
from gale.lb.floating.flow_sender import PeerQueue
from gale.rpc.flow_messages import flow_batch, flows_from_batch
from gale.rpc.v1 import flows_pb2 as pb
from gale.types import FlowSyncMessage
from tests.support.about import about

FLOWS = 100_000
ROUNDS, QUICK_ROUNDS = 5, 3


class Peer:
    """A Peer is the part of a load balancer that sends or receives flows."""

    def __init__(self, holds: bool) -> None:
        self.rig = Rig("l4", floating=True)
        self.transfer = FlowTransfer(self.rig.program, lambda: self.rig.maps.directory, ["address"])
        if not holds:
            self.rig.map["leases"].update(1, bytes(16))


def measure(family: Family, rounds: int) -> dict[str, float]:
    """Return the median CPU seconds and megabits that replicating FLOWS flows at once takes."""
    holder = Peer(holds=True)
    other = Peer(holds=False)
    turns = [replicate(family, holder, other) for _ in range(rounds)]
    return {figure: round(statistics.median(turn[figure] for turn in turns), 4) for figure in turns[0]}


def replicate(family: Family, holder: Peer, other: Peer) -> dict[str, float]:
    """Open flows on the holder, copy them to the other peer, and time each stage."""
    holder.rig.open_flows(family, FLOWS)
    other.rig.forget_flows()
    start_s = time.thread_time()
    changes = list(holder.transfer.changes())
    read_s = time.thread_time()
    queue = PeerQueue()
    messages: list[bytes] = []
    for part in changes:
        queue.put(part)
    while (flows := queue.take()).count:
        messages.append(flow_batch(FlowSyncMessage(flows, complete=True)).SerializeToString())
    packed_s = time.thread_time()
    refused = sum(
        other.transfer.adopt(flows_from_batch(pb.FlowBatch.FromString(message)).flows) for message in messages
    )
    entered_s = time.thread_time()
    sent = sum(part.count for part in changes)
    if sent < 0.98 * FLOWS or refused > 0.01 * FLOWS:
        raise SystemExit(f"of {FLOWS} flows, {sent} were sent, and the receiver refused {refused} of those")
    return {
        "sender reads its kernel, CPU s": read_s - start_s,
        "sender encodes for each receiver, CPU s": packed_s - read_s,
        "sent to each receiver, Mbit": 8e-6 * sum(map(len, messages)),
        "receiver writes its kernel, CPU s": entered_s - packed_s,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="run three rounds")
    parser.add_argument("--json", type=Path, help="also write the figures to this file")
    arguments = parser.parse_args()
    rounds = QUICK_ROUNDS if arguments.quick else ROUNDS
    results = {
        f"IPv{family.ip}, {family.protocol.upper()}": measure(family, rounds)
        for family in FAMILIES
        if (family.ip, family.protocol) in ((4, "tcp"), (6, "udp"))
    }
    for name, figures in results.items():
        print(name, *(f"{key} {value:g}" for key, value in figures.items()), sep="   ")
    if arguments.json:
        machine = about("python -m bench.sharing", quick=arguments.quick)
        arguments.json.write_text(json.dumps({"about": machine, "results": results, "rounds": rounds}, indent=1) + "\n")


if __name__ == "__main__":
    main()
