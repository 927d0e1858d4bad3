"""The ports that this machine uses itself: those of its programs, and those that its kernel hands out."""

import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path

_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_WAITING = {"tcp": "0A", "udp": "07"}  # states in net/tcp_states.h: listening; not connected


def ephemeral_ports() -> range:
    """Of both IP versions."""
    first, last = map(int, _RANGE.read_text().split())
    return range(first, last + 1)


def listening() -> set[tuple[str, int, str]]:
    """Address, port and protocol of the sockets that wait for clients."""
    return {each for protocol in _WAITING for version in ("", "6") for each in _waiting(protocol, version)}


def _waiting(protocol: str, version: str) -> Iterator[tuple[str, int, str]]:
    with suppress(FileNotFoundError), open(f"/proc/thread-self/net/{protocol}{version}") as table:
        table.readline()
        for line in table:
            _, local, _, state, *_ = line.split()
            if state == _WAITING[protocol]:
                address, _, port = local.partition(":")
                yield _address(address), int(port, 16), protocol
            elif protocol == "tcp":
                return  # listeners come first, and there may be a million connections


def _address(digits: str) -> str:
    """The kernel prints words of 32 bits in the machine's byte order."""
    address = ip_address(
        b"".join(struct.pack("=I", word) for (word,) in struct.iter_unpack("!I", bytes.fromhex(digits)))
    )
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)
