"""Tests that settings which cannot work are refused, with a message that says what would be right."""

import re
from dataclasses import replace
from typing import Any

import pytest

from gale.core.changes.validation import Reserved, validate_config
from gale.core.config.endpoints import LISTENERS_MAX
from gale.core.config.keys import InvalidKeyError, from_table
from gale.core.config.service import read_service
from gale.core.config.shared_config import FloatingAddress, SharedConfig, label
from gale.core.steps import at_once
from gale.dataplane.encoding.address import packed, unpacked, version
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.errors import DataplaneError

WEB = Listener("web", "192.0.2.80", 80, "tcp", 8080)
WEB6 = replace(WEB, address="2001:db8::80", mode="l3", tunnel=6)
DNS = Listener("dns", "192.0.2.80", 80, "udp", 53, mode="l2")
SETTINGS = DataplaneSettings("lo", "lo", "10.0.0.1", None, (WEB, WEB6, DNS), slots=64)


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (
            {"listeners": tuple(replace(WEB, port=port) for port in range(1, LISTENERS_MAX + 2))},
            "32768 listeners: at most 32767 are possible",
        ),
        (
            {"listeners": (replace(WEB6, mode="l4"),)},
            "service web: 2001:db8::80 in mode l4 needs an IPv6 address on lo, for nodes to reply to",
        ),
        ({"listeners": (WEB, replace(WEB, service="other"))}, "192.0.2.80 port 80/tcp has 2 listeners"),
        (
            {"floating": (FloatingAddress(("192.0.2.80",), ("fd00::80",)),)},
            "service web: floating address 192.0.2.80 in mode l4 needs a source address of the same IP version",
        ),
        ({"slots": 0}, "0 slots: must be a power of two"),
        ({"slots": 1000}, "1000 slots: must be a power of two"),
        ({"flows": 1 << 25}, "33554432 flows: must be a power of two, at most 16777216"),
    ],
)
def test_settings_that_this_machine_cannot_serve_are_refused(change: dict[str, Any], complaint: str) -> None:
    with pytest.raises(DataplaneError, match=re.escape(complaint)):
        replace(SETTINGS, **change)


@pytest.mark.parametrize(
    ("services", "floating", "complaint"),
    [
        ([{"name": f"s{port}", "port": port} for port in range(1, 4098)], [], "the limit is 4096"),
        ([], [{"public": [f"192.0.2.{host}" for host in range(1, 130)]}], "the limit is 128"),
        ([], [{"public": ["192.0.2.80"], "source": ["web.example"]}], "web.example"),
        ([], [{"public": ["192.0.2.80"]}, {"public": ["2001:db8::80"], "source": ["192.0.2.80"]}], "is used twice"),
        ([], [{"public": [f"2001:db8::{host:x}"]} for host in range(1, 66)], "the limit is 64"),
    ],
)
def test_the_cluster_refuses_what_no_machine_could_serve(
    services: list[dict[str, object]], floating: list[dict[str, object]], complaint: str
) -> None:
    """The data plane relies on these rules, and does not check them again."""

    def validate() -> None:
        shared = SharedConfig(
            services=tuple(read_service(keys).validated() for keys in services),
            floating=tuple(from_table(FloatingAddress, keys).validated() for keys in floating),
        )
        at_once(validate_config(shared, Reserved(), label))

    with pytest.raises(InvalidKeyError, match=re.escape(complaint)):
        validate()


@pytest.mark.parametrize(
    ("text", "number"), [("192.0.2.80", 4), ("2001:db8::80", 6), ("::", 6), ("0.0.0.0", 4), ("::1", 6)]
)
def test_an_address_survives_packing_and_unpacking(text: str, number: int) -> None:
    assert len(packed(text)) == 16
    assert unpacked(packed(text)) == text
    assert version(text) == number
