"""Test that gale-lb logs a node whose path cannot carry the smallest packets that IPv6 guarantees."""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from tests.packet import needs
from tests.packet.live import SETTINGS, loaded
from tests.packet.network import NODE, Network

pytestmark = needs.NAMESPACES


@pytest.mark.thorough("compiles")
def test_the_log_names_the_node(net: Network) -> None:
    six = tuple(replace(listener, mode="l3") for listener in SETTINGS.listeners if ":" in listener.address)
    net.ip(net.balancer, "link", "set", "private", "mtu", "1290")
    with capture_logs() as logs:
        loaded(net, replace(SETTINGS, listeners=six)).close()
    lines = [line["event"] for line in logs if "too_narrow" in line["event"]]
    assert lines == [
        f"node 1, {NODE}: the path MTU is 1290 bytes, but IPv6 packets may need 1300: larger ones are dropped"
        " (too_narrow)"
    ]
