"""Test the choice between XDP and TC."""

import pytest

from gale.core.hooks import choose_hook


@pytest.mark.parametrize(
    ("setting", "kind", "mtu", "present", "modes"),
    [
        ("auto", "", 1500, None, "native tc generic"),
        ("auto", "bond", 1500, "native", "native tc generic"),
        ("auto", "", 1500, "tc", "native tc generic"),
        ("auto", "", 1500, "generic", "tc native generic"),
        ("auto", "veth", 3000, "native", "tc native generic"),
        ("auto", "vlan", 1500, None, "tc native generic"),
        ("auto", "bridge", 3001, None, "native generic"),
        ("xdp", "veth", 1500, "tc", "native generic"),
        ("tc", "", 9000, "native", "tc"),
    ],
)
def test_the_order_of_attempts(setting: str, kind: str, mtu: int, present: str | None, modes: str) -> None:
    assert choose_hook(setting, "eth0", kind, mtu, present).modes == tuple(modes.split())
