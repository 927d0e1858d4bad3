"""Measures the connection log: that it keeps up with 20,000 connections a second, and what it costs.

Two cores cannot open that many connections with sockets, so the frames of whole TCP connections go through the real
packet path in the kernel's test runs. gale-lb's own recorder collects the records and writes them to files, and the
benchmark counts them there. `python -m bench.growth --open-flows REVISION` measures services without the key.
"""

import argparse
import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_network
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench import packet
from bench.packet_rig import (
    ACK,
    PORT,
    SERVICES,
    SOURCES,
    SYN,
    TO_CLIENT,
    TO_NODE,
    Family,
    Rig,
    client,
    fast_frames,
    frame,
    node_addresses,
)
from gale.config.lb import ConnectionLogKeys
from gale.core.connection_log import Query, decoded_batch, stored_batches
from gale.core.state import ClusterState
from gale.dataplane.directory_map import stored_options
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.records import KernelRecords
from gale.dataplane.settings import ListenerOption
from gale.lb.connection_log.recorder import DIRECTORY, ConnectionLog
from gale.lb.connection_log.segments import segment_paths

RATE = 20_000
STEP_S = 0.05
BURST_S = 0.5
"""Connections are sent in bursts this far apart, because each test run of an XDP program first waits for the kernel."""
FIN = 0x01
TCP, UDP = Family(4, "tcp"), Family(4, "udp")
PACKETS, MANY_FLOWS = 20_000, 1 << 14
DIRECTIONS = {"established": "to the node", "back to the client": "to the client"}
FLOOD_FLOWS, FLOOD_PACKETS = 1 << 14, 100_000

Figures = dict[str, float]


@contextmanager
def recorder(rig: Rig) -> Iterator[tuple[ConnectionLog, Path]]:
    """Provide gale-lb's recorder for a rig, and the folder of its files."""
    classifier = FlowClassifier(FlowTables(rig.program, rig.maps, rig.settings))
    kernel = KernelRecords(rig.program, lambda: classifier)
    with TemporaryDirectory(dir="/var/tmp") as folder:
        log = ConnectionLog(lambda: kernel, Path(folder), ConnectionLogKeys)
        try:
            yield log, Path(folder) / DIRECTORY
        finally:
            log.close()


def set_logged(rig: Rig, logged: bool) -> None:
    listeners = rig.map["directory"].Leaf.from_buffer(rig.map["directory"].mmap()).listeners
    options = ListenerOption.LOGGED if logged else ListenerOption(0)
    for number, entry in rig.maps.directory.entries.items():
        listeners[number].options = stored_options(replace(entry, options=options))


def packet_costs(rig: Rig, flows: int, rounds: int) -> Figures:
    """Time the packets of established flows, while their listener's option is switched on and off."""
    set_logged(rig, True)
    packet.fill(rig, TCP, flows)
    figures = Figures()
    for case in (candidate for candidate in packet.cases("l4", TCP, [flows]) if candidate.name in DIRECTIONS):
        timings = {logged: packet.Timing(rig, PACKETS) for logged in (True, False)}
        for _ in range(rounds):
            for logged, timing in timings.items():
                set_logged(rig, logged)
                timing.warm_up(case)
                timing.once(case)
        with_log, without = ([whole - floor for whole, floor in timing.runs[case]] for timing in timings.values())
        name = f"a packet {DIRECTIONS[case.name]}, {flows:,} flow{'s' * (flows > 1)}"
        figures[f"ns for {name}, with the log"] = median(with_log)
        figures[f"ns for {name}, without the log"] = median(without)
        figures[f"logged over plain for {name}"] = round(median(map(truediv, with_log, without)), 2)
    rig.map["logged_flows"].clear()
    counters = rig.map["byte_counters"].mmap()
    counters[:] = bytes(len(counters))
    return figures


def list_connections(rig: Rig, count: int) -> None:
    """Fill the flow list with clients that keep their own port, so that the nodes' frames are known in advance."""
    set_logged(rig, False)
    clients = [client(4, number) for number in range(count * 3 // 2)]
    rig.open_flows(TCP, len(clients))
    pairs = zip(clients, rig.reply_sources(TCP, clients, in_order=True), strict=True)
    kept, nodes = zip(*((own, node) for own, node in pairs if own[1] == node[1]), strict=True)
    if len(kept) < count:
        raise SystemExit(f"only {len(kept)} of {len(clients)} clients have kept their port")
    rig.store_flows(TO_NODE, fast_frames(TCP, kept, (SERVICES[4], PORT)))
    rig.store_flows(TO_CLIENT, fast_frames(TCP, nodes, (SOURCES[4], 0)))
    rig.forget_flows()
    set_logged(rig, True)


def send_connections(rig: Rig, first: int, count: int) -> None:
    """Send the handshakes, the data and the FINs of these connections of the flow list."""
    for flags in (SYN, ACK, FIN | ACK):
        request = frame(TCP, client(4, 0), (SERVICES[4], PORT), flags)
        rig.run("bench_public4", "gale_public", request, TO_NODE + first, count, count)
        reply = frame(TCP, (node_addresses(1)[0], PORT), (SOURCES[4], 1), flags | ACK)
        rig.run("bench_private4", "gale_private", reply, TO_CLIENT + first, count, count)


async def settle(log: ConnectionLog, expected: int) -> None:
    """Run the recorder until it has accounted for this many connections, or for a minute."""
    end_s = time.monotonic() + 60
    while log.counts["written"] + log.counts["dropped"] < expected and time.monotonic() < end_s:
        log.advance(ClusterState())
        await asyncio.sleep(STEP_S)


async def steady_rate(rig: Rig, seconds: int) -> Figures:
    """Log RATE connections a second, and fail unless the files have exactly one record for each."""
    total, per_burst = RATE * seconds, round(RATE * BURST_S)
    list_connections(rig, total)
    with recorder(rig) as (log, directory):
        began_s, cpu_s = time.monotonic(), time.process_time()
        for first in range(0, total, per_burst):
            before_s = time.thread_time()
            send_connections(rig, first, per_burst)
            cpu_s += time.thread_time() - before_s  # Forwarding is not the recorder's work.
            log.advance(ClusterState())
            await asyncio.sleep(max(0.0, began_s + (first + per_burst) / RATE - time.monotonic()))
        sending_s = time.monotonic() - began_s
        await settle(log, total)
        delay_s, recorder_s = time.monotonic() - began_s - sending_s, time.process_time() - cpu_s

        segments = [path.read_bytes() for path in segment_paths(directory).values()]
        batches = [decoded_batch(stored) for segment in segments for _, stored in stored_batches(segment)]
        records = [record for batch in batches for _, record in batch.matching(Query())]
        distinct = {(record.client, record.client_port) for record in records if record.ended_by == "client_closed"}
        if not total == len(records) == len(distinct):
            raise SystemExit(f"{total} connections have left {len(records)} records, {len(distinct)} of them right")
        search_s = time.monotonic()
        await log.search(Query(clients=ip_network("198.51.100.0/24")), 100)
        search_s = time.monotonic() - search_s
    return {
        "connections a second": round(total / sending_s, 1),
        "connections": total,
        "records on the disk": len(records),
        "records dropped": log.counts["dropped"],
        "seconds until the last record was written": round(delay_s, 1),
        "% of a core for gale-lb": round(100 * recorder_s / sending_s, 1),
        "bytes on the disk for a record": round(sum(map(len, segments)) / total, 1),
        "seconds to search a million records": round(search_s * 1e6 / total, 2),
    }


async def overload(seconds: int) -> Figures:
    """Open UDP flows as fast as possible in small tables, and fail unless each is either logged or counted."""
    rig = Rig("l4", FLOOD_FLOWS, log=True)
    case = packet.new_flows(UDP)
    with recorder(rig) as (log, _):
        began_s = time.monotonic()
        while time.monotonic() < began_s + seconds:
            rig.run(case.program, case.target, case.frame, case.first, 0, FLOOD_PACKETS)
            log.advance(ClusterState())
            await asyncio.sleep(STEP_S / 10)
        opened = rig.counters()["opened"]
        rig.forget_flows()
        await settle(log, opened)
    if log.counts["written"] + log.counts["dropped"] != opened:
        raise SystemExit(f"{opened} flows were opened, but the log has counted {dict(log.counts)}")
    return {
        "flows a second in a flood": round(opened / seconds, 1),
        "records written in the flood": log.counts["written"],
        "records dropped and counted in the flood": log.counts["dropped"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    rig = Rig("l4", packet.CAPACITY, log=True)
    rounds = 10 if options.quick else 100
    figures = packet_costs(rig, 1, rounds) | packet_costs(rig, MANY_FLOWS, rounds)
    figures |= asyncio.run(steady_rate(rig, 3 if options.quick else 10))
    figures |= asyncio.run(overload(1 if options.quick else 5))
    text = json.dumps({"results": figures}, indent=1)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")


if __name__ == "__main__":
    main()
