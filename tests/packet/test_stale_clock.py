"""Test entries whose time is ahead of the clock, as if another CPU had refreshed them after a packet read it."""

import pytest

from gale.dataplane.encoding.jiffies import age
from gale.linux.bpf import jiffies
from tests.packet.balancer import Balancer
from tests.packet.packets import BUILDERS, NEIGHBOUR, FrameBuilder, builder_id

AHEAD_S = 50  # This is enough for a slow test.
AGES = [(-AHEAD_S * jiffies.per_second(), False), (1 << 31, True), ((1 << 32) - (1 << 17), True)]


@pytest.mark.parametrize(("idle", "is_old"), AGES, ids=["ahead", "weeks-old", "about-to-wrap"])
@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
def test_a_new_flow_takes_only_an_entry_that_is_really_old(
    balancer: Balancer, builder: FrameBuilder, idle: int, is_old: bool
) -> None:
    def opens() -> str:
        balancer.idle(idle / jiffies.per_second())
        return balancer.public(builder.from_client("S", client=NEIGHBOUR)).verdict

    def establish() -> None:
        balancer.forget_flows()
        balancer.public(builder.from_client("S"))
        balancer.set_flag("established")

    establish()
    (index,), table, memory = balancer.flows.indexes(), balancer.flows.map, balancer.flows.memory
    memory[:] = bytes(memory[index * table.stride : (index + 1) * table.stride]) * table.max_entries
    assert opens() == ("opened" if is_old else "no_room")
    establish()
    balancer.hold_every_port()
    assert opens() == ("opened" if is_old else "no_port")
    assert age(-idle, 0) == max(0, idle)


@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
def test_a_flow_that_is_ahead_has_not_expired(balancer: Balancer, builder: FrameBuilder) -> None:
    balancer.public(builder.from_client("S"))
    balancer.idle(-AHEAD_S)
    assert balancer.public(builder.from_client("S")).verdict == "forwarded"
