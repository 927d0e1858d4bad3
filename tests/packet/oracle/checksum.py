"""Compute Internet checksums as numbers modulo 0xffff (RFC 1071).

Since 2**16 is 1 modulo 0xffff, any even number of bytes can be treated as one large integer.
"""

import struct


def ones_complement_sum(data: bytes) -> int:
    """Return the one's complement sum of the data's 16-bit words."""
    total: int = sum(struct.unpack(f"!{(len(data) + 1) // 2}H", data + bytes(len(data) % 2)))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return total


def checksum_of(data: bytes) -> int:
    """Return the checksum for data whose checksum field is zero. A sum of zero counts as 0xffff."""
    return 0xFFFF - (number(data) % 0xFFFF or 0xFFFF)


def number(data: bytes) -> int:
    """Return what the data adds to a sum. An odd last byte counts as the upper half of a word."""
    return int.from_bytes(data, "big") << 8 * (len(data) & 1)


def updated_checksum(checksum: int, change: int) -> int:
    """Return a checksum after the sum of its data has grown by `change` (RFC 1624). A wrong one stays wrong."""
    return 0xFFFF - ((0xFFFF - checksum + change) % 0xFFFF or 0xFFFF)


def updated_udp_checksum(checksum: int, change: int) -> int:
    """Update a UDP checksum. Zero means that there is none, so a result of zero is sent as 0xffff (RFC 768)."""
    return checksum and (updated_checksum(checksum, change) or 0xFFFF)
