"""Sends and receives the beacons with which load balancers check their public link (core/floating/link_check.py).

Beacons have an EtherType of their own, so they need no IP address and do not count against a switch's ARP limit.
"""

import socket
from contextlib import suppress

from gale.dataplane.encoding.packets import BROADCAST

ETHERTYPE = 0x88B5  # IEEE 802 reserves it for local use.
_BEACON_BYTES_MAX = 1_500
_FRAMES_MAX = 256  # This limits the work that a flood can cause.


class BeaconSocket:
    """A BeaconSocket exchanges beacons on one interface. While that interface is down or missing, they are lost."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)

    def broadcast(self, interface: str, beacon: bytes) -> None:
        """Send a beacon, and receive on this interface from now on. It may have been replaced since the last call."""
        with suppress(OSError):
            self._socket.bind((interface, ETHERTYPE))
            self._socket.sendto(beacon, (interface, ETHERTYPE, 0, 0, BROADCAST))

    def received(self) -> list[bytes]:
        """Return the beacons that have arrived since the last call."""
        beacons: list[bytes] = []
        with suppress(OSError):
            while len(beacons) < _FRAMES_MAX:
                beacons.append(self._socket.recv(_BEACON_BYTES_MAX))
        return beacons

    def close(self) -> None:
        self._socket.close()
