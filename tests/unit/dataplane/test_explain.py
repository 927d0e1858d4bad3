"""Packets that the packet path never sees: who asks a service from elsewhere than the public side."""

from dataclasses import replace

import pytest

from gale.dataplane.explain import explain_unserved
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.types import PacketQuery

SERVICE = Listener("default", "203.0.113.10", 80, "tcp", 80, "l3", 4)
TWO_ARMS = DataplaneSettings("public", "private", "10.0.0.2", None, (SERVICE,), 1 << 14)
ONE_ARM = replace(TWO_ARMS, public_interface="private")
ASKED = PacketQuery("10.0.0.9", 40_000, "203.0.113.10", 80)


@pytest.mark.parametrize(
    ("settings", "question", "own", "leads_to", "words"),
    [
        (TWO_ARMS, ASKED, True, "", "a process of this load balancer asks"),
        (ONE_ARM, ASKED, True, "", "a process of this load balancer asks"),
        (TWO_ARMS, ASKED, False, "private", "a node asks through the private side"),
        (TWO_ARMS, ASKED, False, "public", ""),
        (replace(TWO_ARMS, listeners=(replace(SERVICE, mode="l4"),)), ASKED, True, "", ""),
        (ONE_ARM, ASKED, False, "private", ""),
        (TWO_ARMS, ASKED, False, "", ""),
        (TWO_ARMS, replace(ASKED, destination="10.0.0.2"), False, "private", ""),  # an answer of a node
    ],
)
def test_who_asks_from_elsewhere_is_told_so(
    settings: DataplaneSettings, question: PacketQuery, own: bool, leads_to: str, words: str
) -> None:
    answer = explain_unserved(question, own, settings, leads_to)
    assert bool(answer) == bool(words)
    if answer:
        assert (answer.verdict, answer.action) == ("no_service", "pass")
        assert answer.meaning.startswith(words)
