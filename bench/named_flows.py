"""Opens flows that are routed by server name in a Rig, and builds their packets."""

import ssl
import struct
from contextlib import suppress
from dataclasses import replace

from bench import packet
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
from gale.dataplane.encoding import packets
from gale.dataplane.encoding.address import plain
from gale.linux.bpf.test_run import run_program

SERVER_NAME = "shop.example.com"
STAMPS = b"\x01\x01\x08\x0a" + struct.pack("!II", 1_000, 0)
SYN_OPTIONS = b"\x02\x04\x05\xa0\x01\x03\x03\x07\x01\x01\x04\x02" + STAMPS
"""These are a segment size, a window scale, SACK and timestamps, as Linux sends them."""

Ends = tuple[bytes, bytes, int, int]
"""Ends are the source and destination addresses of a frame, and then its ports."""


def client_hello() -> bytes:
    """Return the ClientHello with which OpenSSL asks for SERVER_NAME. It has one key, and fits into one segment."""
    context, sent = ssl.create_default_context(), ssl.MemoryBIO()
    context.set_ecdh_curve("prime256v1")
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=SERVER_NAME).do_handshake()
    return sent.read()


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
