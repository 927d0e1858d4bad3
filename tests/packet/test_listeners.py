"""Test the numbers of listeners: they survive restarts, and are never reused while flows may refer to them."""

import random
from collections.abc import Iterable
from dataclasses import replace

import pytest

from gale.core.config.endpoints import LISTENERS_MAX
from gale.dataplane.listening.directory import NO_LISTENER, NO_SERVICE, Directory
from gale.dataplane.listening.directory_map import read, write
from gale.dataplane.listening.listeners import assign_numbers
from gale.dataplane.settings import Listener
from gale.errors import DataplaneError
from gale.linux.bpf.c_types import ctype
from tests.packet.balancer import Balancer

VIP, VIP6 = "192.0.2.80", "2001:db8::80"
WEB = Listener("web", VIP, 80, "tcp", 8080)
WEB6 = Listener("web", VIP6, 80, "tcp", 8080)
DNS = Listener("dns", VIP, 53, "udp", 53, "l3", 6)
SERVICES = ("web", "dns")


def follow(directory: Directory, listeners: Iterable[Listener], used: Iterable[int] = ()) -> Directory:
    return assign_numbers(listeners, SERVICES, directory, set(used))


def served(directory: Directory) -> dict[tuple[str, int, str], int]:
    return {entry.key: number for number, entry in directory.entries.items() if entry.served}


def test_numbers_begin_with_one() -> None:
    directory = assign_numbers([WEB, WEB6, DNS], SERVICES)
    assert served(directory) == {(VIP, 80, "tcp"): 1, (VIP6, 80, "tcp"): 2, (VIP, 53, "udp"): 3}
    assert directory.modes == {"l4", "l3"}


def test_a_listener_keeps_its_number_whatever_comes_and_goes() -> None:
    first = assign_numbers([WEB, DNS], SERVICES)
    second = follow(first, [WEB6, DNS])
    assert served(second) == {(VIP, 53, "udp"): 2, (VIP6, 80, "tcp"): 3}
    third = follow(second, [DNS, WEB, WEB6], used=[1])
    assert served(third) == {(VIP, 53, "udp"): 2, (VIP6, 80, "tcp"): 3, (VIP, 80, "tcp"): 4}


def test_a_number_is_reused_once_no_flow_refers_to_it() -> None:
    """A removed listener opens flows until the programs are swapped, so its number is never reused at once."""
    directory = follow(assign_numbers([WEB, DNS], SERVICES), [DNS])
    assert not directory.entries[1].served
    assert directory.entries[1].service == NO_SERVICE
    still_used = follow(directory, [DNS], used=[1])
    assert 1 in still_used.entries
    unused = follow(still_used, [DNS, WEB6])
    assert served(unused)[VIP6, 80, "tcp"] == 1


@pytest.mark.parametrize(
    "change",
    [Listener("web", VIP, 80, "tcp", 9090), Listener("web", VIP, 80, "tcp", 8080, "l2")],
    ids=["target port", "mode"],
)
def test_a_changed_listener_gets_a_new_number_and_a_previous_listener(change: Listener) -> None:
    directory = follow(assign_numbers([WEB], SERVICES), [change])
    assert served(directory) == {(VIP, 80, "tcp"): 2}
    assert directory.entries[2].previous == 1
    previous = directory.entries[1]
    assert (previous.mode, previous.target_port, previous.service, previous.served) == ("l4", 8080, 0, False)
    assert "l4" in directory.modes
    assert follow(directory, [change], used=[1]).entries == directory.entries, "its flows live"
    gone = follow(directory, [change], used=[])
    assert gone.entries.keys() == {2}
    assert gone.entries[2].previous == NO_LISTENER


def test_a_previous_listener_of_l2_or_l3_stays() -> None:
    """l2 and l3 keep no flows, so gale cannot know when the last connection ends."""
    directory = follow(assign_numbers([DNS], SERVICES), [Listener("dns", VIP, 53, "udp", 53, "l4")])
    assert directory.entries[2].previous == 1
    again = follow(directory, [Listener("dns", VIP, 53, "udp", 53, "l4")], used=[2])
    assert again.entries[2].previous == 1
    assert again.entries[1].mode == "l3"


def test_a_reverted_change_finds_its_flows_again() -> None:
    directory = follow(assign_numbers([WEB], SERVICES), [Listener("web", VIP, 80, "tcp", 8080, "l2")])
    back = follow(directory, [WEB], used=[1])
    assert served(back) == {(VIP, 80, "tcp"): 1}
    assert back.entries[1].previous == 2
    assert back.entries[2].mode == "l2"


def test_a_change_that_affects_no_flow_keeps_the_number() -> None:
    directory = follow(assign_numbers([DNS], SERVICES), [Listener("web", VIP, 53, "udp", 99, "l3", 4)])
    assert served(directory) == {(VIP, 53, "udp"): 1}
    assert (directory.entries[1].tunnel, directory.entries[1].service) == (4, 0)


def test_a_change_of_affinity_needs_a_new_listener_in_l2_and_l3() -> None:
    """Affinity changes the slot of every packet, so open connections need the previous listener.

    In l4, a flow's entry names its node, and the slot does not matter.
    """
    for mode, numbers in (("l2", {1, 2}), ("l3", {1, 2}), ("l4", {1})):
        before = Listener("web", VIP, 80, "tcp", 80, mode)
        directory = follow(assign_numbers([before], SERVICES), [replace(before, affinity=True)])
        assert directory.entries.keys() == numbers
        assert directory.entries[max(numbers)].affinity


def test_a_previous_listener_follows_its_successor_to_another_service() -> None:
    directory = follow(assign_numbers([WEB], SERVICES), [Listener("dns", VIP, 80, "tcp", 8080, "l2")])
    assert [directory.entries[number].service for number in (1, 2)] == [1, 1]


def many(first: int, count: int) -> list[Listener]:
    return [Listener("web", VIP, port, "tcp", 8080) for port in range(first, first + count)]


@pytest.mark.release("it uses up all numbers")
def test_when_no_number_is_left_flows_of_listeners_long_gone_are_given_up() -> None:
    full = assign_numbers(many(1, LISTENERS_MAX), SERVICES)
    with pytest.raises(DataplaneError, match="1 listeners are new or changed at once, and 0 numbers are left"):
        follow(full, many(2, LISTENERS_MAX), used=full.entries)
    fewer = follow(full, many(2, LISTENERS_MAX - 1), used=full.entries)
    assert not fewer.reclaimed
    replaced = follow(fewer, many(2, LISTENERS_MAX), used=full.entries)
    assert replaced.reclaimed == {1}
    assert served(replaced)[VIP, LISTENERS_MAX + 1, "tcp"] == 1


def test_random_changes_keep_the_rules() -> None:
    """No number changes its meaning while flows may refer to it."""
    rng = random.Random(7)
    pool = [
        Listener("web", VIP, port, protocol, target, mode)
        for port in range(1, 6)
        for protocol in ("tcp", "udp")
        for target in (1, 2)
        for mode in ("l2", "l4")
    ]
    directory, meant = Directory({}), dict[int, tuple[object, ...]]()
    for _ in range(500):
        wanted = {(listener.port, listener.protocol): listener for listener in rng.sample(pool, rng.randint(1, 8))}
        used = {number for number in meant if rng.random() < 0.5}
        before = set(served(directory).values())
        directory = follow(directory, wanted.values(), used)
        for number, entry in directory.entries.items():
            meaning = (entry.key, entry.mode, entry.target_port if entry.mode == "l4" else 0)
            if number in used | before and number in meant:
                assert meant[number] == meaning
            meant[number] = meaning
            assert entry.previous != number
            assert entry.previous == NO_LISTENER or not directory.entries[entry.previous].served
        assert served(directory).keys() == {(VIP, port, protocol) for port, protocol in wanted}
        meant = {number: meaning for number, meaning in meant.items() if number in directory.entries or number in used}


def test_the_map_is_read_as_it_was_written(loaded: Balancer) -> None:
    table = loaded.program.maps["directory"]
    first = assign_numbers([WEB, WEB6, DNS, *many(1000, 50)], SERVICES)
    directory = follow(first, [replace(WEB, mode="l2", affinity=True), WEB6, Listener("web", VIP, 80, "udp", 1)])
    leaf = table.Leaf()
    write(directory, leaf, {})
    assert read(table.Leaf.from_buffer_copy(bytes(leaf))) == directory
    assert read(table.Leaf()) == Directory({})


def test_a_map_without_times_of_change(loaded: Balancer) -> None:
    """An older build's map lacks that field, so its changes count as made now."""
    name, members, kind = loaded.program.maps["directory"].layout.leaf
    older = ctype([name, [member for member in members if member[0] != "changed"], kind])
    leaf = loaded.program.maps["directory"].Leaf()
    directory = follow(assign_numbers([WEB], SERVICES), [Listener("web", VIP, 80, "tcp", 8080, "l2")])
    write(directory, leaf, {})
    before = older.from_buffer_copy(bytes(leaf))
    assert {number: entry.changed for number, entry in read(before, 7).entries.items()} == {1: 0, 2: 7}


def test_nodes_have_more_requirements_when_a_service_becomes_tunnelled() -> None:
    bridged, tunnelled = (
        assign_numbers([Listener("web", VIP, 80, "tcp", 80, mode)], SERVICES) for mode in ("l2", "l3")
    )
    assert (
        tunnelled.node_requirements()
        > bridged.node_requirements()
        > assign_numbers([WEB], SERVICES).node_requirements()
    )
