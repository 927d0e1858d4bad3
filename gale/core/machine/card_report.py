"""Describes for `gale-lb --check` what gale will do with each network card, and why."""

from collections.abc import Collection, Iterable, Iterator

from gale.core.machine.cards import Card, has_native_xdp, needs_program, resets_link, why_through_tc, with_program
from gale.core.machine.hooks import choose_hook, expected_mode
from gale.core.machine.reply_path import wants_program, why_replies_in_tc

_HOOKS = {"native": "native XDP", "generic": "generic XDP", "tc": "TC"}
_XDP_MTU = 1500  # Each driver has a limit of its own, and none is lower than this.


def card_lines(
    setting: str,
    present: str | None,
    public: Card,
    others: Iterable[Card],
    private: str = "",
    qdiscs: Collection[str] = (),
) -> Iterator[str]:
    """Yield a line for the public card, and one for each other card that leads to nodes.

    `setting` and `present` are as in `choose_hook`. `private` names the card below the private interface, and `qdiscs`
    are the kinds of those on the public card.
    """
    mode, reason = expected_mode(choose_hook(setting, public, present), public)
    is_first = mode == "native" and present != "native"
    for card in (public, *others):
        may_reply_in_xdp = mode == "native" and card.name == private
        why_tc = why_replies_in_tc(setting, public, card, qdiscs) if may_reply_in_xdp else ""
        if card is public:
            hooks = [f"clients' packets arrive in {_HOOKS[mode]}, because {reason}"]
            how, gets_program = "by XDP_TX, as they arrive here", is_first and not card.program
        else:
            hooks, how = [], "by XDP redirect, because the driver takes them"
            is_wanted = wants_program(setting, public, card, qdiscs) if card.name == private else needs_program(card)
            gets_program = mode == "native" and is_wanted and (is_first or not resets_link(card))
        if may_reply_in_xdp and not why_tc and (card.program or gets_program):
            hooks.append("nodes' replies arrive in native XDP")
        elif may_reply_in_xdp or card is not public:
            hooks.append("nodes' replies arrive in TC" + (f", because {why_tc}" if why_tc else ""))
        if obstacle := why_through_tc(with_program(card) if gets_program else card, mode, card is public):
            how = "through TC" if mode == "tc" and card is public else f"through TC, because {obstacle}"
        parts = [f"card {card.name}: driver {_driver(card)}", *hooks, f"frames leave {how}"]
        if gets_program and (card.mtu > _XDP_MTU or has_native_xdp(card) is None):
            instead = "generic XDP" if card is public and setting == "xdp" else "TC"
            parts.append(f"if the driver refuses XDP at an MTU of {card.mtu}, gale uses {instead}")
        if resets_link(card) and (gets_program or (card is public and present == "native" and mode == "tc")):
            parts.append("the next start may reset its link once")
        yield "; ".join(parts)


def _driver(card: Card) -> str:
    ports = " over " + ", ".join(f"{port.name} ({port.driver})" for port in card.ports) if card.ports else ""
    return f"{card.driver or card.kind or 'none'} {card.bond_mode}".rstrip() + ports
