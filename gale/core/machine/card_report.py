"""Describes for `gale-lb --check` what gale will do with each network card, and why."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from gale.core.machine.cards import Card, has_native_xdp, needs_program, resets_link, why_through_tc
from gale.core.machine.hooks import choose_hook, expected_mode

_HOOKS = {"native": "native XDP", "generic": "generic XDP", "tc": "TC"}
_XDP_MTU = 1500  # Each driver has a limit of its own, and none is lower than this.


def card_lines(setting: str, present: str | None, public: Card, others: Iterable[Card]) -> Iterator[str]:
    """Yield a line for the public card, and one for each other card that leads to nodes.

    `setting` and `present` are as in `choose_hook`.
    """
    mode, reason = expected_mode(choose_hook(setting, public, present), public)
    is_first = mode == "native" and present != "native"
    for card in (public, *others):
        if card is public:
            hook, how = f"clients' packets arrive in {_HOOKS[mode]}, because {reason}", "by XDP_TX, as they arrive here"
            gets_program = is_first and not card.program
        else:
            hook, how = "nodes' replies arrive in TC", "by XDP redirect, because the driver takes them"
            gets_program = mode == "native" and needs_program(card) and (is_first or not resets_link(card))
        if obstacle := why_through_tc(_with_program(card) if gets_program else card, mode, card is public):
            how = "through TC" if mode == "tc" and card is public else f"through TC, because {obstacle}"
        parts = [f"card {card.name}: driver {_driver(card)}", hook, f"frames leave {how}"]
        if gets_program and (card.mtu > _XDP_MTU or has_native_xdp(card) is None):
            instead = "generic XDP" if card is public and setting == "xdp" else "TC"
            parts.append(f"if the driver refuses XDP at an MTU of {card.mtu}, gale uses {instead}")
        if resets_link(card) and (gets_program or (card is public and present == "native" and mode == "tc")):
            parts.append("the next start may reset its link once")
        yield "; ".join(parts)


def _with_program(card: Card) -> Card:
    return replace(card, program=True, accepts_redirects=True) if needs_program(card) else card


def _driver(card: Card) -> str:
    ports = " over " + ", ".join(f"{port.name} ({port.driver})" for port in card.ports) if card.ports else ""
    return f"{card.driver or card.kind or 'none'} {card.bond_mode}".rstrip() + ports
