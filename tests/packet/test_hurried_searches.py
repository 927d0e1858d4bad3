"""Test new flows of a node without free ports, for which the fast path has a search of its own (port_search.c)."""

import random
import struct
from collections.abc import Iterable

import pytest
from scapy.layers.inet import TCP, IPOption_NOP
from scapy.layers.inet6 import IPv6ExtHdrDestOpt
from scapy.layers.l2 import Ether

from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from tests.packet.balancer import Balancer
from tests.packet.floating import TCP4, TCP6
from tests.packet.packets import NEIGHBOUR, FrameBuilder, builder_id

PORTS = range(20_000, 20_200)
HURRIED_AFTER = 4
"""A node's searches are hurried once this many have found no free port."""
STATES = {
    (("used",), (1, 40)): 70,
    (("used",), (-40, -30)): 6,
    (("used", "established"), (1, 40)): 6,
    (("used", "established"), (100, 200)): 6,
    (("used", "established", "ended", "node_fin", "node_first"), (1, 40)): 6,
    (("used", "established", "ended"), (1, 40)): 3,
    ((), (1, 40)): 3,
}
"""These are the flags and ages in seconds of the entries of `returns`, with their percentages.

No entry changes its class while the test runs. A time in the future makes a handshake stay young.
"""
OF_OTHER_NODES = 0.15


def fill_return_table(balancer: Balancer, builder: FrameBuilder) -> None:
    """Give every port towards the node an entry in one of the STATES. Some of those belong to another node."""
    balancer.public(builder.from_client("S"))
    balancer.hold_every_port()
    chance, returns, bits = random.Random(0), balancer.returns, flags()
    words = {
        (
            sum(bits[name] for name in names) << FLAGS_SHIFT,
            balancer.jiffies(-oldest_s),
            balancer.jiffies(-youngest_s),
        ): share
        for (names, (youngest_s, oldest_s)), share in STATES.items()
    }
    states = chance.choices(list(words), list(words.values()), k=len(returns.words))
    for index, (word, first, last) in enumerate(states):
        returns.words[index] = word | (first + int(chance.random() * ((last - first) % 2**32))) % 2**32
        returns.memory[index * returns.map.stride + returns.map.Leaf.node.offset] ^= chance.random() < OF_OTHER_NODES


def send_in_shortage(balancer: Balancer, frames: Iterable[bytes], is_table_full: bool) -> list[tuple[str, int]]:
    """Send each frame as if the latest searches had found no free port. Return the verdicts and the SNAT ports."""
    demands, soon = balancer.table("globals").field("port_demands"), balancer.jiffies(30)
    demand = struct.pack("=8I", 0, soon, 0, soon, HURRIED_AFTER, 0, is_table_full, 0)
    results = []
    for frame in frames:
        demands[:] = demand * (len(demands) // len(demand))
        outcome = balancer.public(frame)
        results.append((outcome.verdict, Ether(outcome.packet)[TCP].sport))
    return results


def syns(builder: FrameBuilder, plain: bool = True) -> list[bytes]:
    """Return a SYN from each of the PORTS. Those that are not plain take the full path."""
    unusual = {"options": [IPOption_NOP()] * 4} if builder.version == 4 else {"between": IPv6ExtHdrDestOpt()}
    return [
        bytes(builder.from_client("S", client=NEIGHBOUR, sport=port, **({} if plain else unusual))) for port in PORTS
    ]


def sampled_entries(balancer: Balancer) -> tuple[int, int]:
    """Return how many entries all searches have probed so far, and how many of those were taken."""
    counters = balancer.table("handshake_counters")
    names = [name for name, *_ in counters.Leaf._fields_]
    totals = dict(zip(names, map(sum, zip(*counters.totals(range(4)).values(), strict=True)), strict=True))
    return totals["entries_probed"], totals["entries_taken"]


@pytest.mark.parametrize("is_table_full", [False, True], ids=["no port", "no entry"])
@pytest.mark.parametrize("builder", [TCP4, TCP6], ids=builder_id)
def test_the_fast_path_takes_the_same_ports_as_the_full_path(
    floating_pair: tuple[Balancer, ...], builder: FrameBuilder, is_table_full: bool
) -> None:
    """Both also report the same sample of the table. At a floating address, the first probes depend on no clock."""
    balancer = floating_pair[0]
    fill_return_table(balancer, builder)
    kept = {table: bytes(table.memory) for table in (balancer.flows, balancer.returns)}
    results = []
    for plain in (True, False):
        before, opened = sampled_entries(balancer), []
        for syn in syns(builder, plain):
            for table, memory in kept.items():  # The previous SYN's flow would change its class after half a second.
                table.memory[:] = memory
            opened += send_in_shortage(balancer, [syn], is_table_full)
        results.append((opened, [now - then for now, then in zip(sampled_entries(balancer), before, strict=True)]))
        assert {verdict for verdict, _ in opened} == {"opened"}
    assert results[0] == results[1]


@pytest.mark.parametrize("builder", [TCP4, TCP6], ids=builder_id)
def test_a_retransmitted_syn_keeps_its_flow(balancer: Balancer, builder: FrameBuilder) -> None:
    fill_return_table(balancer, builder)
    for syn in syns(builder):
        (_, port), repeated = send_in_shortage(balancer, [syn, syn], is_table_full=False)
        assert repeated == ("forwarded", port)
