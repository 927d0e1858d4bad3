"""Test changes of the listener directory and the slot tables under a running program."""

import random
import socket
import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.dataplane.listening.directory_map import CHAIN_MAX, chain_of, read
from gale.dataplane.listening.listeners import with_changed_services
from gale.dataplane.maps import Maps
from gale.dataplane.settings import Listener
from gale.errors import DataplaneError
from tests.packet.dsr import L2, NODE, SETTINGS, SLOTS, DsrBalancer, from_client
from tests.packet.moving_slots import NODES, Client, MovingSlots
from tests.packet.packets import CLIENT

pytestmark = pytest.mark.thorough("many cases")


@pytest.fixture
def moving(bpf: None) -> MovingSlots:
    return MovingSlots(DsrBalancer())


def serve(maps: Maps, listeners: list[Listener]) -> None:
    settings = replace(SETTINGS, listeners=tuple(listeners))
    for name in settings.by_service.keys() - maps.slots.tables.keys():
        maps.slots.assign(name, struct.pack("=H", NODE.number))
    maps.write_directory(
        with_changed_services(maps.directory, settings, sorted({*settings.services, *maps.directory.numbers}), 0, 0)
    )


def target_port(dsr: DsrBalancer, listener: Listener, client_port: int) -> int | None:
    outcome = dsr.public(
        from_client(IP(src=CLIENT, dst=listener.address) / TCP(sport=client_port, dport=listener.port))
    )
    return None if outcome.verdict == "no_service" else Ether(outcome.packet)[TCP].dport


def of_one_chain() -> Iterator[Listener]:
    """Yield listeners that all hash to the same chain."""
    for host in range(1, 255):
        address = f"192.0.2.{host}"
        yield Listener(f"s{host}", address, socket.ntohs(-chain_of(address, 0) % 65_536), "tcp", host)


def test_hundreds_of_addresses_have_one_port(moving: MovingSlots) -> None:
    listeners = [Listener(f"s{host}", f"192.0.2.{host}", 443, "tcp", host) for host in range(1, 251)]
    serve(moving.maps, listeners)
    assert all(target_port(moving.dsr, listener, 2_000) == listener.target_port for listener in listeners[::5])
    for form in ("192.0.2.{}", "10.{}.0.1", "2001:db8::{}", "2001:db8:0:{0}::{0}"):
        chains = Counter(chain_of(form.format(host), 443 + port) for host in range(250) for port in range(32))
        assert max(chains.values()) <= 4, "the fast path looks no further"


def test_listeners_come_and_go_anywhere_in_a_chain(moving: MovingSlots) -> None:
    rng, pool = random.Random(1), list(islice(of_one_chain(), 8))
    for turn in range(20):
        wanted = [
            replace(listener, target_port=listener.target_port + rng.choice((0, 100)))
            for listener in rng.sample(pool, 5)
        ]
        serve(moving.maps, wanted)
        served = {
            listener.service: port for listener in pool if (port := target_port(moving.dsr, listener, 2_000 + turn))
        }
        assert served == {listener.service: listener.target_port for listener in wanted}
    assert read(moving.program.maps["directory"][0]) == moving.maps.directory
    with pytest.raises(DataplaneError, match="64 listeners have the same hash"):
        serve(moving.maps, list(islice(of_one_chain(), CHAIN_MAX + 1)))
    assert moving.maps.verify() == ()


def test_l2_connections_stay_while_their_slot_table_is_resized(moving: MovingSlots) -> None:
    first, second, third = NODES[:3]
    moving.maps.slots.assign(L2.name, struct.pack("=2H", first.number, second.number))
    clients = [Client(L2, 4, port) for port in range(2_000, 2_012)]
    nodes = [moving.node_for(client.syn(7)) for client in clients]
    assert set(nodes) == {first, second}
    for owners in ((second, third), (third,) * (SLOTS // 2) + (second,) * (SLOTS // 2), (third,)):
        moving.maps.slots.assign(L2.name, b"".join(struct.pack("=H", owner.number) for owner in owners))
        for _ in range(2):
            assert [moving.node_for(client.packet()) for client in clients] == nodes
            moving.advance_time(SETTINGS.learning_s + 1)
            moving.sweep()
