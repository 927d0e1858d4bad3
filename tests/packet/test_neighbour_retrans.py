"""Test that the kernel retries neighbour lookups faster while gale-lb runs, and as before however it has ended."""

from pathlib import Path

import pytest

from gale.dataplane.host.neighbour_retrans import (
    RETRANS_MS,
    fast_neighbour_retries,
    repair_neighbour_retries,
    restore_neighbour_retries,
)
from gale.dataplane.programs.pins import Pins
from tests.packet.network import Network

USUAL_MS = 1000


def setting(version: str, interface: str = "private") -> Path:
    return Path(f"/proc/sys/net/{version}/neigh/{interface}/retrans_time_ms")


def settings() -> list[int]:
    return [int(setting(version).read_text()) for version in ("ipv4", "ipv6")]


@pytest.mark.parametrize("own_ms", [500, RETRANS_MS])
@pytest.mark.parametrize("starts_again", [True, False])
def test_the_operators_value_is_restored_after_a_killed_gale_lb(net: Network, own_ms: int, starts_again: bool) -> None:
    setting("ipv4").write_text(str(own_ms))
    with fast_neighbour_retries("public", "private"):  # This one has not restored anything yet.
        if starts_again:
            with fast_neighbour_retries("public", "private"):
                assert settings() == [RETRANS_MS, RETRANS_MS]
        else:
            restore_neighbour_retries("public", "private")
        assert settings() == [own_ms, USUAL_MS]


def test_detaching_restores_the_default_after_a_killed_release_that_recorded_nothing(net: Network) -> None:
    Pins("public").write_record("clsact", "private")
    setting("ipv4").write_text(str(RETRANS_MS))
    setting("ipv6").write_text("700")
    restore_neighbour_retries("public", "private")
    assert settings() == [USUAL_MS, 700]


def test_restoring_ignores_an_interface_that_is_gone(net: Network) -> None:
    with fast_neighbour_retries("public", "private"):
        net.ip(net.balancer, "link", "del", "private")
    restore_neighbour_retries("public", "private")


def test_a_value_that_others_reset_is_set_again(net: Network) -> None:
    """It is also restored in the end, even on an interface that was recreated."""
    with fast_neighbour_retries("public", "private"):
        assert repair_neighbour_retries("private") == ()
        setting("ipv6").write_text("1000")
        assert repair_neighbour_retries("private") == (str(setting("ipv6")),)
        net.ip(net.balancer, "link", "del", "private")
        assert repair_neighbour_retries("private") == ()
        net.add_link("private", ("10.0.0.1",), net.node, "eth0", ("10.0.0.11",))
        assert len(repair_neighbour_retries("private")) == 2
        assert settings() == [RETRANS_MS, RETRANS_MS]
    assert settings() == [USUAL_MS, USUAL_MS]
