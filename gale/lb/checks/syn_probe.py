"""Asks a server for its TCP options, by sending it a SYN and reading its SYN/ACK.

An ordinary socket would show only the options that this machine supports too, so the SYN is sent by a raw socket. The
kernel knows no such connection, and answers the SYN/ACK with a reset. The server's program therefore sees nothing.
"""

import asyncio
import secrets
from contextlib import closing, suppress

from gale.core.flows.splice_offers import TcpOptions
from gale.dataplane.encoding import packets
from gale.dataplane.flows.segment_socket import SegmentSocket, Server
from gale.lb.checks.direct_probe import PORT

TIMEOUTS_S = 0.2, 0.3, 0.5  # The SYN is sent once for each of these.
DEFAULT_MSS = 536  # This applies to a server that announces none (RFC 9293, 3.7.1).
_END, _NOP, _MSS, _SCALE, _SACK, _TIMESTAMPS = 0, 1, 2, 3, 4, 8
_OFFERED = bytes(
    (_MSS, 4, *(1460).to_bytes(2), _SACK, 2, _TIMESTAMPS, 10, *(1).to_bytes(4), *bytes(4), _NOP, _SCALE, 3, 7)
)


async def ask_for_options(
    source: str, address: str, port: int, flags: int = packets.SYN, *, as_client: bool = False
) -> TcpOptions | None:
    """Return a server's options, or None if it refuses the connection. Raises OSError, also if it does not answer.

    With `as_client`, the SYN reaches a server on this machine through the hairpin, as those of clients do. An ACK in
    place of the SYN gets a reset from any live machine, whose sequence number is the one that was acknowledged.
    """
    if not source:
        raise OSError("this load balancer has no address of that IP version")
    sequence, is_ipv6 = secrets.randbits(31), ":" in address
    syn = packets.segment((PORT, port), sequence, 0 if flags == packets.SYN else sequence + 1, flags, _OFFERED)
    with closing(SegmentSocket(Server(address, source), uses_hairpin=as_client)) as sender:
        for timeout_s in TIMEOUTS_S:
            sender.send(syn)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while True:
                        packet = await asyncio.get_running_loop().sock_recv(sender.replies, 128)
                        reply = packet if is_ipv6 else packet[4 * (packet[0] & 15) :]  # IPv6 comes without its header.
                        if reply[:4] == syn[2:4] + syn[:2] and (sequence + 1).to_bytes(4) in (reply[4:8], reply[8:12]):
                            return options_in(reply)
                        await asyncio.sleep(0)  # The socket gets all TCP segments from this address.
    raise TimeoutError("no answer")


def options_in(segment: bytes) -> TcpOptions | None:
    """Read the options of a segment, or return None unless it has the flag SYN. A malformed option ends the list."""
    if len(segment) < packets.TCP.size:
        return None
    *_, words, flags, window, _, _ = packets.TCP.unpack_from(segment)
    rest, found = segment[packets.TCP.size : 4 * (words >> 4)], {}
    while len(rest := rest.lstrip(bytes((_NOP,)))) >= 2 and rest[0] != _END and 2 <= rest[1] <= len(rest):
        found[rest[0]], rest = rest[2 : rest[1]], rest[rest[1] :]
    mss = int.from_bytes(found.get(_MSS, b"")[:2]) or DEFAULT_MSS
    return (
        TcpOptions(mss, window, _SACK in found, _TIMESTAMPS in found, _SCALE in found) if flags & packets.SYN else None
    )
