"""Finds the ports that this machine uses itself: those that programs listen on, and the kernel's ephemeral ports."""

import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path

_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_WAITING = {"tcp": "0A", "udp": "07"}  # These states of net/tcp_states.h mean listening and unconnected.


def ephemeral_ports() -> range:
    """Return the ports that the kernel picks from for outgoing connections. The range applies to both IP versions."""
    with open(_RANGE, "rb", buffering=0) as file:
        first, last = map(int, file.read(64).split())
    return range(first, last + 1)


def listening() -> set[tuple[str, int, str]]:
    """Return the address, port and protocol of every socket that waits for clients."""
    return {endpoint for protocol in _WAITING for version in ("", "6") for endpoint in _waiting(protocol, version)}


def _waiting(protocol: str, version: str) -> Iterator[tuple[str, int, str]]:
    with suppress(FileNotFoundError), open(f"/proc/thread-self/net/{protocol}{version}") as table:
        table.readline()
        for line in table:
            _, local, _, state, *_ = line.split()
            if state == _WAITING[protocol]:
                address, _, port = local.partition(":")
                yield _address(address), int(port, 16), protocol
            elif protocol == "tcp":
                return  # Listening sockets come first, and a million connections may follow.


def _address(digits: str) -> str:
    """Parse an address from /proc/net, where the kernel prints 32-bit words in the machine's byte order."""
    address = ip_address(
        b"".join(struct.pack("=I", word) for (word,) in struct.iter_unpack("!I", bytes.fromhex(digits)))
    )
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)
