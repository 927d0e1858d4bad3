"""Test which losses make gale avoid XDP, which are reported, and which are only counted."""

import pytest

from gale.core.machine.lost_frames import (
    DROPPED,
    LINK_DOWN,
    NO_HEADROOM,
    QUEUE_FULL,
    REFUSED,
    fallbacks,
    next_streaks,
    overloaded,
)


def after(*polls: tuple[float, str, int, object]):
    """Each poll has its time in seconds, a cause, a number of frames, and the state of the link or None."""
    streaks = {}
    for at_s, cause, frames, link in polls:
        links = {} if link is None else {"eth1": link}
        streaks = next_streaks(streaks, {("eth1", cause): frames}, links, round(1_000 * at_s))
    return [*fallbacks(streaks, REFUSED), *fallbacks(streaks, NO_HEADROOM)], list(overloaded(streaks))


NOTHING, FALLBACK, REPORT = ([], []), (["eth1"], []), ([], ["eth1"])
TWICE = (0, REFUSED, 1, "a"), (1, REFUSED, 1, "a")


@pytest.mark.parametrize(
    ("polls", "expected"),
    [
        pytest.param(TWICE, FALLBACK, id="one client's SYN is refused twice"),
        pytest.param([*TWICE, (86_400, REFUSED, 0, "a")], FALLBACK, id="the fallback ends the refusals, and stays"),
        pytest.param([*TWICE, (5, REFUSED, 0, "b")], NOTHING, id="the card is reconfigured"),
        pytest.param([(0, REFUSED, 9_000, "a")], NOTHING, id="a single burst"),
        pytest.param([(0, REFUSED, 9, "a"), (1, REFUSED, 9, None), (2, REFUSED, 9, "b")], NOTHING, id="a reset"),
        pytest.param([(0, REFUSED, 9, "a"), (600, REFUSED, 9, "a")], NOTHING, id="two distant reconfigurations"),
        pytest.param([(0, NO_HEADROOM, 900, "a"), (1, NO_HEADROOM, 900, "a")], FALLBACK, id="no headroom"),
        pytest.param([(0, NO_HEADROOM, 900, "a"), (1, NO_HEADROOM, 0, "a")], NOTHING, id="only the first buffers"),
        pytest.param([(0, LINK_DOWN, 900, "a"), (1, LINK_DOWN, 900, "a")], NOTHING, id="the link is down"),
        pytest.param([(0, QUEUE_FULL, 900, "a"), (1, QUEUE_FULL, 900, "a")], REPORT, id="a full queue"),
        pytest.param([(0, DROPPED, 90, "a"), (5, DROPPED, 90, "a"), (40, DROPPED, 0, "a")], NOTHING, id="it has ended"),
        pytest.param([(5 * n, DROPPED, 3, "a") for n in range(100)], NOTHING, id="a few drops all day"),
    ],
)
def test_what_follows(polls, expected) -> None:
    assert after(*polls) == expected
