"""Tells the packet path the smallest MTU towards any node, from which it derives the segment size of its SYN/ACKs.

When gale answers a handshake itself (bpf/splice.h), it does not know the node yet, so the client never sees that node's
segment size. Without this limit, a client's large segments would depend on path MTU discovery, which often fails.
"""

from gale.linux.bpf.bpf_map import BpfMap

ETHERNET_MTU = 1500
SMALLEST_MTU = 1280  # One narrower path must not slow down all clients. It is left to path MTU discovery.


class NarrowPaths:
    """NarrowPaths keeps the field `mtu` of the map `splice_control` up to date."""

    def __init__(self, control: BpfMap) -> None:
        self._control = control
        self._mtus: dict[int, int] = {}  # by node number, and only those below ETHERNET_MTU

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
