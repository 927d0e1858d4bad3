"""Probes addresses forever, like a router that tracks devices. Its arguments are INTERFACE ADDRESS….

The probes have no sender address. They are ARP probes (RFC 5227) and IPv6 duplicate address detection (RFC 4862).
"""

import socket
import struct
import sys
import time
from contextlib import suppress
from ipaddress import ip_address

INTERVAL_S = 5.0  # This is longer than the switch remembers the MAC address of a reply.
ETH_P_ARP, ETH_P_IP, ETH_P_IPV6 = 0x0806, 0x0800, 0x86DD
NEIGHBOUR_SOLICITATION = 135


def arp_probe(mac: bytes, target: bytes) -> bytes:
    return b"\xff" * 6 + mac + struct.pack("!HHHBBH6s10x4s", ETH_P_ARP, 1, ETH_P_IP, 6, 4, 1, mac, target)


def dad_probe(mac: bytes, target: bytes) -> bytes:
    group = ip_address("ff02::1:ff00:0").packed[:13] + target[13:]
    message = struct.Struct("!BxH4x16s")
    summed = group + struct.pack("!HH", message.size, socket.IPPROTO_ICMPV6)
    checksum = -int.from_bytes(summed + message.pack(NEIGHBOUR_SOLICITATION, 0, target)) % 0xFFFF
    header = struct.pack("!HIHBB16x16s", ETH_P_IPV6, 6 << 28, message.size, socket.IPPROTO_ICMPV6, 255, group)
    return b"\x33\x33" + group[12:] + mac + header + message.pack(NEIGHBOUR_SOLICITATION, checksum, target)


def main(interface: str, *addresses: str) -> None:
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind((interface, 0))
        mac = link.getsockname()[4]
        while True:
            for target in map(ip_address, addresses):
                with suppress(OSError):  # The link is down.
                    build_probe = arp_probe if target.version == 4 else dad_probe
                    link.send(build_probe(mac, target.packed))
            time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
