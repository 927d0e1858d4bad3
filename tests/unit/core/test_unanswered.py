"""Tests, second by second, when a service counts as unanswered."""

from dataclasses import replace

import pytest

from gale.core.shared_config import Service
from gale.core.unanswered import KEPT_S, HandshakeCounts, HandshakeHistory, describe_cause

WEB = Service("web", 80, 80)
DIRECT = replace(WEB, mode="l2")
HEALTHY = {"begun": 5, "answered": 5, "confirmed": 5, "later": 50, "watched": 5}
REPEATING = {"begun": 4, "watched": 2, "repeated": 2, "later": 50}


def causes(service: Service, seconds: list[HandshakeCounts], udp: bool = False) -> list[str]:
    history, found = HandshakeHistory(), []
    for second in seconds:
        history.add(second)
        found.append(history.cause(service, udp))
    return found


@pytest.mark.parametrize(
    ("service", "second", "cause"),
    [
        (WEB, {"begun": 1, "later": 50}, "silent"),
        (WEB, {"begun": 1, "refused": 1}, "refused"),
        (WEB, {**REPEATING, "answered": 4}, "unheard"),
        (WEB, {"begun": 900, "answered": 900, "watched": 200}, "unconfirmed"),
        (DIRECT, {"begun": 1, "watched": 1}, "unconfirmed"),
        (DIRECT, REPEATING, "unheard"),
        (DIRECT, {"dropped": 1, "not_on_link": 1}, "not_on_link"),
    ],
)
def test_a_fault_is_reported_after_some_seconds_and_until_it_ends(
    service: Service, second: HandshakeCounts, cause: str
) -> None:
    fault = [HEALTHY] * 20 + [second] * 30
    found = causes(service, fault)
    assert not any(found[:24])
    assert set(found[27:]) == {cause}
    assert describe_cause(cause, service)
    assert not causes(service, [*fault, HEALTHY, HEALTHY])[-1]
    assert not causes(service, fault + [{}] * KEPT_S)[-1]


@pytest.mark.parametrize(
    ("service", "seconds"),
    [
        (WEB, [{"begun": 9_000, "answered": 9_000, "confirmed": 1}]),  # a flood beside one client
        (DIRECT, [{"begun": 9_000, "watched": 250, "later": 3}]),
        (DIRECT, [{"begun": 40, "watched": 20, "repeated": 7, "later": 90}]),  # one node of three is dead
        (DIRECT, [{"begun": 1, "watched": 1}, {}, {}]),  # scanners
        (WEB, [{"begun": 50}, *[{}] * KEPT_S]),  # the address has moved away
        (WEB, [{"begun": 50}] * 3 + [HEALTHY]),
        (replace(WEB, ports=("2000-3000",)), [{"begun": 9, "refused": 9}]),
    ],
)
def test_harmless_patterns_are_not_reported(service: Service, seconds: list[HandshakeCounts]) -> None:
    assert not any(causes(service, seconds * 20))


def test_udp_is_reported_only_where_replies_are_expected() -> None:
    one_way: list[HandshakeCounts] = [{"begun": 5}] * 10
    assert not any(causes(WEB, [*one_way, HEALTHY, *one_way], udp=True))
    assert not any(causes(replace(DIRECT, port=53), one_way, udp=True))
    assert causes(WEB, [HEALTHY, *one_way], udp=True)[-1] == "silent_udp"
    assert causes(replace(WEB, port=53), one_way, udp=True)[-1] == "silent_udp"
