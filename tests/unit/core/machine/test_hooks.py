"""Test the choice between XDP and TC."""

import pytest

from gale.core.machine.cards import Card
from gale.core.machine.hooks import choose_hook


@pytest.mark.parametrize(
    ("setting", "kind", "present", "modes"),
    [
        ("auto", "", None, "native tc generic"),
        ("auto", "bond", "native", "native tc generic"),
        ("auto", "", "tc", "native tc generic"),
        ("auto", "", "generic", "tc native generic"),
        ("auto", "veth", "native", "tc native generic"),
        ("auto", "vlan", None, "tc native generic"),
        ("auto", "bridge", None, "tc native generic"),
        ("xdp", "veth", "tc", "native generic"),
        ("tc", "", "native", "tc"),
    ],
)
def test_the_order_of_attempts(setting: str, kind: str, present: str | None, modes: str) -> None:
    assert choose_hook(setting, Card("eth0", kind, bond_mode="802.3ad"), present).modes == tuple(modes.split())
