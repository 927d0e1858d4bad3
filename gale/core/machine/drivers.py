"""Lists what gale knows about the Linux drivers of network cards. The table in docs/NETWORKS.md is made from it.

The facts come from the drivers' sources in Linux 6.1 and 7.2. Where the two differ, the worse behaviour is listed.
"""

from dataclasses import dataclass
from enum import Enum


class Native(Enum):
    """Native says whether a driver runs XDP programs. From Linux 6.3 on, the kernel reports that itself."""

    YES = "yes"
    NOT_IN_6_1 = "not in Linux 6.1"
    NO = "no"


class Redirects(Enum):
    """Redirects says whether a driver sends the frames that XDP redirects to it from another card."""

    YES = "yes"
    WITH_PROGRAM = "with a program"
    """The kernel may report that it does so without a program, but such a frame can then crash the driver."""
    QUEUE_PER_PROCESSOR = "with a queue for each processor"
    NO = "no"


@dataclass(frozen=True, slots=True)
class Driver:
    """A Driver describes drivers that behave alike, by the names that `ethtool -i` shows."""

    names: tuple[str, ...]
    native: Native = Native.YES
    redirects: Redirects = Redirects.YES
    resets_link: bool = True
    """It interrupts the link when it gets its first XDP program, and when it loses the last one."""
    obstacle: str = ""
    """This is why gale forwards in TC, although the driver runs XDP."""
    lost_statistic: str = ""
    """This pattern matches the names in `ethtool -S` that count failures of XDP_TX, if no tracepoint reports them."""
    was_run: bool = False
    """`scripts/kernel-e2e cards` runs gale on qemu's emulation of such a card."""


_RESETS = "resets the card for each new XDP program"
LITTLE_HEADROOM = "leaves XDP too little room in front of a frame"  # gve does that too.
NEED_SMALL_PAGES = "igb", "ixgbe", "i40e", "ice"  # These do so if memory pages are larger than 4 KiB.

TABLE = (
    Driver(("virtio_net",), resets_link=False, lost_statistic=r"tx(_queue_)?\d+_xdp_tx_drops", was_run=True),
    Driver(("igb",), was_run=True),
    Driver(("ixgbe", "ice", "st_gmac")),
    Driver(("i40e", "mlx5_core"), redirects=Redirects.QUEUE_PER_PROCESSOR),
    Driver(("mlx4_en", "nfp"), redirects=Redirects.NO),
    Driver(("ena",), lost_statistic=r"queue_\d+_xdp_tx_prepare_ctx_err"),
    Driver(("hv_netvsc",), redirects=Redirects.WITH_PROGRAM),
    Driver(("vmxnet3",), Native.NOT_IN_6_1, was_run=True),
    Driver(("gve",), Native.NOT_IN_6_1, obstacle=_RESETS, lost_statistic=r"rx_xdp_tx_errors\[\d+]"),
    Driver(("idpf",), Native.NOT_IN_6_1),
    Driver(("igc", "bnxt_en", "mana"), obstacle=_RESETS),
    Driver(("qede",), redirects=Redirects.WITH_PROGRAM, obstacle=_RESETS),
    Driver(("ixgbevf",), redirects=Redirects.NO, obstacle=LITTLE_HEADROOM),
    Driver(("atlantic",), obstacle="keeps running an XDP program that was replaced"),
    Driver(("sfc", "vif"), resets_link=False, obstacle="ignores that XDP has changed the length of a frame"),
    Driver(("e1000", "e1000e"), Native.NO, Redirects.NO, was_run=True),
    Driver(("iavf", "igbvf", "tg3", "bnx2x", "r8169", "r8152", "be2net"), Native.NO, Redirects.NO),
)
DRIVERS = {name: driver for driver in TABLE for name in driver.names}
