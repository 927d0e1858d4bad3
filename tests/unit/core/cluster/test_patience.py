"""Tests how the waiting times for a silent load balancer follow false alarms."""

import pytest

from gale.core.cluster.patience import LONGEST_WAIT, REMEMBERED_MS, USUAL_WAIT, Patience, Silence


@pytest.mark.parametrize(
    ("ended", "wait"),
    [
        pytest.param(Silence(600, 0), USUAL_WAIT, id="a short stall"),
        pytest.param(Silence(1_200, 0), Silence(1_800, 300), id="a starved daemon does not slow real failovers"),
        pytest.param(Silence(400, 400), Silence(1_000, 600), id="a frozen machine"),
        pytest.param(Silence(4_000, 900), LONGEST_WAIT, id="the limits"),
        pytest.param(Silence(3_000, 3_000), USUAL_WAIT, id="a real outage"),
        pytest.param(Silence(60_000, 0), USUAL_WAIT, id="a daemon that really hung"),
    ],
)
def test_the_wait_after_a_silence_that_has_ended(ended: Silence, wait: Silence) -> None:
    patience = Patience()
    patience.record_false_alarm(ended, 0)
    assert patience.wait == wait


def test_each_false_alarm_is_forgotten_in_its_own_time() -> None:
    patience = Patience()
    patience.record_false_alarm(Silence(1_200, 0), 0)
    patience.record_false_alarm(Silence(800, 0), 10_000)
    waits_ms = []
    for now_ms in (REMEMBERED_MS - 1, REMEMBERED_MS, REMEMBERED_MS + 10_000):
        patience.update(now_ms)
        waits_ms.append(patience.wait.daemon_ms)
    assert waits_ms == [1_800, 1_200, 1_000]
