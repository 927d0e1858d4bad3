"""Hands out loopback ports that no other test uses, whichever process it runs in.

The ports lie below the kernel's ephemeral range, so that no outgoing connection can take the port of a stopped
listener.
"""

import atexit
import itertools
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache

_BLOCKS = range(20_000, 32_000, 250)


def free_port() -> int:
    """Return an unused port from this process's own block."""
    for port in itertools.islice(_own_ports(), _BLOCKS.step):
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError(f"all {_BLOCKS.step} ports of this test process are in use")


def free_addresses(count: int) -> tuple[str, ...]:
    return tuple(f"127.0.0.1:{free_port()}" for _ in range(count))


@cache
def _own_ports() -> Iterator[int]:
    """Claim a block of ports by keeping its first one bound until this process ends, and cycle through the others."""
    claim = socket.socket()
    atexit.register(claim.close)
    for first in _BLOCKS:
        with suppress(OSError):
            claim.bind(("127.0.0.1", first))
            return itertools.cycle(range(first + 1, first + _BLOCKS.step))
    raise RuntimeError(f"no block of ports is left: run at most {len(_BLOCKS)} test processes at once")
