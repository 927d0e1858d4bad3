"""Ensures that only one gale-lb uses each interface.

The lock is an abstract Unix socket, so it is specific to the network namespace, and the kernel releases it when the
process exits.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gale.errors import HostError

SHARED_PRIVATE = (
    "two cannot share a private interface: list all public interfaces in net_interface_public of one, or give each a"
    " private interface of its own"
)


@contextmanager
def lock_interfaces(*interfaces: str) -> Iterator[None]:
    """Lock the public and then the private interface. Raises HostError if another gale-lb has one of them."""
    locks = []
    try:
        for interface in dict.fromkeys(interfaces):
            lock = _socket()
            locks.append(lock)
            try:
                lock.bind(_name(interface))
            except OSError as error:
                remedy = "stop it first" if interface == interfaces[0] else SHARED_PRIVATE
                raise HostError(f"{interface}: another gale-lb runs on this interface: {remedy}") from error
        yield
    finally:
        for lock in locks:
            lock.close()


def is_interface_locked(interface: str) -> bool:
    with _socket() as client:
        return client.connect_ex(_name(interface)) == 0


def is_gale_lb_running() -> bool:
    """Return whether a gale-lb is running in this network namespace. It may still be starting."""
    return any(line.split()[-1].startswith("@gale-lb:") for line in Path("/proc/net/unix").read_text().splitlines())


def _socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


def _name(interface: str) -> str:
    return f"\0gale-lb:{interface}"
