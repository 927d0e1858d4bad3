"""Chooses the hook in which the programs of the public side run: XDP or TC.

XDP is cheapest inside a NIC's driver, where it gets each frame before the kernel has done any work for it. Anywhere
else the kernel has already built its own description of the packet, and may have merged many segments into it. XDP
makes it undo all that, while TC takes the packet as it is.
"""

from dataclasses import dataclass

from gale.core.machine.cards import Card, has_native_xdp, resets_link, why_avoid_native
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


def choose_hook(setting: str, card: Card, present: str | None = None, may_reset: bool = True) -> HookChoice:
    """Choose for the public interface. `present` is how gale is attached to it now.

    Without `may_reset`, gale stays in TC if moving to XDP would reset the link.
    """
    name, kind, xdp = card.name, card.kind, ("native", "generic")
    fault = why_avoid_native(card)
    if setting != "auto":
        despite = f", although {fault}" if fault and setting == "xdp" else ""
        return HookChoice(("tc",) if setting == "tc" else xdp, f"public_interface.hook is {setting}{despite}")
    if name == "lo":
        return HookChoice(xdp, "lo is not a network card")
    if kind == "veth":
        return HookChoice(("tc", *xdp), f"{name} is a veth, on which TC is cheaper than XDP")
    if kind in _WITHOUT_DRIVER or present == "generic":
        return HookChoice(("tc", *xdp), f"{name} runs only generic XDP, and TC is cheaper than that")
    if fault:
        return HookChoice(("tc", *xdp), fault)
    if kind == "bond" and has_native_xdp(card) is False:  # An attempt would reset the ports before the one that fails.
        return HookChoice(("tc", *xdp), _why_not_native(card))
    if present == "tc" and not may_reset and not card.program and resets_link(card):
        return HookChoice(("tc", *xdp), f"{name} has no XDP program yet, and gets one only when gale-lb starts")
    return HookChoice(("native", "tc", "generic"), f"the driver of {name} runs XDP")


def expected_mode(choice: HookChoice, card: Card) -> tuple[str, str]:
    """Return the mode in which gale will probably end up, and the reason."""
    if choice.modes[0] == "native" and (has_native_xdp(card) is False or card.kind in _WITHOUT_DRIVER):
        return choice.modes[1], _why_not_native(card)
    return choice.modes[0], choice.reason


def _why_not_native(card: Card) -> str:
    subject = f"the bond {card.name}, with this mode and these ports," if card.kind == "bond" else card.name
    return f"{subject} has no native XDP"
