"""Test the choice of a flow's slot: the packet path agrees with the oracle, and the hash spreads flows evenly."""

from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gale.core.forwarding.view import NO_NODE
from tests.packet.balancer import NUMBERS, SLOTS, Balancer
from tests.packet.cases import every_builder
from tests.packet.oracle import slot
from tests.packet.packets import CLIENT, NODE_B, VIP, WEB, FrameBuilder

PORTS = st.integers(1, 65535)
MANY_SLOTS = 16384
OF_BOTH_VERSIONS = st.tuples(
    st.ip_addresses(v=4).map(str), st.ip_addresses(v=6).filter(lambda address: not address.ipv4_mapped).map(str)
)


@pytest.mark.thorough("many packets")
@every_builder
@settings(deadline=None, max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(clients=OF_BOTH_VERSIONS, sport=PORTS)
def test_the_slot_matches_the_oracle(
    balancer: Balancer, builder: FrameBuilder, clients: tuple[str, str], sport: int
) -> None:
    """Only the slot that the oracle names has an owner."""
    balancer.forget_flows()
    client = clients[builder.version == 6]
    number = slot(client, sport, builder.address(VIP), WEB, SLOTS, builder.number)
    balancer.set_owners(NUMBERS[NODE_B] if index == number else NO_NODE for index in range(SLOTS))
    assert balancer.public(builder.from_client("S", client=client, sport=sport)).verdict == "opened"


def test_flows_spread_evenly() -> None:
    """Adjacent clients and ports are the worst case for a weak hash. This is a chi-square test with 255 degrees of
    freedom.
    """
    samples = [(f"198.51.100.{host}", port) for host in range(1, 65) for port in range(40000, 41024)]
    counts = Counter(slot(client, port, VIP, WEB, 256) for client, port in samples)
    expected = len(samples) / 256
    chi_square = sum((counts[index] - expected) ** 2 / expected for index in range(256))
    assert 170 < chi_square < 360, "a good hash falls outside less than once in 10,000 times"


def test_each_input_bit_flips_half_of_the_slots_bits() -> None:
    """Flipping any bit of the port, which is the shortest input, flips half of the slot's 14 bits on average."""
    bits = MANY_SLOTS.bit_length() - 1
    for bit in range(16):
        flips = [
            (slot(CLIENT, port, VIP, WEB, MANY_SLOTS) ^ slot(CLIENT, port ^ 1 << bit, VIP, WEB, MANY_SLOTS)).bit_count()
            for port in range(0, 65536, 64)
        ]
        assert abs(sum(flips) / len(flips) - bits / 2) < 0.5
