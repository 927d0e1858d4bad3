"""Tests, second by second, which outcomes of TCP connections make a member or a service faulty."""

import random
from dataclasses import replace
from itertools import count

import pytest

from gale.core.config.shared_config import Service
from gale.core.flows.judgement import KEPT_S, WAITING_MAX
from gale.core.flows.outcomes import Connection
from gale.core.flows.unanswered import HandshakeHistory

PLAIN, WEB, MAIL = (Service("web", port, port) for port in (7000, 80, 25))
RANGE = replace(PLAIN, ports=("2000-3000",))
OPEN = {"is_accepted": True, "is_established": True}
ASKED = {**OPEN, "has_request": True}


# Each of these gives the state of a connection at an age.
def always(**state):
    return lambda age_s: state


def then(after_s, before, **changes):
    return lambda age_s: before if age_s < after_s else {**before, **changes, "lasted_s": after_s}


def answered_after(seconds):
    return then(seconds, ASKED, has_answer=True)


GOOD = answered_after(0)
IGNORED, IGNORED_ONCE, REFUSED = then(1, {}, is_repeated=True), always(), always(was_refused=True)
FORGED, UNHEARD = always(is_accepted=True), then(1, {"is_accepted": True}, is_repeated=True)
TURNED_AWAY, CLOSED = always(**OPEN, closed_by="server"), always(**ASKED, closed_by="server")
FROZEN = then(3, ASKED, closed_by="client", is_half_closed=True)
ABANDONED, PATIENT = then(3, ASKED, closed_by="client"), always(**ASKED)
IDLE, PROBE = always(**OPEN), always(**OPEN, closed_by="client")
RESCUED = then(1, {}, is_repeated=True, has_answer=True)


class Site:
    """A Site plays the packet path. Each second gives the lives of the connections that each member gets."""

    def __init__(self, service, owners=(1, 2)):
        self.service, self.owners, self.history = service, owners, HandshakeHistory(udp=False)
        self.followed, self.slots, self.now = {}, count(), 0

    def run(self, seconds, *members):
        """Return for each second the cause of the outage and the names of the faulty members."""
        found = []
        for _ in range(seconds):
            for member, lives in enumerate(members, 1):
                for life in lives() if callable(lives) else lives:
                    self.followed[next(self.slots)] = member, self.now + 0.5, life
            self.now += 1
            connections = [
                Connection(slot, member, self.now - began, **life(self.now - began))
                for slot, (member, began, life) in self.followed.items()
            ]
            self.followed = {slot: self.followed[slot] for slot in self.history.judge.follow(self.service, connections)}
            self.history.add(self.service, {"begun": len(connections)}, {}, self.owners)
            found.append((self.history.outage, set(self.history.member_faults(self.service, self.owners))))
        return found


QUIET = ("", set())


@pytest.mark.parametrize("rate", [1, 30])
@pytest.mark.parametrize(
    ("service", "life", "cause", "needs_past"),
    [
        (PLAIN, IGNORED, "silent", False),
        (PLAIN, IGNORED_ONCE, "silent", False),
        (RANGE, IGNORED, "silent", False),
        (PLAIN, REFUSED, "refused", False),
        (replace(PLAIN, ports=("7443",)), REFUSED, "refused", False),
        (PLAIN, UNHEARD, "unheard", False),
        (PLAIN, TURNED_AWAY, "closed", False),
        (PLAIN, CLOSED, "closed", True),
        (PLAIN, FROZEN, "hung", False),
        (PLAIN, ABANDONED, "hung", True),
        (WEB, ABANDONED, "hung", False),
        (PLAIN, PATIENT, "hung", True),
        (MAIL, IDLE, "hung", False),
    ],
)
def test_a_fault_is_named_within_15_seconds_each_time_and_until_it_ends(service, life, cause, needs_past, rate):
    site = Site(service)
    site.run(30 * needs_past, [GOOD] * rate)
    for _ in range(3):
        found = site.run(60, [life] * rate)
        assert found[:3] == [QUIET] * 3
        assert found[14:] == [(cause, {1})] * 46
        assert site.history.describe(cause, service)
        assert site.run(20, [GOOD] * rate)[-10:] == [QUIET] * 10
    site.run(20, [life] * rate)
    assert site.run(2 * KEPT_S)[-1] == QUIET, "the address has moved away"


@pytest.mark.parametrize("life", [IGNORED, REFUSED, TURNED_AWAY, CLOSED, FROZEN, ABANDONED, PATIENT])
def test_only_the_faulty_member_is_named_and_only_while_it_gets_clients(life):
    site = Site(PLAIN)
    site.run(10 * (life is PATIENT), [GOOD] * 2, [GOOD] * 2)
    assert site.run(40, [GOOD] * 2, [life] * 2)[14:] == [("", {2})] * 26
    ((_, loss),) = site.history.losses.items()
    assert 0.2 <= loss.share <= 0.5
    site.owners = (1,)
    assert site.run(20, [GOOD] * 2) == [QUIET] * 20


def test_a_quiet_service_with_many_members_is_judged_as_a_whole():
    site, turns = Site(PLAIN, range(1, 21)), count()
    members = [lambda: [FROZEN] * (next(turns) % 21 == 0)] * 20
    cause, named = site.run(15, *members)[-1]
    assert (cause, len(named) > 5) == ("hung", True)


def test_one_faulty_member_among_hundreds_is_named_although_all_have_had_a_failure():
    site, turns = Site(PLAIN, range(1, 301)), count()
    members = [lambda: [GOOD, *[TURNED_AWAY] * (next(turns) % 301 == 0)]] * 299
    assert site.run(30, *members) == [QUIET] * 30
    assert site.run(15, *members, [FROZEN])[-1] == ("", {300})


@pytest.mark.parametrize(("share", "is_named"), [(0.12, True), (0.5, True), (0.002, False)])
def test_a_share_of_lost_connections_is_named_without_flicker(share, is_named):
    chance, site = random.Random(1), Site(PLAIN)

    def lossy():
        return [IGNORED if chance.random() < share else GOOD for _ in range(20)]

    found = site.run(600, lossy, lossy)
    assert found[14:] == [("", {1, 2}) if is_named else QUIET] * 586
    assert not is_named or share / 2 < site.history.losses["silent"].share < 2 * share
    assert site.run(KEPT_S, [GOOD] * 20, [GOOD] * 20)[-1] == QUIET


@pytest.mark.parametrize(
    ("service", "lives"),
    [
        (PLAIN, [PATIENT, ABANDONED, CLOSED]),  # syslog
        (WEB, [IDLE, PROBE, then(3, OPEN, closed_by="client", is_half_closed=True)]),  # pools and checks
        (WEB, [then(30, OPEN, closed_by="server")]),  # The server times idle connections out.
        (WEB, [FORGED] * 30 + [UNHEARD]),  # Some forged SYNs are equal by chance.
        (WEB, [RESCUED]),
        (WEB, [GOOD, TURNED_AWAY, CLOSED, ABANDONED, FROZEN, UNHEARD, IGNORED_ONCE]),  # strangers beside a client
        (WEB, [always(is_forgotten=True)]),
        (RANGE, [REFUSED, IGNORED_ONCE, always(is_forgotten=True, is_repeated=True)]),
        (PLAIN, [answered_after(100)]),
        (WEB, [answered_after(25)]),
        (WEB, [answered_after(100)]),
    ],
)
def test_healthy_patterns_are_not_reported(service, lives):
    site = Site(service)
    assert site.run(400, lives * 3, lives) == [QUIET] * 400
    assert len(site.followed) <= 2 * WAITING_MAX + 7 * 4 * len(lives)


def test_long_polls_are_not_reported_after_a_few_quick_requests():
    site = Site(WEB)
    assert site.run(5, [GOOD] * 3) + site.run(200, [answered_after(30)] * 5) == [QUIET] * 205


def test_long_polls_are_not_reported_when_the_quick_requests_cease():
    site = Site(WEB)
    assert site.run(60, [GOOD] * 20 + [answered_after(30)]) + site.run(200, [answered_after(30)]) == [QUIET] * 260
    assert site.run(15, [FROZEN] * 5)[-1] == QUIET, "older polls are still being answered"
    assert site.run(30, [FROZEN] * 5)[-1] == ("hung", {1})


def test_the_late_answers_after_a_hang_do_not_hide_the_next_one():
    site = Site(PLAIN)
    for _ in range(3):
        site.run(40, [GOOD] * 5)
        assert site.run(15, [answered_after(30)] * 5)[-1] == ("hung", {1})


def test_a_short_interruption_is_not_reported():
    for life in (IGNORED, REFUSED, TURNED_AWAY, FROZEN):
        site = Site(WEB)
        assert site.run(20, [GOOD] * 30) + site.run(2, [life] * 30) + site.run(20, [GOOD] * 30) == [QUIET] * 42
