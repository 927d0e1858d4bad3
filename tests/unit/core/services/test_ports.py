"""Ranges of ports as text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gale.core.services.ports import PORT_MAX, ranges, span
from gale.dataplane.settings import Listener
from gale.lb.addresses import endpoints

PORTS = st.integers(1, PORT_MAX)


@given(st.sets(PORTS, max_size=30))
def test_ranges_say_which_ports_they_came_from(ports: set[int]) -> None:
    texts = ranges(ports)
    assert {port for text in texts for port in span(text)} == ports
    assert ranges(port for text in reversed(texts) for port in span(text)) == texts


@pytest.mark.parametrize(
    "text", ["", "-", "1-", "-1", "0", "65536", "2-1", "1-65536", "1-2-3", " 1", "\uff11", "1_0", "0x1"]
)
def test_what_is_no_range(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a port|a range must be ascending"):
        span(text)


def test_where_a_service_is_served_is_told_in_ranges() -> None:
    ports = [80, 443, *range(10_000, 10_101)]
    served = [Listener("web", address, port, "tcp", port) for address in ("192.0.2.1", "2001:db8::1") for port in ports]
    told = endpoints([*served, Listener("dns", "192.0.2.1", 53, "udp", 53)])
    assert told["dns"] == ("192.0.2.1:53/udp",)
    assert told["web"][:3] == ("192.0.2.1:80/tcp", "192.0.2.1:443/tcp", "192.0.2.1:10000-10100/tcp")
    assert told["web"][3] == "[2001:db8::1]:80/tcp"
