"""Model the hash from a flow to its slot, which must be the same on every load balancer and every CPU type."""

import ipaddress
from functools import lru_cache

_MASK = (1 << 64) - 1
_SEED = 0x9E3779B97F4A7C15
_HALF = 64


def splitmix(x: int) -> int:
    """Apply the finaliser of Steele, Lea and Flood's SplitMix64."""
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _MASK
    return x ^ (x >> 31)


@lru_cache(maxsize=1 << 16)
def flow_hash(client: bytes, client_port: int, address: bytes, port: int, protocol: int) -> int:
    """Return the hash of a 5-tuple. The addresses have 4 or 16 bytes, as in a packet."""
    ports = protocol << 32 | client_port << 16 | port
    who, where = int.from_bytes(client, "big"), int.from_bytes(address, "big")
    if len(client) == 4:
        return splitmix(splitmix(_SEED ^ (who << 32 | where)) ^ ports)
    folded = ((where >> _HALF) * _SEED + (where & _MASK)) & _MASK
    return splitmix(splitmix(splitmix(_SEED ^ who >> _HALF) ^ (who & _MASK) ^ folded) ^ ports)


@lru_cache(maxsize=1 << 16)
def client_hash(client: bytes) -> int:
    """Return the hash for client affinity. An IPv4 address is hashed in its IPv4-mapped form (RFC 4291, 2.5.5.2)."""
    who = int.from_bytes(client if len(client) == 16 else bytes(10) + b"\xff\xff" + client, "big")
    return splitmix(splitmix(_SEED ^ who >> _HALF) ^ (who & _MASK))


def slot(client: str, client_port: int, address: str, port: int, slots: int, protocol: int = 6) -> int:
    """Return the slot of a flow whose addresses are given as text."""
    packed = ipaddress.ip_address(client).packed, ipaddress.ip_address(address).packed
    return flow_hash(packed[0], client_port, packed[1], port, protocol) % slots
