"""Decides whether the nodes' replies are forwarded in XDP, or only in TC (bpf/entry/private_xdp.c).

XDP saves about two thirds of a reply's time. But its frames bypass the qdiscs, and the rules of cards.py apply to them
in both directions.
"""

from collections.abc import Collection

from gale.core.machine.cards import Card, has_native_xdp, needs_program, why_avoid_native, why_through_tc, with_program
from gale.core.machine.hooks import choose_hook

_SHAPING_QDISCS = frozenset(
    ("cake", "cbq", "drr", "ets", "hfsc", "htb", "mqprio", "netem", "prio", "qfq", "taprio", "tbf")
)
_FAST_LINK = 10_000
"""TC keeps up with a link of fewer Mbit/s than this. If replies overload it, its qdisc spares the small flows."""


def why_replies_in_tc(setting: str, public: Card, private: Card, qdiscs: Collection[str] = ()) -> str:
    """Return why replies must pass through TC although clients' packets arrive in native XDP, or an empty string.

    `setting` is `public_interface.hook`, and `qdiscs` are the kinds of those on the public card. The result assumes
    that both cards have gale's programs.
    """
    if shaping := sorted(_SHAPING_QDISCS.intersection(qdiscs)):
        return f"XDP would bypass the qdisc {shaping[0]} of {public.name}"
    if private.hides_vlan:
        return f"{private.name} strips the private VLAN's tags before XDP sees them (ethtool -K CARD rxvlan off)"
    if private.name == public.name:
        return why_through_tc(public, "native", is_public=True)
    if 0 < public.speed < min(private.speed, _FAST_LINK):
        return f"{public.name} is slower than {private.name}, so replies may need to wait in its qdisc"
    if not private.ethernet or has_native_xdp(private) is False:
        return f"{private.name} has no native XDP"
    if (choice := choose_hook(setting, private)).prefers_tc:
        return choice.reason
    if private.kind == "veth" and not private.has_gro:  # XDP would make its peer cut up segments, and copy them.
        return f"{private.name} is a veth without GRO, on which TC is cheaper than XDP"
    # A driver that takes no redirected frames may not be able to redirect its own either.
    obstacles = (why_through_tc(with_program(card), "native", is_public=False) for card in (public, private))
    return why_avoid_native(private) or next(filter(None, obstacles), "")


def wants_program(setting: str, public: Card, private: Card, qdiscs: Collection[str]) -> bool:
    """Return whether a separate private card has no XDP program, and needs one for frames in either direction."""
    return needs_program(private) or not (private.program or why_replies_in_tc(setting, public, private, qdiscs))
