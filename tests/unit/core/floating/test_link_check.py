"""Tests the beacons with which load balancers stay in contact on the public network."""

import hmac

from gale.core.floating.link_check import CONTACT_ROUNDS, Beacons

SECRET = bytes(range(16))


def test_a_beacon_that_returns_a_token_makes_contact_and_delivers_its_reach() -> None:
    one, other = Beacons("a"), Beacons("b")
    first = one.next_round([], SECRET, 0, b"of a")
    answer = other.next_round([first], SECRET, 0, b"of b")
    assert (other.has_contact, other.reaches) == (False, [])
    one.next_round([first, answer + bytes(21)], SECRET, 1)  # The switch reflects frames, and pads them.
    assert (one.has_contact, one.reaches) == (True, [b"of b"])


def test_beacons_begin_as_those_of_version_0_6_do() -> None:
    def released(*tokens: bytes) -> bytes:
        content = bytes([len(tokens)]) + b"".join(tokens)
        return hmac.digest(SECRET, b"gale beacon " + content, "sha256")[:16] + content

    one = Beacons("a")
    first = one.next_round([], SECRET, 0, b"reach")
    assert first.startswith(released(first[17:25]))
    one.next_round([released(b"12345678", first[17:25]) + bytes(21)], SECRET, 1)
    assert (one.has_contact, one.reaches) == (True, [])


def test_a_damaged_reach_is_ignored() -> None:
    one = Beacons("a")
    answer = Beacons("b").next_round([one.next_round([], SECRET, 0)], SECRET, 0, b"reach")
    flipped = [answer[:at] + bytes([answer[at] ^ 1]) + answer[at + 1 :] + bytes(300) for at in range(len(answer))]
    one.next_round([*flipped, *(answer[:length] for length in range(len(answer)))], SECRET, 1)
    assert not one.reaches


def test_damaged_foreign_and_replayed_beacons_make_no_contact() -> None:
    one, other, foreign = Beacons("a"), Beacons("b"), Beacons("c")
    first = one.next_round([], SECRET, 0)
    answer = other.next_round([first], SECRET, 0, b"reach")
    one.next_round([*(answer[:length] for length in range(33)), foreign.next_round([first], bytes(16), 0)], SECRET, 1)
    assert not one.has_contact
    seen = []
    for now_ms in range(2, 2 + CONTACT_ROUNDS):
        one.next_round([answer], SECRET, now_ms)
        seen.append((one.has_contact, one.reaches))
    assert (seen[0], seen[-1]) == ((True, [b"reach"]), (False, []))
