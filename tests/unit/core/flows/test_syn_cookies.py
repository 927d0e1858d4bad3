"""Tests the rules of the key `syn_cookies`, and when a SYN flood is reported."""

import pytest

from gale.core.config.service import Service, read_service
from gale.core.config.speaks_first import cookie_warning
from gale.core.flows.syn_floods import FloodPeriod, next_floods


def service(**keys: object) -> Service:
    return read_service({"name": "one", "port": 443, **keys})


def test_cookies_are_off_by_default_and_then_change_no_hash() -> None:
    assert service().syn_cookies == "off"
    assert "syn_cookies" not in service(syn_cookies="off", mode="l2").pairs
    assert service(syn_cookies="auto", protocols=["tcp", "udp"]).pairs["syn_cookies"] == "auto"


@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ({"syn_cookies": "always", "port": 25}, True),
        ({"syn_cookies": "always", "port": 2525, "check": {"protocol": "smtp"}}, True),
        ({"syn_cookies": "auto", "port": 25}, False),
        ({"syn_cookies": "always", "port": 443}, False),
    ],
)
def test_always_gets_a_warning_if_the_server_speaks_first(keys: dict[str, object], warns: bool) -> None:
    assert bool(cookie_warning(service(**keys))) == warns


def reported(looks: str) -> str:
    """Return for each look, half a second apart, whether a flood is reported. A + is a look above the limit."""
    sightings: dict[str, FloodPeriod] = {}
    result = ""
    for number, look in enumerate(looks):
        sightings = next_floods(sightings, ["web"] if look == "+" else [], 500 * number)
        result += "F" if any(sighting.is_flood for sighting in sightings.values()) else "."
    return result


def test_short_bursts_are_not_reported() -> None:
    assert reported("++.++.+.++.") == "..........."


def test_a_flood_with_pauses_is_reported_once_and_ends_after_ten_seconds() -> None:
    assert reported("+++.....+" + 21 * "." + "+") == "..FFFFFFF" + 19 * "F" + "..."
