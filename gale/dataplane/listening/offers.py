"""Tells the packet path what its own SYN/ACKs may offer to clients.

When gale answers a handshake itself (bpf/splice/splice.h), it does not know the node yet, so the client never sees that
node's options. Two limits make up for that. The segment size fits the routes to all nodes, and each listener has the
options that its servers have in common.
"""

import struct
from collections.abc import Mapping

from gale.core.flows.splice_offers import TcpOptions
from gale.linux.bpf.bpf_map import BpfMap

ETHERNET_MTU = 1500
SMALLEST_MTU = 1280  # One narrower path must not slow down all clients. It is left to path MTU discovery.
_OFFER = struct.Struct("=3H")  # This is `struct offer` in bpf/splice/splice.h.


class Offers:
    """Offers keeps the map `splice_control` up to date."""

    def __init__(self, control: BpfMap) -> None:
        self._control = control
        self._mtus: dict[int, int] = {}  # by node number, and only those below ETHERNET_MTU

    def take_over(self, previous: BpfMap) -> None:
        """Use the options of the previous programs until the servers have been asked again."""
        control = self._control[0]
        offers = bytes(previous[0].offers)[: len(control.offers)]
        memoryview(control.offers).cast("B")[: len(offers)] = offers
        self._control.update(0, control)

    def set_options(self, by_listener: Mapping[int, TcpOptions]) -> None:
        """Limit the options of the SYN/ACKs at these listeners. Other listeners keep their limits."""
        control = self._control[0]
        for number, options in by_listener.items():
            lacks = (not options.sack) | (not options.timestamps) << 1 | (not options.scaling) << 2
            _OFFER.pack_into(control.offers, number * _OFFER.size, options.mss, options.window, lacks)
        self._control.update(0, control)

    def set_node(self, number: int, *mtus: int) -> None:
        """Note the MTUs of a node's next hops. An unknown hop has 0, and a node that is gone has none."""
        mtu = max(SMALLEST_MTU, min((ETHERNET_MTU, *filter(None, mtus))))
        if mtu == self._mtus.get(number, ETHERNET_MTU):
            return
        if mtu == ETHERNET_MTU:
            del self._mtus[number]
        else:
            self._mtus[number] = mtu
        control = self._control[0]
        control.mtu = min(self._mtus.values(), default=ETHERNET_MTU)
        self._control.update(0, control)
