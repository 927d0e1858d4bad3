"""Tests how stored events, addresses and states are shown to people."""

import pytest

from gale.core.state.cluster_state import Transition
from gale.core.status.events import describe_event
from gale.core.status.names import with_names
from gale.core.status.repeats import REPEATS_WITHIN_MS, group_repeats
from gale.core.status.terms import members_text, shown_state
from gale.core.steps import at_once

A, B = "10.0.0.2:9090", "10.0.0.3:9090"
NAMES = {A: "lb-0", B: "lb-1"}
FAILS, RETURNS = f"node db|routing|failed|checks missed at {A}", f"node db|joining|routing|3 checks passed at {A}, {B}"


@pytest.mark.parametrize(
    ("event", "sentence"),
    [
        (RETURNS, "Node db is healthy: it passed 3 checks at lb-0, lb-1."),
        (
            "client 192.0.2.7/32|packets with verdict banned|captured|an operator runs gale-ctl capture",
            "Packets of client 192.0.2.7/32 with verdict banned were captured: an operator ran gale-ctl capture.",
        ),
        (
            f"load balancer {A}|dead|alive|the leader found it",
            "Load balancer lb-0 is reachable again: the leader has contact with it.",
        ),
        (
            f"address 192.0.2.5|{A}|{B}|it stops",
            "Floating address 192.0.2.5 moved from lb-0 to lb-1: gale-lb is stopping on the previously active machine.",
        ),
        (
            "service web|none|added|revision 8, of operator: launch",
            "Service web was added: an operator made revision 8: launch.",
        ),
        ("node db|routing|draining|an operator drains it: \\1", "Node db is draining: an operator drained it: \\1."),
        ("widget 7|cold|hot|a later version says so", "Widget 7 changed from cold to hot: a later version says so."),
        ("traffic|packets of service web|captured|", "Packets of service web were captured."),
        ("token ab|none|valid|an operator creates it for nodes", "Token ab was created by an operator for nodes."),
        (f"token ab|valid|revoked|an operator revokes it: {A}", f"Token ab was revoked by an operator: {A}."),
        (
            f"address 192.0.2.5|{A}|{B}|an operator moves it: routing at {A}",
            f"Floating address 192.0.2.5 moved from lb-0 to lb-1: an operator moved it: routing at {A}.",
        ),
        (
            f"member routing|routing|failed|its check for standby says down: {B} says up",
            f"Member routing has failed: its check for standby fails: {B} says up.",
        ),
    ],
)
def test_events_read_as_sentences_in_which_only_gales_own_words_are_replaced(event: str, sentence: str) -> None:
    subject, before, after, cause = event.split("|")
    assert describe_event(subject, before, after, cause, NAMES) == sentence


@pytest.mark.parametrize("text", [f"1{A}", f"{A}1", "10.0.0.2:5555", f"'{A}' is unknown", f"it lists {A}, {B} too"])
def test_other_addresses_and_quoted_ones_stay(text: str) -> None:
    assert with_names(f"{B}: {text}", NAMES) == f"lb-1: {text}"


def test_states_are_translated_but_the_names_in_them_are_not() -> None:
    assert members_text({"healthy": 1, "standby": 2}) == "1 healthy, 2 backup"
    assert shown_state("routing, failed in routing, standby") == "failed in routing, standby"


def grouped(*events: str, pause_ms: int = 1_000) -> list[tuple[int, int, int]]:
    """Group events of the form "SUBJECT|BEFORE|AFTER|CAUSE|WHO", and return each sequence number, count and start."""
    stored = (Transition(number, number * pause_ms, *event.split("|"), number) for number, event in enumerate(events))
    return [(latest.sequence, times, since_ms) for latest, times, since_ms in at_once(group_repeats(stored))]


def test_a_flapping_node_takes_two_lines_and_the_last_has_its_state() -> None:
    assert grouped(f"{FAILS}|{A}", f"{RETURNS}|{A}", f"{FAILS}, {B}|{B}") == [(1, 1, 1_000), (2, 2, 0)]


def test_another_reason_operator_or_incident_is_no_repeat() -> None:
    drain = "node db|routing|draining|an operator drains it"
    assert len(grouped(f"{drain}: {A}|anna", f"{drain}: {B}|anna", f"{drain}: {B}|bert")) == 3
    assert len(grouped(f"{drain}|anna", f"{drain}|anna", pause_ms=REPEATS_WITHIN_MS + 1)) == 2
