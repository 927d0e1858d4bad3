"""Asks the machines on a link whether one of them has an address, by ARP or neighbour discovery.

The probes have no sender address (RFC 5227, RFC 4862). They therefore work whatever subnet this machine is in, and
Linux does not answer them by proxy ARP.
"""

import select
import socket
import time
from collections.abc import Collection
from contextlib import ExitStack
from ipaddress import ip_address

from gale.dataplane.encoding.packets import TYPE_ARP, TYPE_IPV6, probe
from gale.errors import HostError

PROBE_WAIT_S = 0.25
# These are positions in a frame.
_SENDER_MAC, _ETHER_TYPE, _ARP_SENDER = slice(6, 12), slice(12, 14), slice(28, 32)
_NEXT_HEADER, _ICMP_TYPE, _TARGET = slice(20, 21), slice(54, 55), slice(62, 78)
_ADVERTISEMENT = bytes((socket.IPPROTO_ICMPV6, 136))


def find_owner(addresses: Collection[str], interfaces: Collection[str], rounds: int) -> str:
    """Return the MAC address of a machine that answers for one of the addresses, or "". Raises HostError."""
    wanted = {ip_address(address).packed for address in addresses}
    try:
        with ExitStack() as sockets:
            probes: dict[socket.socket, bytes] = {}
            for interface in interfaces:
                for address in addresses:
                    link = sockets.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
                    link.bind((interface, TYPE_IPV6 if ":" in address else TYPE_ARP))
                    if len(mac := link.getsockname()[4]) == 6:
                        probes[link] = probe(mac, address)[0]
            for _ in range(rounds if probes else 0):
                for link, frame in probes.items():
                    link.send(frame)
                if owner := _await_claim(list(probes), wanted):
                    return owner
    except OSError as error:
        raise HostError(f"{', '.join(interfaces)}: cannot send: {error.strerror}") from error
    return ""


def _await_claim(links: list[socket.socket], addresses: Collection[bytes]) -> str:
    """Return the MAC address of a machine that claims one of the addresses, or an empty string after a short wait."""
    end_s = time.monotonic() + PROBE_WAIT_S
    by_descriptor = {link.fileno(): link for link in links}
    poll = select.poll()
    for link in links:
        poll.register(link, select.POLLIN)
    while (left_s := end_s - time.monotonic()) > 0:
        for descriptor, _ in poll.poll(1_000 * left_s):
            frame = by_descriptor[descriptor].recv(_TARGET.stop)
            if _claimed_address(frame) in addresses:
                return frame[_SENDER_MAC].hex(":")
    return ""


def _claimed_address(frame: bytes) -> bytes:
    if int.from_bytes(frame[_ETHER_TYPE]) == TYPE_ARP:
        return frame[_ARP_SENDER]
    return frame[_TARGET] if frame[_NEXT_HEADER] + frame[_ICMP_TYPE] == _ADVERTISEMENT else b""
