"""Counts the frames that interfaces lose after gale has forwarded them, from tracepoints and from statistics."""

import errno
import os
import sys
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack, closing

from gale.core.machine.lost_frames import DROPPED, LINK_DOWN, QUEUE_FULL, REFUSED, TOO_BIG, Key
from gale.dataplane.hairpin.pair import DetourPair
from gale.dataplane.programs.program import Program, load_source
from gale.linux.bpf.compiler import source
from gale.linux.bpf.kernel_types import field_offsets
from gale.linux.bpf.syscall import open_tracepoint
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps, ethtool
from gale.linux.netlink.cards import card_of, transmit_drops
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.namespace import cookie

TRACEPOINTS = {
    "gale_lost_batch": "xdp_devmap_xmit",
    "gale_lost_frame": "xdp_redirect_err",
    "gale_lost_tx": "xdp_exception",
}
"""This maps each program of bpf/output/lost_frames.c to its tracepoint."""
OFFSETS = {
    "IFINDEX_OFFSET": "net_device.ifindex",
    "NAMESPACE_OFFSET": "net_device.nd_net",
    "COOKIE_OFFSET": "net.net_cookie",
}
_CAUSES = {errno.ENETDOWN: LINK_DOWN, errno.EMSGSIZE: TOO_BIG}
_CAUSES |= dict.fromkeys((errno.ENXIO, errno.EOPNOTSUPP, errno.EINVAL), REFUSED)
"""Any other result means a full queue, for which some drivers return EIO or EBUSY."""


def load_tracer() -> Program:
    """Load the programs for the tracepoints. Raises GaleError or OSError."""
    constants = dict(zip(OFFSETS, field_offsets(*OFFSETS.values()), strict=True), NAMESPACE_COOKIE=cookie())
    programs = dict.fromkeys(TRACEPOINTS, "tracepoint")
    return load_source(source("output/lost_frames.c"), [], programs, load_constants=constants)


class LossCounters:
    """LossCounters returns the losses since the previous reading. Its methods raise GaleError or OSError."""

    def __init__(self) -> None:
        self._kernel = NetlinkSocket()
        self._tracer: Program | None = None
        self._links = ExitStack()
        self._totals: dict[object, int] = {}

    def close(self) -> None:
        self._links.close()
        self._kernel.close()

    def trace(self, tracer: Program) -> None:
        """Attach the result of `load_tracer`."""
        self._tracer = tracer
        for program, tracepoint in TRACEPOINTS.items():
            self._links.callback(os.close, open_tracepoint(tracepoint, tracer.fds[program]))

    def traced(self) -> Counter[Key]:
        """Return what the tracepoints have seen. A port's losses count for its bond."""
        lost = Counter[Key]()
        for (index, error), total in self._traced_totals().items():
            frames = self._increase((index, error), total, start=0)
            if frames and (link := dumps.interface(index, self._kernel)):
                master = dumps.interface(link.master, self._kernel) if link.master else None
                name = master.name if master and master.kind in ("bond", "") else link.name
                lost[name, _CAUSES.get(error, QUEUE_FULL)] += frames
        return lost

    def _traced_totals(self) -> dict[tuple[int, int], int]:
        entries = self._tracer.maps["lost_frames"].entries() if self._tracer else ()
        return {(loss.ifindex, loss.error): int.from_bytes(total, sys.byteorder) for loss, total in entries}

    def dropped(self, public: str, others: Collection[str]) -> Counter[Key]:
        """Return what the statistics of these interfaces show. The detour counts as part of the public interface.

        This may run in a thread, because it takes long on a machine with thousands of interfaces.
        """
        detour, lost = DetourPair(public), Counter[Key]()
        owners = {detour.near: public, detour.far: public}
        with closing(NetlinkSocket()) as kernel:
            links = {link.index: link for name in (public, *others, *owners) if (link := dumps.interface(name, kernel))}
            drops, traced = transmit_drops(kernel, links), self._traced_totals()

        def untraced(counter: object, total: int, index: int) -> int:
            """Take the traced frames out of a statistic that includes them. They were read a moment after it."""
            return max(total - traced.get((index, 0), 0), self._totals.get(counter, 0))

        for index, link in links.items():
            total = untraced(index, drops[index], index) if link.kind == "veth" else drops[index]
            lost[owners.get(link.name, link.name), DROPPED] += self._increase(index, total)
        for link in (link for link in links.values() if link.name == public and "native" in link.xdp):
            for card, driver in card_of(link).drivers:
                total = ethtool.statistic(card.name, driver.lost_statistic) if driver.lost_statistic else 0
                lost[public, QUEUE_FULL] += self._increase(card.name, untraced(card.name, total, link.index))
        return +lost

    def _increase(self, counter: object, total: int, start: int | None = None) -> int:
        """Return by how much a counter has grown. Its first reading is compared with `start`, if that is given."""
        before = self._totals.get(counter, total if start is None else start)
        self._totals[counter] = total
        return max(0, total - before)

    def links(self, names: Collection[str]) -> dict[str, object]:
        """Return a value for each of these interfaces that is up. It changes when the card is reset or reconfigured."""
        links = (link for name in names if (link := dumps.interface(name, self._kernel)))
        cards = {link.index: card_of(link) for link in links if link.flags & nl.IFF_LOWER_UP}
        return {
            card.name: (index, [(nic.name, nic.carrier_changes, nic.queues) for nic in (card, *card.ports)])
            for index, card in cards.items()
        }
