"""Tests which TCP segments prove that their client is served."""

import pytest

from gale.core.floating.evidence.traffic import Sent, Traffic

SYN = True
CASES = {  # Each segment has its time, its numbers, and perhaps the flag SYN.
    "a short connection": (True, [(0, (0, 1), SYN), (0.1, (1, 80)), (0.1, (500, 80))]),
    "numbers that wrap": (True, [(0, (2**32 - 5, 1)), (2, (5, 1)), (4, (15, 1))]),
    "a retransmission and a duplicate ACK": (False, [(0, (1_000, 1)), (2, (1_800, 1)), (4, (1_800, 1))]),
    "a slow reply that is lost": (False, [(0, (1, 80)), (2, (1, 80)), (2, (1_400, 80))]),
    "a SYN flood": (False, [(0, (0, 1), SYN), (2, (900, 900), SYN)]),
    "a spliced connection without a server": (False, [(0, (0, 1), SYN), (0.1, (1, 500)), (2, (1, 500))]),
    "a lost burst": (False, [(0, (1, 1)), (0, (900, 1)), (2, (1, 1)), (2, (900, 1))]),
    "a keepalive and lost data": (False, [(0, (8, 1)), (2, (9, 1))]),
}


@pytest.mark.parametrize("name", CASES)
def test_only_a_connection_that_advances_is_proof(name):
    is_proof, segments = CASES[name]
    sample = [Sent(time_s, "203.0.113.50", "192.0.2.7", b"", *rest) for time_s, *rest in segments]
    assert Traffic().serving(sample, ()) == ({("203.0.113.50", 0): True} if is_proof else {})
    assert not Traffic().serving(sample, {"192.0.2.7"})
