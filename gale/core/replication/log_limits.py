"""Enforces the size limit of an entry in the replicated log.

If the leader appended an entry that a follower refuses, it would resend that entry forever, and nothing could be
committed after it. The leader therefore checks each entry by the followers' rule before it appends it.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache

from gale.core.config.shared_config import FloatingAddress, Service, SharedConfig
from gale.core.text.host_port import host_of
from gale.core.versions import LEADERS_FILE_UNTIL

ENTRY_MAX = 16 * 1024  # This is in bytes. Older versions refuse longer entries, so the limit cannot grow.
KINDS = (0, 1)  # An entry's first byte marks it as a command, or as the empty entry of a new leader.

TIME_MAX = EPOCH_MAX = (1 << 42) - 1  # These are milliseconds, and last until the year 2109.
SEQUENCE_MAX = (1 << 28) - 1


def check_entry(entry: bytes, what: str = "an entry") -> bytes:
    """Return the entry unchanged. Raises ValueError if other load balancers would refuse it."""
    if not entry or entry[0] not in KINDS:
        raise ValueError(f"{what} of an unknown kind")
    if excess := too_long(len(entry)):
        raise ValueError(f"{what} {excess}")
    return entry


def too_long(size: int) -> str:
    """Return why this many bytes do not fit into an entry, or an empty string if they do."""
    return "" if size <= ENTRY_MAX else f"comes to {size} bytes in the replicated log, where {ENTRY_MAX} fit"


@lru_cache(maxsize=4)
def announced(file: SharedConfig, members: tuple[str, ...]) -> SharedConfig:
    """Return the part of a configuration that goes into an announcement or a handshake.

    That is the part which older versions know, or only the health policy if even that does not fit into an entry. If
    anything but the listed nodes is left out, `abridged` holds the hash of the whole file.
    """
    older = file.as_of(LEADERS_FILE_UNTIL)
    longest = max(members, key=len, default="")
    if older != replace(file, nodes=()):
        older = replace(older, abridged=file.hash)
    if too_long(announcement_bytes(longest, f"{host_of(longest)}:65535", "0.0.0", older, members)):
        return SharedConfig(older.health, abridged=file.hash)
    return older


def announcement_bytes(load_balancer: str, api: str, version: str, shared: SharedConfig, members: Iterable[str]) -> int:
    """Return the largest possible size of the entry that announces a load balancer, with the keys of version 0.3."""
    announce = (
        _texts(load_balancer, api, version, *members)
        + _nested(_shared_bytes(shared))
        + 2 * _number(1)  # These are the flags `enforces` and `leads`.
    )
    command = _number(TIME_MAX) + _nested(announce)
    return 1 + _texts(load_balancer) + _number(EPOCH_MAX) + _number(SEQUENCE_MAX) + _nested(command)


def _shared_bytes(shared: SharedConfig) -> int:
    health = shared.health
    fails = health.black_list_after_fails
    policy = (
        _number(health.checks_before_routing)
        + _number(health.checks_timeout_ms)
        + _number(2 * fails if fails >= 0 else -2 * fails - 1)  # A signed number is zigzag-encoded.
        + _number(health.black_list_expiry_ms)
    )
    services = sum(_nested(_service_bytes(service)) for service in shared.services)
    abridged = _texts(shared.abridged) + 1 if shared.abridged else 0
    return policy + abridged + services + sum(_nested(_floating_bytes(address)) for address in shared.floating)


def _service_bytes(service: Service) -> int:
    texts = _texts(service.name, *service.addresses, *service.protocols, service.mode, service.tunnel)
    size = texts + _number(service.port) + _number(service.target_port) + _number(service.slow_start_ms)
    affinity = (service.affinity,) if service.affinity != "none" else ()
    later = len(service.ports) + len(affinity) + bool(service.slow_start_ms)  # The tags of these fields take two bytes.
    return size + _texts(*service.ports, *affinity) + later


def _floating_bytes(address: FloatingAddress) -> int:
    return _texts(*address.public, *address.source, address.prefer) + _number(address.routed)


# These functions compute sizes in Protocol Buffers. A field consists of a tag of one byte, a length if it has one, and
# its value.


def _texts(*texts: str) -> int:
    return sum(_nested(len(text.encode())) for text in texts)


def _nested(size: int) -> int:
    return 1 + _varint(size) + size


def _number(value: int) -> int:
    return 1 + _varint(value) if value else 0


def _varint(value: int) -> int:
    return max(1, -(-value.bit_length() // 7))
