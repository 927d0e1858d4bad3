"""Words for `gale-lb --check` what gale will do with each network card, and why."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from gale.core.machine.cards import Card, has_native_xdp, needs_program, resets_link, why_through_tc
from gale.core.machine.hooks import choose_hook, expected_mode

_HOOKS = {"native": "native XDP", "generic": "generic XDP", "tc": "TC"}
_XDP_MTU = 1500  # Each driver has a limit of its own, and none is lower than this.


def card_lines(setting: str, present: str | None, public: Card, mtu: int, others: Iterable[Card]) -> Iterator[str]:
    """Yield a line for the public card, which has this MTU, and one for each other card that leads to nodes.

    `setting` and `present` are as in `choose_hook`.
    """
    mode, reason = expected_mode(choose_hook(setting, public, present), public)
    if mode == "native" and not public.program and (mtu > _XDP_MTU or has_native_xdp(public) is None):
        doubt = f"the MTU of {mtu}" if mtu > _XDP_MTU else "it"
        reason += f" (if the driver refuses {doubt}, gale uses {'TC' if setting == 'auto' else 'generic XDP'})"
    for card in (public, *others):
        may_reset = mode == "native" and present != "native"
        gets_program = may_reset or (mode == "native" and not resets_link(card))
        obstacle = why_through_tc(_with_program(card) if gets_program else card, mode, card is public)
        if card is public:
            hook, how = (
                f"clients' packets arrive in {_HOOKS[mode]}, because {reason}",
                "by XDP_TX, because they arrive here",
            )
        else:
            hook, how = "nodes' replies arrive in TC", "by XDP redirect, because the driver takes them"
        if obstacle:
            how = "through TC" if mode == "tc" and card is public else f"through TC, because {obstacle}"
        resets = may_reset and resets_link(card) and (not card.program if card is public else needs_program(card))
        note = "; the first start may reset its link once" if resets else ""
        yield f"card {card.name}: driver {_driver(card)}; {hook}; frames leave {how}{note}"


def _with_program(card: Card) -> Card:
    return replace(card, program=True, accepts_redirects=True) if needs_program(card) else card


def _driver(card: Card) -> str:
    ports = " over " + ", ".join(f"{port.name} ({port.driver})" for port in card.ports) if card.ports else ""
    return f"{card.driver or card.kind or 'none'} {card.bond_mode}".rstrip() + ports
