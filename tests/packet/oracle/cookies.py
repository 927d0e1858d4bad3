"""Model gale's SYN cookies. Load balancers accept each other's, so the format is part of the protocol between them."""

import struct
from functools import lru_cache
from typing import NamedTuple

from tests.packet.oracle.segments import End, Tcp
from tests.packet.oracle.slots import splitmix
from tests.packet.oracle.world import ServerOptions

EPOCH_NS = 1 << 35
_MTUS = (576, 1280, 1400, 1500)
_MASK = (1 << 64) - 1


@lru_cache(maxsize=1 << 12)
def siphash(key: bytes, message: bytes) -> int:
    """Return the SipHash-2-4 of a message, as Aumasson and Bernstein define it."""
    constants = struct.unpack(">4Q", b"somepseudorandomlygeneratedbytes")
    state = [constant ^ half for constant, half in zip(constants, struct.unpack("<2Q", key) * 2, strict=True)]

    def rotate(index: int, bits: int) -> None:
        state[index] = (state[index] << bits | state[index] >> 64 - bits) & _MASK

    def mix(rounds: int) -> None:
        for target, source, bits in ((0, 1, 13), (2, 3, 16), (0, 3, 21), (2, 1, 17)) * rounds:
            state[target] = state[target] + state[source] & _MASK
            rotate(source, bits)
            state[source] ^= state[target]
            if source == 1:
                rotate(target, 32)

    for (word,) in struct.iter_unpack("<Q", message + bytes(7 - len(message) % 8) + bytes([len(message) % 256])):
        state[3] ^= word
        mix(2)
        state[0] ^= word
    state[2] ^= 0xFF
    mix(4)
    return state[0] ^ state[1] ^ state[2] ^ state[3]


def headers_size(address: bytes) -> int:
    """Return the size of the IP and TCP headers without options."""
    return 40 if len(address) == 4 else 60


class Offer(NamedTuple):
    """An Offer is what a cookie remembers of the options in the client's SYN."""

    mss: int
    permits_sack: bool
    scale: int | None

    @staticmethod
    def in_cookie(cookie: int, client: bytes) -> "Offer":
        mss = _MTUS[cookie >> 4 & 3] - headers_size(client)
        return Offer(mss, bool(cookie & 0x40), cookie % 16 - 1 if cookie % 16 else None)


class Cookies(NamedTuple):
    """A Cookies makes and checks the cookies between one client and one destination, at one moment."""

    key: bytes
    client: End
    destination: End
    now_ns: int

    def make(self, syn: Tcp, servers: ServerOptions) -> int:
        """Return the sequence number for the SYN/ACK. The segment size is rounded down, but not below the smallest."""
        size = sum(syn.mss + headers_size(self.client[0]) >= mtu for mtu in _MTUS[1:])
        scale = 0 if syn.scale is None or not servers.scaling else syn.scale + 1
        low = self.now_ns // EPOCH_NS % 2 << 7 | (syn.permits_sack and servers.sack) << 6 | size << 4 | scale
        return self._tagged(self._proof(low, syn.seq + 1) | low)

    def is_tagged(self, cookie: int) -> bool:
        """Return whether the 8 bits that do not depend on the client's sequence number are right."""
        return self._tagged(cookie % (1 << 24)) == cookie

    def is_proved(self, cookie: int, first: int) -> bool:
        """Return whether the other 16 bits are right for a client whose first byte has this sequence number."""
        return self._proof(cookie % 256, first) == cookie & 0xFFFF00

    def _proof(self, low: int, first: int) -> int:
        return self._hash(low, first % (1 << 32), 0xFFFFFF00 + low) & 0xFFFF00

    def _tagged(self, rest: int) -> int:
        return splitmix(self._hash(rest, 0, 0) ^ rest) >> 56 << 24 | rest

    def _hash(self, cookie: int, *numbers: int) -> int:
        """Hash the two ends and some numbers, with the cookie's epoch. That is the current or the previous one."""
        epoch = self.now_ns // EPOCH_NS
        if epoch % 2 != cookie >> 7 & 1:
            epoch -= 1
        ends = self.client, self.destination
        addresses = b"".join(
            address if len(address) == 16 else bytes(10) + b"\xff\xff" + address for address, _ in ends
        )
        ports = b"".join(port.to_bytes(2) for _, port in ends)
        return siphash(self.key, addresses + ports + struct.pack("=3I", epoch, *numbers))
