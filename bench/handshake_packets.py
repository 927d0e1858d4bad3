"""Times the packets of connections that were routed by server name, and those of other services beside them."""

import struct
from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean

from bench import packet
from bench.growth import Ratio, open_flows, tree_of
from bench.honest_clients import SERVER_NAME, client_hello
from bench.packet_rig import (
    ACK,
    NAMED_PORT,
    PORT,
    SERVICES,
    SOURCES,
    SYN,
    TO_CLIENT,
    TO_NODE,
    Endpoint,
    Family,
    Rig,
    client,
    fast_frames,
    node_addresses,
    run_repeatedly,
)
from bench.turns import SIDE_PACKETS, Turns
from gale.dataplane import packets
from gale.dataplane.address import plain
from gale.linux.bpf.syscall import program_info
from gale.linux.bpf.test_run import run_program

RELEASE = "3a514f4"  # This is version 0.4.0, the last one that cannot splice.
DIRECTIONS = {"established": "to the node", "back to the client": "to the client"}
STAMPS = b"\x01\x01\x08\x0a" + struct.pack("!II", 1_000, 0)
SYN_OPTIONS = b"\x02\x04\x05\xa0\x01\x03\x03\x07\x01\x01\x04\x02" + STAMPS
"""These are a segment size, a window scale, SACK and timestamps, as Linux sends them."""

Ends = tuple[bytes, bytes, int, int]
"""Ends are the source and destination addresses of a frame, and then its ports."""


def segment(ends: Ends, flags: int, sequence: int, acknowledged: int, data: bytes = b"") -> bytes:
    """Build a frame with TCP timestamps and correct checksums."""
    options = SYN_OPTIONS if flags & SYN else STAMPS
    words = (packets.TCP.size + len(options)) // 4
    header = packets.TCP.pack(*ends[2:], sequence, acknowledged % (1 << 32), words << 4, flags, 1024, 0, 0)
    return packets.frame(bytes(12), ends[0], ends[1], packets.PROTOCOL_TCP, header + options + data)


def _ends(source: Endpoint, destination: Endpoint) -> Ends:
    return plain(source[0]), plain(destination[0]), source[1], destination[1]


def open_named_flows(rig: Rig, family: Family, flows: int) -> None:
    """Open this many flows of the named service, each with its whole handshake, and store them in the flow list."""
    rig.forget_flows()
    service, hello = (SERVICES[family.ip], NAMED_PORT), client_hello()
    clients = [client(family.ip, number) for number in range(flows)]
    head = struct.Struct("!26x4s4sHHI" if family.ip == 4 else "!22x16s16sHHI")
    public, private = rig.program.fds["gale_public"], rig.program.fds["gale_private"]
    for endpoint in clients:
        ends = _ends(endpoint, service)
        *_, cookie = head.unpack_from(run_program(public, segment(ends, SYN, 0, 0)).packet)
        syn = run_program(public, segment(ends, ACK, 1, cookie + 1, hello)).packet
        source, node, source_port, node_port, _ = head.unpack_from(syn)
        back = node, source, node_port, source_port
        run_repeatedly(private, segment(back, SYN | ACK, 0, 1), 1)
        run_repeatedly(private, segment(back, ACK, 1, 1 + len(hello)), 1)
    rig.store_flows(TO_NODE, fast_frames(family, clients, service))
    rig.store_flows(TO_CLIENT, fast_frames(family, rig.reply_sources(family, clients), (SOURCES[family.ip], 0)))


def stamped(case: packet.Case) -> packet.Case:
    """Give a case a frame with timestamps, which gale has to translate. Each packet gets its flow's ports later."""
    version = case.family.ip
    if case.first == TO_NODE:
        ends = _ends(client(version, 0), (SERVICES[version], PORT))
    else:
        ends = _ends((node_addresses(1)[version == 6], PORT), (SOURCES[version], 1))
    return replace(case, frame=segment(ends, ACK, 1, 2, bytes(10)))


def _by_turns(turns: Turns, rigs: tuple[Rig, Rig], case: packet.Case) -> tuple[float, float]:
    """Return the nanoseconds above the floor that a case takes on each of two rigs."""
    hook = "xdp" if case.first == TO_NODE else "tc"
    programs = [program_info(rig.program.fds[case.program]).id for rig in rigs]

    def timed(target: str) -> tuple[float, float]:
        for rig in rigs:  # These packets also refresh the flows' timestamps.
            rig.run(case.program, target, case.frame, case.first, case.flows, case.flows)
        return turns.run(hook, programs, case.frame)

    floor = fmean(timed(case.floor))
    (verdict,) = case.verdicts
    before = [rig.counters()[verdict] for rig in rigs]
    first, second = timed(case.target)
    for rig, count in zip(rigs, before, strict=True):
        if rig.counters()[verdict] - count < 0.99 * (SIDE_PACKETS + case.flows):
            raise SystemExit(f"{case.name}: the packets ended in {dict(filter(all, rig.counters().items()))}")
    return first - floor, second - floor


def named_beside_plain(loads: int, many: int) -> dict[str, list[tuple[float, float]]]:
    """Return pairs of the nanoseconds for a named and for a plain packet, by case.

    The plain packets run through programs that cannot splice. The programs are loaded several times, because their
    position in memory matters. Many flows take long to open, so they are measured with the first load only.
    """
    turns, pairs = Turns(), dict[str, list[tuple[float, float]]]()
    for load in range(loads):
        rigs = Rig("l4", packet.CAPACITY, server_name=SERVER_NAME), Rig("l4", packet.CAPACITY)
        for version, flows in ((4, 1), (6, 1), (4, many))[: 2 if load else 3]:
            family = Family(version, "tcp")
            open_named_flows(rigs[0], family, flows)
            rigs[1].open_flows(family, flows)
            for case in packet.cases("l4", family, [flows]):
                if case.name in DIRECTIONS:
                    label = f"{DIRECTIONS[case.name]}, IPv{version}, {flows:,} flow{'s' * (flows > 1)}"
                    rounds = range(3 if flows == 1 else 15)
                    pairs.setdefault(label, []).extend(_by_turns(turns, rigs, stamped(case)) for _ in rounds)
    return pairs


def others_beside_release(loads: int) -> Iterator[Ratio]:
    """Compare the packets of plain services with those of RELEASE, while this tree also serves a named service."""
    with tree_of(RELEASE) as release:
        yield from open_flows("l4", release, loads, SERVER_NAME)
        yield from open_flows("l3", release, max(2, loads // 2), SERVER_NAME)
