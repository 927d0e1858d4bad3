"""Tests which load balancers call their public link silent, on a modelled switch that loses frames as it is told."""

from collections.abc import Collection
from itertools import permutations, product
from random import Random

import pytest

from gale.core.conditions import Severity
from gale.core.floating.link_check import CONFIRM_ROUNDS, CONTACT_ROUNDS, Beacons, LinkCheck

SECRET = bytes(range(16))
SETTLED = CONTACT_ROUNDS + CONFIRM_ROUNDS + 1
PAIRS = set(permutations("abc", 2))


class Link:
    """A Link connects load balancers. Their rounds run in a random order, and reports take until the next round."""

    def __init__(self, names: str = "abc", seed: int = 0) -> None:
        self.beacons = {name: Beacons(name) for name in names}
        self.checks = {name: LinkCheck() for name in names}
        self.inboxes = {name: [] for name in names}
        self.findings, self.reports = {}, {}
        self.ever_silent = set()
        self.rng, self.now_ms = Random(seed), 0

    def run(self, lost: Collection = (), rounds: int = SETTLED, stopped: str = "", with_clients: str = "") -> None:
        """Lose the frames of these (sender, receiver) pairs. The switch also reflects frames, and pads them."""
        running = [name for name in self.beacons if name not in stopped]
        for _ in range(rounds):
            self.now_ms += 500
            for name in self.rng.sample(running, len(running)):
                received, self.inboxes[name] = self.inboxes[name], []
                beacon = self.beacons[name].next_round(received, SECRET, self.now_ms)
                for receiver in running:
                    if (name, receiver) not in lost:
                        self.inboxes[receiver].append(beacon + bytes(21))
                self.reports[name] = self.beacons[name].has_contact
                reports = {other: self.reports[other] for other in running if other != name and other in self.reports}
                finding = self.checks[name].next_round("eth1", self.beacons[name], reports, name in with_clients)
                self.findings[name] = finding
            self.ever_silent |= self.silent

    @property
    def silent(self) -> set[str]:
        return {name for name, finding in self.findings.items() if finding and finding.blocks_addresses}

    @property
    def severities(self) -> list[Severity | None]:
        return [finding.severity if finding else None for _, finding in sorted(self.findings.items())]


SENDING, RECEIVING = {("a", "b"), ("a", "c")}, {("b", "a"), ("c", "a")}


@pytest.mark.parametrize(
    ("lost", "fault"),
    [(SENDING, "does not reach"), (RECEIVING, "receives nothing"), (SENDING | RECEIVING, "receives nothing")],
)
def test_a_link_that_fails_in_either_direction_is_silent_until_it_is_repaired(lost: set, fault: str) -> None:
    link = Link()
    link.run()
    assert link.severities == [None] * 3
    link.run(lost)
    assert link.severities == [Severity.PROBLEM, None, None]
    assert (link.silent, fault in link.findings["a"].message) == ({"a"}, True)
    link.run(rounds=3)
    assert link.severities == [None] * 3


def test_only_a_load_balancer_that_is_alone_beside_a_working_pair_is_ever_silent() -> None:
    """This tries every set of broken directions, when it begins and when it ends."""
    for seed, broken in enumerate(product((False, True), repeat=len(PAIRS))):
        lost = {pair for pair, is_broken in zip(sorted(PAIRS), broken, strict=True) if is_broken}
        in_contact = {one for one, other in PAIRS if not {(one, other), (other, one)} & lost}
        expected = set("abc") - in_contact if in_contact else set()
        link = Link(seed=seed)
        link.run(rounds=3)
        link.run(lost)
        assert link.silent == expected, lost
        link.run(rounds=3)
        assert (link.ever_silent, link.silent) == (expected, set()), lost


@pytest.mark.parametrize("lost", [{("a", "b")}, {("a", "b"), ("b", "a")}])
def test_a_pair_reports_a_problem_but_moves_nothing(lost: set) -> None:
    link = Link("ab")
    link.run()
    link.run(lost, rounds=30)
    assert (link.severities, link.ever_silent) == ([Severity.PROBLEM] * 2, set())


def test_isolated_ports_get_a_warning() -> None:
    link = Link()
    link.run(PAIRS, rounds=30)
    assert (link.severities, link.ever_silent) == ([Severity.WARNING] * 3, set())


@pytest.mark.parametrize("stopped", ["c", "bc"])
def test_load_balancers_that_are_stopped_or_too_old_for_beacons_prove_nothing(stopped: str) -> None:
    link = Link()
    link.run(stopped=stopped)
    assert not any(link.severities)
    link.run(SENDING | RECEIVING, rounds=30, stopped=stopped)
    link.run()
    assert (link.severities, link.ever_silent) == ([None] * 3, set())


def test_a_link_stays_silent_when_a_witness_fails_unless_nobody_else_is_left() -> None:
    link = Link()
    link.run(RECEIVING)
    link.run(RECEIVING, stopped="c")
    assert link.silent == {"a"}
    link.run(RECEIVING, stopped="bc")
    assert not link.silent


def test_arriving_clients_keep_the_addresses_unless_the_link_fails_to_send() -> None:
    link = Link()
    link.run()
    link.run(SENDING | RECEIVING, with_clients="a")
    assert (link.severities[0], link.ever_silent) == (Severity.PROBLEM, set())
    link.run(SENDING, with_clients="a")
    assert link.silent == {"a"}


def test_damaged_foreign_and_replayed_beacons_make_no_contact() -> None:
    one, other, foreign = Beacons("a"), Beacons("b"), Beacons("c")
    first = one.next_round([], SECRET, 0)
    answer = other.next_round([first], SECRET, 0)
    damaged = [answer[:length] for length in range(len(answer))]
    one.next_round([*damaged, foreign.next_round([first], bytes(16), 0)], SECRET, 1)
    assert (one.has_contact, one.hears_others) == (False, False)
    contact = []
    for now_ms in range(2, 2 + CONTACT_ROUNDS):
        one.next_round([answer], SECRET, now_ms)
        contact.append(one.has_contact)
    assert (contact[0], contact[-1]) == (True, False)
