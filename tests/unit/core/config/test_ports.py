"""Tests how ranges of ports are parsed and formatted."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gale.core.config.ports import PORT_MAX, ranges, span
from gale.dataplane.settings import Listener
from gale.lb.network.addresses import endpoints

PORTS = st.integers(1, PORT_MAX)


@given(st.sets(PORTS, max_size=30))
def test_formatted_ranges_cover_exactly_their_ports(ports: set[int]) -> None:
    texts = ranges(ports)
    assert {port for text in texts for port in span(text)} == ports
    assert ranges(port for text in reversed(texts) for port in span(text)) == texts


@pytest.mark.parametrize(
    "text", ["", "-", "1-", "-1", "0", "65536", "2-1", "1-65536", "1-2-3", " 1", "\uff11", "1_0", "0x1"]
)
def test_an_invalid_range_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a port|a range must be ascending"):
        span(text)


def test_a_services_endpoints_are_shown_as_ranges() -> None:
    ports = [80, 443, *range(10_000, 10_101)]
    served = [Listener("web", address, port, "tcp", port) for address in ("192.0.2.1", "2001:db8::1") for port in ports]
    shown = endpoints([*served, Listener("dns", "192.0.2.1", 53, "udp", 53)])
    assert shown["dns"] == ("192.0.2.1:53/udp",)
    assert shown["web"][:3] == ("192.0.2.1:80/tcp", "192.0.2.1:443/tcp", "192.0.2.1:10000-10100/tcp")
    assert shown["web"][3] == "[2001:db8::1]:80/tcp"
