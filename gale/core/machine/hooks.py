"""Chooses the hook in which the programs of the public side run: XDP or TC.

XDP is cheapest inside a NIC's driver, where it gets each frame before the kernel has done any work for it. Anywhere
else the kernel has already built its own description of the packet, and may have merged many segments into it. XDP
makes it undo all that, while TC takes the packet as it is.
"""

from dataclasses import dataclass

from gale.core.machine.interface_checks import STACKED

HOOKS = ("auto", "xdp", "tc")
"""These are the values of `public_interface.hook`."""

PAIR_MTU = 3000
"""This is the MTU of the veth pairs that lead from TC to the XDP program, which needs each packet to fit one page."""

_WITHOUT_DRIVER = (*STACKED, "bridge")


@dataclass(frozen=True, slots=True)
class HookChoice:
    """A HookChoice lists the ways of attaching to the public interface, in the order in which they are tried."""

    modes: tuple[str, ...]
    """Each is "native" or "generic" for XDP, or "tc"."""
    reason: str
    """This tells operators why the first one was chosen."""

    @property
    def prefers_tc(self) -> bool:
        return self.modes[0] == "tc"


def choose_hook(setting: str, name: str, kind: str, present: str | None = None) -> HookChoice:
    """Choose for an interface of this kind, which is empty for a NIC. `present` is how gale is attached to it now."""
    xdp = ("native", "generic")
    if setting != "auto":
        return HookChoice(("tc",) if setting == "tc" else xdp, f"public_interface.hook is {setting}")
    if name == "lo":
        return HookChoice(xdp, "lo is not a network card")
    if kind == "veth":
        return HookChoice(("tc", *xdp), f"{name} is a veth, on which TC is cheaper than XDP")
    if kind in _WITHOUT_DRIVER or present == "generic":
        return HookChoice(("tc", *xdp), f"{name} runs only generic XDP, and TC is cheaper than that")
    return HookChoice(("native", "tc", "generic"), f"the driver of {name} runs XDP")
