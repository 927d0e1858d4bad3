"""Tests how long a flow counts as idle, given that its timestamp wraps around."""

import pytest

from gale.dataplane.flows.table import idle_seconds
from gale.linux.bpf import jiffies

NOW = 5


@pytest.mark.parametrize("ticks", [0, 1, 1 << 30, (1 << 31) + 1, 3 << 30])
def test_a_flow_has_been_idle_since_its_last_packet(ticks: int) -> None:
    assert idle_seconds((NOW - ticks) % (1 << 32), NOW) == ticks / jiffies.per_second()


def test_a_flow_with_a_packet_after_the_clock_was_read_is_not_idle() -> None:
    assert idle_seconds(NOW + 3, NOW) == 0
