"""Test that the kernel retries neighbour lookups faster while gale-lb runs, and as before however it has ended."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from gale.dataplane.host.neighbour_retrans import (
    RETRANS_MS,
    fast_neighbour_retries,
    repair_neighbour_retries,
    restore_neighbour_retries,
)
from tests.packet import needs
from tests.packet.network import Network, namespace, network

pytestmark = needs.NAMESPACES

USUAL_MS = 1000


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as net, namespace(net.balancer):
        yield net


def setting(version: str, interface: str = "private") -> Path:
    return Path(f"/proc/sys/net/{version}/neigh/{interface}/retrans_time_ms")


def settings() -> list[int]:
    return [int(setting(version).read_text()) for version in ("ipv4", "ipv6")]


def test_the_setting_is_changed_and_restored(net: Network) -> None:
    setting("ipv6").write_text("700")
    with fast_neighbour_retries("private"):
        assert settings() == [RETRANS_MS, RETRANS_MS]
    assert settings() == [USUAL_MS, 700]


def test_the_default_is_restored_after_a_killed_gale_lb(net: Network) -> None:
    """The previous value is unknown, so the default for new interfaces is restored."""
    for version in ("ipv4", "ipv6"):
        setting(version).write_text(str(RETRANS_MS))
    with fast_neighbour_retries("private"):
        assert settings() == [RETRANS_MS, RETRANS_MS]
    assert settings() == [USUAL_MS, USUAL_MS]


def test_detaching_restores_the_default_after_a_killed_gale_lb(net: Network) -> None:
    setting("ipv4").write_text(str(RETRANS_MS))
    setting("ipv6").write_text("700")
    restore_neighbour_retries("private")
    assert settings() == [USUAL_MS, 700]


def test_restoring_ignores_an_interface_that_is_gone(net: Network) -> None:
    with fast_neighbour_retries("private"):
        net.ip(net.balancer, "link", "del", "private")
    restore_neighbour_retries("private")


def test_a_value_that_others_reset_is_set_again(net: Network) -> None:
    """It is also restored in the end, even on an interface that was recreated."""
    with fast_neighbour_retries("private"):
        assert repair_neighbour_retries("private") == ()
        setting("ipv6").write_text("1000")
        assert repair_neighbour_retries("private") == (str(setting("ipv6")),)
        net.ip(net.balancer, "link", "del", "private")
        assert repair_neighbour_retries("private") == ()
        net.add_link("private", ("10.0.0.1",), net.node, "eth0", ("10.0.0.11",))
        assert len(repair_neighbour_retries("private")) == 2
        assert settings() == [RETRANS_MS, RETRANS_MS]
    assert settings() == [USUAL_MS, USUAL_MS]
