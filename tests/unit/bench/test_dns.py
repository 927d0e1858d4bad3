"""Tests which rounds of the DNS benchmark count, which are repeated, and which make it fail."""

import pytest

from bench.dns import REPEATS_MAX, Round, SpoiledError, check, clean_rounds
from gale.errors import LabError


@pytest.mark.parametrize(
    ("failed", "unsent", "overflows", "error"),
    [
        (50, 0, {"switch lb-0-pub": 50}, SpoiledError),
        (0, 2_000, {}, SpoiledError),
        (50, 0, {"switch lb-0-pub": 10}, LabError),
        (50, 0, {"lb-0 UdpRcvbufErrors": 50}, LabError),
    ],
)
def test_only_the_lab_can_spoil_a_round(failed: int, unsent: int, overflows: dict[str, int], error: type) -> None:
    with pytest.raises(LabError) as raised:
        check("gale", {"sent": 60_000, "failed": failed, "unsent": unsent, "causes": {}}, overflows)
    assert raised.type is error


def test_spoiled_rounds_are_repeated_and_counted_up_to_a_limit() -> None:
    def take_round() -> Round:
        check("gale", {"sent": 60_000, "failed": 0, "unsent": next(unsent), "causes": {}}, {})
        return {"gale": 30.0}

    unsent = iter([0, *[2_000] * REPEATS_MAX, 0])
    assert clean_rounds(take_round, 2) == ([{"gale": 30.0}] * 2, REPEATS_MAX)
    unsent = iter([0, *[2_000] * (REPEATS_MAX + 1), 0])
    with pytest.raises(SpoiledError):
        clean_rounds(take_round, 2)
