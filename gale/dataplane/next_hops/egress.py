"""Decides how packets for nodes get to an interface: XDP either redirects them to its driver, or hands them over to TC.

Redirecting is faster. Many drivers accept redirected frames only while they run an XDP program themselves, so gale
attaches one that passes every packet. The handover (bpf/output/handover.c) works with every interface.
"""

import ctypes
import fcntl
import os
import socket
import struct
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

import structlog

from gale.dataplane.programs.pins import Pins
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.by_id import PROGRAMS, find_pins
from gale.linux.bpf.syscall import load_program, pin
from gale.linux.netlink import attach
from gale.linux.netlink.attach import PASS_PROGRAM
from gale.linux.netlink.interfaces import EgressInterface

log = structlog.get_logger()

_PASS = bytes.fromhex("b7000000020000009500000000000000")  # r0 = XDP_PASS; exit
_TARGETS = "targets"
"""The passing programs are pinned in this folder, beside the maps (programs/pins.py)."""

UNUSED_S = 60.0
"""A program stays on an interface for this long after its last node, because detaching interrupts the link of some
NICs.
"""

REDIRECT_DRIVERS = frozenset({"virtio_net", "i40e", "ice", "ixgbe", "igb", "igc", "mlx5_core", "bnxt_en", "ena"})
"""These drivers accept redirected frames while they run an XDP program. Before Linux 6.3 the kernel does not report
that.
"""

# These constants come from linux/sockios.h, ethtool.h and if.h.
_SIOCETHTOOL, _ETHTOOL_GDRVINFO = 0x8946, 3
_DRIVER_INFO, _DRIVER = 196, slice(4, 36)
_REQUEST = struct.Struct("16sP16x")  # struct ifreq: name, data


def driver(interface: str) -> str:
    """Return the name of an interface's driver, or an empty string if it has none."""
    info = ctypes.create_string_buffer(struct.pack("=I", _ETHTOOL_GDRVINFO), _DRIVER_INFO)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel, suppress(OSError):
        fcntl.ioctl(kernel, _SIOCETHTOOL, _REQUEST.pack(interface.encode(), ctypes.addressof(info)))
        return info.raw[_DRIVER].split(b"\0", 1)[0].decode(errors="replace")
    return ""


def needs_program(link: EgressInterface, name: Callable[[str], str] = driver) -> bool:
    """Tell whether the driver will accept redirected frames once it runs a program. For a veth that depends on its
    peer.
    """
    if link.kind == "veth" or link.accepts_redirects:
        return False
    return link.native if link.native is not None else name(link.name) in REDIRECT_DRIVERS


class EgressTargets:
    """EgressTargets prepares the interfaces that lead to nodes for redirected frames."""

    def __init__(
        self,
        public: int = 0,
        pins: Pins | None = None,
        reread_link: Callable[[int], EgressInterface | None] = lambda _: None,
        why_always_handover: Callable[[], str] = str,
    ) -> None:
        """`pins` belong to the public interface. Without them, no programs are attached.

        `reread_link` reads an interface from the kernel again. `why_always_handover` returns a reason while XDP must
        not redirect to any interface.
        """
        self._public = public
        self._pins = pins
        self._reread_link = reread_link
        self._why_always_handover = why_always_handover
        self._refused: dict[tuple[int, int], str] = {}  # index and MTU of an interface -> why it refused the program
        self._unused: dict[str, float] = {}  # interface -> since when it has led to no node
        self.native = False
        """This is true if XDP runs in the driver of the public interface. Generic XDP can redirect to every interface.
        """

    def why_handover(self, link: EgressInterface) -> str:
        """Return why packets must reach this interface through TC, or an empty string if XDP can redirect them."""
        if link.without_ethernet:
            return f"{link.name} has no MAC addresses"
        if reason := self._why_always_handover():
            return reason
        if not self.native or link.accepts_redirects:
            return ""
        if needs_program(link) and self._has_program(link):
            current = self._reread_link(link.index) or link
            if current.accepts_redirects is not False:
                return ""
        reason = f"{link.name} takes no frames from XDP"
        if link.kind == "veth":
            reason += " (it is a veth, and GRO is off at its other end)"
        if refusal := self._refused.get((link.index, link.mtu)):
            reason += f": {refusal}"
        return reason

    def _has_program(self, link: EgressInterface) -> bool:
        """Tell whether the interface has an XDP program. If it has none, try to attach one first."""
        if link.program or link.index == self._public:
            return True
        key = link.index, link.mtu
        if self._pins is None or key in self._refused:
            return False
        try:
            self._pins.create()
            _attach_pass_program(self._pins, link.name)
        except (DataplaneError, HostError, OSError) as error:
            self._refused[key] = str(error)
            return False
        log.info("attached a program that passes all packets, so that XDP can redirect frames", interface=link.name)
        return True

    def detach_unused(self, used: Collection[str], now: float | None = None) -> None:
        """Detach the programs from interfaces that have led to no node for a while. `used` has those that do now."""
        now = time.monotonic() if now is None else now
        interfaces = programs(self._pins) if self._pins else ()
        self._unused = {name: self._unused.get(name, now) for name in interfaces if name not in used}
        for interface, since in list(self._unused.items()):
            if now - since >= UNUSED_S and self._pins:
                detach_pass_program(self._pins, interface)
                log.info("detached a program, because the interface no longer leads to any node", interface=interface)


def programs(pins: Pins) -> tuple[str, ...]:
    """Return the interfaces for which a passing program is pinned."""
    folder = _folder(pins)
    return tuple(sorted(_unescaped(entry.name) for entry in folder.iterdir())) if folder.is_dir() else ()


def _attach_pass_program(pins: Pins, interface: str) -> None:
    descriptor = load_program(PASS_PROGRAM, "xdp", _PASS)
    name = _folder(pins) / _escaped(interface)
    try:
        name.parent.mkdir(parents=True, exist_ok=True)
        name.unlink(missing_ok=True)
        pin(descriptor, str(name))
        attach.attach_xdp(interface, descriptor, PASS_PROGRAM, ["native"])
    except (DataplaneError, HostError):
        name.unlink()
        raise
    finally:
        os.close(descriptor)


def detach_pass_program(pins: Pins, interface: str) -> None:
    """Detach the passing program from an interface, unless another gale-lb on this machine needs it."""
    pinned = _folder(pins) / _escaped(interface)
    namespace = pins.folder.name.rpartition("-")[2]
    others = find_pins(pins.folder.parent, f"*-{namespace}/{_TARGETS}/{PROGRAMS}/{pinned.name}")
    if all(other == pinned for other in others):
        with suppress(HostError):  # The interface is gone.
            attach.detach_xdp(interface, PASS_PROGRAM)
    pinned.unlink(missing_ok=True)


def _folder(pins: Pins) -> Path:
    return pins.folder / _TARGETS / PROGRAMS


def _escaped(interface: str) -> str:
    """Return the file name for an interface. The BPF file system allows no dots in names."""
    return interface.replace("%", "%25").replace(".", "%2e")


def _unescaped(name: str) -> str:
    return name.replace("%2e", ".").replace("%25", "%")
