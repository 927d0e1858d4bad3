"""Samples the headers of the packets that some addresses send on an interface, as tcpdump would."""

import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address

from gale.core.floating.evidence.traffic import Sent
from gale.linux.netlink.socket_filter import JUMP_IF_EQUAL, LOAD_WORD, RETURN, attach_filter

SAMPLE_MAX, ADDRESSES_MAX = 512, 128
_ETH_P_ALL, _SO_TIMESTAMP, _PACKET_TYPE = 3, 29, 0xFFFF_F004  # The last is SKF_AD_OFF + SKF_AD_PKTTYPE.
_HEADERS = 60
_SYN, _RST = 2, 4


def start_sampling(tap: socket.socket, interface: str, sources: Sequence[str]) -> None:
    """Let a packet socket of the type SOCK_DGRAM receive what these addresses send. Raises OSError."""
    program = [(LOAD_WORD, 0, 0, _PACKET_TYPE), (JUMP_IF_EQUAL, 1, 0, socket.PACKET_OUTGOING), (RETURN, 0, 0, 0)]
    for source in map(ip_address, sources[:ADDRESSES_MAX]):
        last_word = LOAD_WORD, 0, 0, 12 if source.version == 4 else 20
        program += last_word, (JUMP_IF_EQUAL, 0, 1, int(source) % 2**32), (RETURN, 0, 0, _HEADERS)
    attach_filter(tap, [*program, (RETURN, 0, 0, 0)])
    tap.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
    tap.bind((interface, _ETH_P_ALL))


def read_sample(tap: socket.socket) -> Iterator[Sent]:
    """Yield the packets that have fitted into the socket's buffer. Later fragments and IP options are left out."""
    with suppress(OSError):
        for _ in range(SAMPLE_MAX):
            ip, stamps, *_ = tap.recvmsg(_HEADERS, socket.CMSG_SPACE(16))
            if ip[0] == 0x45 and not int.from_bytes(ip[6:8]) % 0x2000:
                family, protocol, ends, header = socket.AF_INET, ip[9], (ip[12:16], ip[16:20]), ip[20:]
            elif ip[0] >> 4 == 6:
                family, protocol, ends, header = socket.AF_INET6, ip[6], (ip[8:24], ip[24:40]), ip[40:]
            else:
                continue
            is_tcp = protocol == socket.IPPROTO_TCP and len(header) >= 20 and not header[13] & _RST
            if is_tcp or (protocol == socket.IPPROTO_UDP and header):
                seconds, microseconds = struct.unpack("ll", stamps[0][2])
                source, destination = (socket.inet_ntop(family, end) for end in ends)
                tcp = (struct.unpack_from("!II", header, 4), bool(header[13] & _SYN)) if is_tcp else ((), False)
                yield Sent(seconds + microseconds / 1e6, source, destination, header[:4], *tcp)
