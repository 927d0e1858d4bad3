"""Measures how soon new connections are on the standbys, and what that costs, at 50,000 connections a second.

Two cores cannot open that many connections with sockets. So the segments go through the holder's attached programs in
the kernel's test runs, which forward nothing. All replication is real, in a lab of three load balancers with TLS. Its
cost is the CPU time of the whole machine, less that of the same connections through a single load balancer.
"""

import json
import mmap
import os
import socket
import statistics
import struct
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from bench.figures import report
from bench.kernel_maps import map_of, program_of
from bench.load_generators import cpu_sample
from gale.dataplane.programs.program import load_source
from gale.errors import HostError
from gale.linux.bpf.syscall import map_info
from gale.linux.bpf.test_run import run_program
from gale.linux.netlink.attach import attach_xdp
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT
from tests.support.floating import wait_for_holder
from tests.support.helpers import others

RATE = 50_000
LIFETIMES_S = {"connections of 20 ms": 0.02, "connections of 0.5 s": 0.5}
"""A single node has 64,512 ports, so at this rate, a connection cannot last much longer."""
BATCH_S = 0.01
SAMPLE_EVERY = 5  # One more connection is followed in every fifth batch.
GIVE_UP_S = 10.0
FIN, SYN, ACK = 0x01, 0x02, 0x10
FLOW_SIZE, SET_SIZE = 32, 16 * 32  # These are the bytes of an entry of `flows`, and of a set of them.

Endpoint = tuple[str, int]


class Holder:
    """A Holder runs segments through the programs of the load balancer that holds the address, in its namespace."""

    def __init__(self, lab: Lab, name: str) -> None:
        pid = lab.running(name)["lb"].pid
        self._programs = {side: program_of(pid, f"gale_{side}") for side in ("public", "private")}
        links = json.loads(lab.run(name, ["ip", "-json", "link"]).stdout)
        self._macs = {link["ifname"]: bytes.fromhex(link.get("address", "").replace(":", "")) for link in links}
        address, _, port = lab.topology.endpoints[0].rpartition(":")
        self._service = address, int(port)
        self._node = str(lab.topology.instance("node-0").private), NODE_HTTP_PORT
        self._source = lab.topology.source(0)[0]
        text = Path(__file__).with_suffix(".c").read_bytes()
        self._generator = load_source(text, [], {"from_clients": "xdp", "from_node": "tc"})
        self._generator.maps["to_xdp"].update(0, self._programs["public"])
        self._generator.maps["to_tc"].update(0, self._programs["private"])

    def prepare(self) -> None:
        """Attach the generator to lo, because a repeated test run of an unattached XDP program waits for the kernel."""
        attach_xdp("lo", self._generator.fds["from_clients"], "from_clients", ["generic"])

    def open(self, first: int, count: int) -> None:
        for flags, from_node in ((SYN, False), (SYN | ACK, True), (ACK, False)):
            self._send_many(flags, from_node, first, count)

    def close(self, first: int, count: int) -> None:
        for from_node in (False, True):
            self._send_many(FIN | ACK, from_node, first, count)

    def send(self, client: Endpoint, flags: int, from_node: bool = False) -> None:
        """Send one segment of a connection whose port is below those of the generator."""
        run_program(self._programs["private" if from_node else "public"], self._frame(client, flags, from_node))

    def _send_many(self, flags: int, from_node: bool, first: int, count: int) -> None:
        frame = self._frame(("0.0.0.0", 0), flags, from_node)
        self._generator.maps["generator"].update(0, frame[:56] + struct.pack("=I4x", first))
        run_program(self._generator.fds["from_node" if from_node else "from_clients"], frame, count)

    def _frame(self, client: Endpoint, flags: int, from_node: bool) -> bytes:
        """Return a segment. Its checksums are wrong, but gale only updates them."""
        source, destination = (self._node, (self._source, client[1])) if from_node else (client, self._service)
        addresses = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
        ip = struct.pack("!BBHHHBBH", 0x45, 0, 40, 1, 0, 64, socket.IPPROTO_TCP, 0) + addresses
        tcp = struct.pack("!HHIIBBHHH", source[1], destination[1], 1 if flags & SYN else 2, 2, 0x50, flags, 1024, 0, 0)
        return (self._macs["private" if from_node else "public"] + bytes(6) + b"\x08\x00" + ip + tcp).ljust(60, b"\0")


def flow_table(lab: Lab, name: str) -> mmap.mmap:
    descriptor = map_of(lab.running(name)["lb"].pid, b"flows")
    try:
        return mmap.mmap(descriptor, FLOW_SIZE * map_info(descriptor).max_entries, prot=mmap.PROT_READ)
    finally:
        os.close(descriptor)


def batches(holder: Holder, seconds: float, lifetime_s: float) -> Iterator[int]:
    """Open and close connections at the rate, and yield how many have been opened after each batch."""
    began_s, total, open_batches = time.monotonic(), 0, deque[tuple[float, int, int]]()
    while (now_s := time.monotonic() - began_s) < seconds or open_batches:
        while open_batches and now_s - open_batches[0][0] >= lifetime_s:
            holder.close(*open_batches.popleft()[1:])
        if now_s < seconds and (count := min(int(RATE * now_s) - total, round(4 * RATE * BATCH_S))):
            holder.open(total, count)
            open_batches.append((now_s, total, count))
            total += count
        yield total
        time.sleep(max(0.0, now_s + BATCH_S - (time.monotonic() - began_s)))


def busy_s(work: Iterator[object]) -> float:
    """Return the CPU time that all cores spend while an iterator runs."""
    before = [cpu_sample(core) for core in range(os.cpu_count() or 1)]
    deque(work, maxlen=0)
    return sum(cpu_sample(core).busy_s(sample) for core, sample in enumerate(before))


def cost_us(holder: Holder, seconds: float, lifetime_s: float) -> float:
    """Return the machine's CPU time for each connection, beyond that of the idle lab."""
    time.sleep(2)  # The ports of the previous run become free.
    idle_s = busy_s(map(time.sleep, [seconds + lifetime_s]))
    opened: list[int] = []
    loaded_s = busy_s(map(opened.append, batches(holder, seconds, lifetime_s)))
    if opened[-1] < 0.95 * RATE * seconds:
        raise HostError(f"only {opened[-1] / seconds:.0f} connections a second were opened, instead of {RATE}")
    return 1e6 * (loaded_s - idle_s) / opened[-1]


def delays_s(holder: Holder, tables: list[mmap.mmap], seconds: float, lifetime_s: float) -> list[float]:
    """Return for sampled connections how long after their node's SYN/ACK all standbys had them.

    The first table is the holder's. A flow is in the same set of all tables, so only that one has to be searched.
    """
    delays, waiting = [], list[tuple[bytes, int, float]]()

    def collect() -> None:
        for key, start, began_s in waiting[:]:
            if all(key in table[start : start + SET_SIZE] for table in tables[1:]):
                delays.append(time.monotonic() - began_s)
                waiting.remove((key, start, began_s))

    time.sleep(2)
    for number, _ in enumerate(batches(holder, seconds, lifetime_s)):
        sample, is_skipped = divmod(number, SAMPLE_EVERY)
        if not is_skipped:
            client = f"100.127.{round(100 * lifetime_s)}.1", 1 + sample % 1023
            holder.send(client, SYN)
            key = socket.inet_aton(client[0]) + client[1].to_bytes(2)
            if (found_at := tables[0].find(key, 0)) < 0:
                raise HostError("the holder has created no flow for a SYN")
            waiting.append((key, found_at // SET_SIZE * SET_SIZE, time.monotonic()))
            holder.send(client, SYN | ACK, from_node=True)
            for flags, from_node in ((ACK, False), (FIN | ACK, False), (FIN | ACK, True)):
                collect()
                holder.send(client, flags, from_node)
        collect()
    return delays + [GIVE_UP_S] * len(waiting)


@contextmanager
def cluster(load_balancers: int) -> Iterator[tuple[Lab, str, Holder]]:
    """Start a lab, and yield it with the name of the holder."""
    lab = Lab("gale-replication")
    lab.down()
    try:
        lab.up(LabOptions(load_balancers=load_balancers, nodes=1, floating=True, tls=True, checks_timeout="5s"))
        lab.wait_routing(60)
        name = wait_for_holder(lab)
        holder = Holder(lab, name)
        netns.inside(lab.topology.instance(name).namespace, holder.prepare)
        yield lab, name, holder
    finally:
        lab.down()


def measure(seconds: float) -> Iterator[dict[str, dict[str, float]]]:
    with cluster(1) as (lab, name, holder):
        inside = partial(netns.inside, lab.topology.instance(name).namespace)
        alone_us = {kind: inside(partial(cost_us, holder, seconds, lasts_s)) for kind, lasts_s in LIFETIMES_S.items()}
    with cluster(3) as (lab, name, holder):
        inside = partial(netns.inside, lab.topology.instance(name).namespace)
        tables = [flow_table(lab, machine) for machine in (name, *others(lab, name))]
        for kind, lasts_s in LIFETIMES_S.items():
            added_us = inside(partial(cost_us, holder, seconds, lasts_s)) - alone_us[kind]
            delays = inside(partial(delays_s, holder, tables, seconds, lasts_s))
            p99_s = statistics.quantiles(delays, n=100, method="inclusive")[-1]
            row = {
                "99 % are on both standbys after, ms": 1_000 * p99_s,
                "CPU time of one load balancer alone, µs": alone_us[kind],
                "more CPU time with two standbys, µs": added_us,
            }
            yield {kind: row}
        if wait_for_holder(lab) != name:
            raise HostError("the address has moved during the measurement")


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Measure each figure for 3 seconds instead of 10.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    report(measure(3 if quick else 10), file)


if __name__ == "__main__":
    main()
