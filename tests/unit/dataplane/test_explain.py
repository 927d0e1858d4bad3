"""Tests the explanation for packets that the packet path never sees, because they do not arrive on the public side."""

from dataclasses import replace

import pytest

from gale.dataplane.inspection.explain import explain_unserved
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.types import PacketQuery

SERVICE = Listener("default", "203.0.113.10", 80, "tcp", 80, "l3", 4)
TWO_ARMS = DataplaneSettings("public", "private", "10.0.0.2", None, (SERVICE,), 1 << 14)
ONE_ARM = replace(TWO_ARMS, public_interface="private")
ASKED = PacketQuery("10.0.0.9", 40_000, "203.0.113.10", 80)


@pytest.mark.parametrize(
    ("settings", "question", "is_local", "source_interface", "words"),
    [
        (TWO_ARMS, ASKED, True, "", "the client is a process on this load balancer"),
        (ONE_ARM, ASKED, True, "", "the client is a process on this load balancer"),
        (TWO_ARMS, ASKED, False, "private", "the client is a node on the private side"),
        (TWO_ARMS, ASKED, False, "public", ""),
        (replace(TWO_ARMS, listeners=(replace(SERVICE, mode="l4"),)), ASKED, True, "", ""),
        (ONE_ARM, ASKED, False, "private", ""),
        (TWO_ARMS, ASKED, False, "", ""),
        (TWO_ARMS, replace(ASKED, destination="10.0.0.2"), False, "private", ""),  # This is a node's reply.
    ],
)
def test_a_client_that_is_not_on_the_public_side_gets_its_own_explanation(
    settings: DataplaneSettings, question: PacketQuery, is_local: bool, source_interface: str, words: str
) -> None:
    answer = explain_unserved(question, is_local, settings, source_interface)
    assert bool(answer) == bool(words)
    if answer:
        assert (answer.verdict, answer.action) == ("no_service", "pass")
        assert answer.meaning.startswith(words)
