"""Test that incremental checksum updates equal a full recomputation, also at the two zeroes of one's complement."""

import struct
import sys
from functools import partial
from ipaddress import IPv4Address
from itertools import product
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.l2 import Ether
from scapy.packet import Packet

from tests.packet.balancer import Balancer
from tests.packet.cases import every_builder
from tests.packet.oracle import ones_complement_sum
from tests.packet.packets import CLIENT, NODE_A, SOURCE, FrameBuilder, from_client, to_node

pytestmark = pytest.mark.thorough("many packets")

PORTS = st.integers(1_024, 65535)  # A UDP flow never keeps a lower one.
ADDRESSES = {
    4: st.ip_addresses(v=4).map(str),
    6: st.ip_addresses(v=6).filter(lambda address: not address.ipv4_mapped).map(str),
}
WORDS = st.integers(0, 65535)

many = settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
either = pytest.mark.parametrize("verified", [False, True], ids=["unknown", "verified by the NIC"])


@either
@every_builder
@many
@given(data=st.data(), sport=PORTS, ttl=st.integers(2, 255), payload=st.binary(max_size=64))
def test_checksums_are_right_in_both_directions(
    balancer: Balancer, builder: FrameBuilder, verified: bool, data: st.DataObject, sport: int, ttl: int, payload: bytes
) -> None:
    """Scapy computes the expected checksums from scratch."""
    balancer.forget_flows()
    client = data.draw(ADDRESSES[builder.version])
    fields: dict[str, Any] = {"payload": payload, "id": data.draw(WORDS)}
    request = builder.from_client("S", client=client, sport=sport, ttl=ttl, **fields)
    balancer.public(request).must_be("opened", builder.to_node("S", sport=sport, ttl=ttl - 1, **fields))
    reply = builder.from_node("SA", dport=sport, ttl=ttl, **fields)
    wanted = builder.to_client("SA", client=client, dport=sport, ttl=ttl - 1, **fields)
    balancer.private(reply, verified).must_be("returned", wanted)


FREE: dict[type[Packet], str] = {IP: "id", TCP: "window"}
"""These header fields can be chosen freely, because gale ignores them. UDP has none, so its payload is used."""


def tuned(packet: Packet, layer: type[Packet], checksum: int) -> bytes:
    """Return the packet with its free field chosen so that the layer's checksum has the given value."""
    return bytes(with_free(packet, layer, (checksum_with(packet, layer, 0) - checksum) % 0xFFFF))


def checksum_with(packet: Packet, layer: type[Packet], free: int) -> int:
    return int(Ether(bytes(with_free(packet, layer, free)))[layer].chksum) % 0xFFFF


def with_free(packet: Packet, layer: type[Packet], free: int) -> Packet:
    packet = packet.copy()
    packet[layer].chksum = None
    if layer in FREE:
        packet[layer].setfieldval(FREE[layer], free)
    else:
        packet[layer].remove_payload()
        packet = packet / struct.pack("!H", free)
    return packet


def layers(builder: FrameBuilder) -> list[type[Packet]]:
    """Return the layers of the builder's packets that have a checksum."""
    return [*([IP] if builder.version == 4 else []), TCP if builder.tcp else UDP]


def recomputed(frame: bytes) -> bytes:
    packet = Ether(frame)
    for layer in (IP, TCP, UDP):
        if layer in packet:
            packet[layer].chksum = None
    return bytes(packet)


@pytest.mark.release("it tries every checksum")
@every_builder
@many
@given(checksum=st.integers(0, 0xFFFE))
@example(checksum=0x0000)
@example(checksum=0x0001)
@example(checksum=0xFFFE)
def test_every_incoming_and_outgoing_checksum(balancer: Balancer, builder: FrameBuilder, checksum: int) -> None:
    """0xffff is left out, because no header sums to zero.

    In UDP, zero would mean that there is no checksum, so it is sent as 0xffff (RFC 768).
    """
    balancer.public(builder.from_client("S"))
    directions = (
        (balancer.public, builder.from_client(), builder.to_node(), "forwarded"),
        (balancer.private, builder.from_node(), builder.to_client(), "returned"),
        (partial(balancer.private, verified=True), builder.from_node(), builder.to_client(), "returned"),
    )
    for layer, (send, incoming, outgoing, verdict) in product(layers(builder), directions):
        outcome = send(tuned(incoming, layer, checksum))
        outcome.must_be(verdict, recomputed(outcome.packet))
        outcome = send(with_free(incoming, layer, (checksum_with(outgoing, layer, 0) - checksum) % 0xFFFF))
        assert Ether(outcome.packet)[layer].chksum == (checksum or (0xFFFF if layer is UDP else 0))


def test_a_sum_that_has_to_be_folded_three_times(balancer: Balancer) -> None:
    """A carry remains after the second fold only if the final sum, as this machine loads it, is 1."""
    after = int.from_bytes((0xFFFF ^ 1).to_bytes(2, sys.byteorder), "big")
    identification = Ether(tuned(to_node("S"), IP, after))[IP].id
    header = bytes(from_client("S", id=identification))[14:34]
    clients = map(IPv4Address, range(int(IPv4Address("198.18.0.0")), int(IPv4Address("198.20.0.0"))))
    client = next(str(client) for client in clients if carries_twice(header, client))
    request = from_client("S", client=client, id=identification)
    balancer.public(request).must_be("opened", to_node("S", id=identification))


def carries_twice(header: bytes, client: IPv4Address) -> bool:
    """Return whether bpf/lib/csum.h's sum for this client's IPv4 header still has a carry after two folds.

    The words are added in this machine's byte order.
    """
    header = header[:10] + bytes(2) + client.packed + header[16:]
    checksum = struct.pack("!H", 0xFFFF ^ ones_complement_sum(header))
    total = (0xFFFF ^ native(checksum)) + (0xFFFF ^ native(b"\1\0"))
    for old, new in ((header[12:16], SOURCE), (header[16:20], NODE_A)):
        total += (0xFFFFFFFF ^ native(old)) + native(IPv4Address(new).packed)
    for _ in range(2):
        total = (total & 0xFFFF) + (total >> 16)
    return total > 0xFFFF


def native(word: bytes) -> int:
    return int.from_bytes(word, sys.byteorder)


@many
@given(ip=WORDS, tcp=WORDS)
def test_a_wrong_checksum_stays_wrong(balancer: Balancer, ip: int, tcp: int) -> None:
    """The error keeps its size, so that the receiver rejects the packet. The load balancer does not verify
    checksums."""
    balancer.public(from_client("S"))
    packet = from_client("A")
    packet[IP].chksum, packet[TCP].chksum = ip, tcp
    frame = bytes(packet)
    outcome = balancer.public(frame)
    assert outcome.verdict == "forwarded"
    assert error_of_ip(outcome.packet) == error_of_ip(frame)
    assert error_of_tcp(outcome.packet) == error_of_tcp(frame)


def error_of_ip(frame: bytes) -> int:
    """Return by how much the IPv4 header's checksum is wrong, which is 0 if it is right."""
    return ones_complement_sum(frame[14:34]) % 0xFFFF


def error_of_tcp(frame: bytes) -> int:
    segment = frame[34:]
    return ones_complement_sum(frame[26:34] + struct.pack("!HH", 6, len(segment)) + segment) % 0xFFFF


def test_the_helpers_notice_a_wrong_checksum() -> None:
    frame = bytes(from_client("A"))
    assert error_of_ip(frame) == error_of_tcp(frame) == 0
    assert error_of_ip(frame[:22] + b"\x07" + frame[23:]) != 0
    assert error_of_tcp(frame[:-1] + b"\x07") != 0
    assert Ether(frame)[IP].src == CLIENT
