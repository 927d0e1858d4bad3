"""Test migrating flows to tables of another size, including flows that change between the two passes."""

import socket
import struct
from collections.abc import Sequence
from dataclasses import replace

import pytest

from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.flows.migration import FlowKey, TableMigration, index_program
from gale.dataplane.programs.program import Program, Secrets, load
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import SETTINGS

SECRETS = Secrets(1, 2)
SMALL = replace(SETTINGS, flows=1 << 10)
LARGE = replace(SETTINGS, flows=1 << 12)
FRAME_HEAD = bytes(14)
SET, WAYS, AT_ONCE = 16, 14, 32

pytestmark = [pytest.mark.thorough("large tables"), pytest.mark.usefixtures("bpf")]


@pytest.fixture(scope="module")
def programs() -> tuple[Program, ...]:
    return tuple(load(settings, secrets=SECRETS) for settings in (SMALL, LARGE, SMALL))


@pytest.fixture
def small(programs: tuple[Program, ...]) -> "Tables":
    return Tables(programs[0])


@pytest.fixture
def large(programs: tuple[Program, ...]) -> "Tables":
    return Tables(programs[1])


def state_of(names: str) -> int:
    return sum({flags()[name] for name in ("used", *names.split())})


class Tables:
    """Tables are a program's two flow tables, emptied. Entries are put where the packet path would look for them."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.flows, self.returns = program.maps["flows"], program.maps["returns"]
        self._index_program = index_program(program)
        for table in (self.flows, self.returns):
            table.clear()

    def put(self, client: int, state: str = "established", stamp: int = 1) -> None:
        """Store a flow and its return entry. `state` is a list of flag names, separated by spaces."""
        for table in (self.flows, self.returns):
            self.put_entry(table, client, state, stamp)

    def put_entry(self, table: BpfMap, client: int, state: str, stamp: int) -> None:
        table.update(self.index(table, client), self.entry(table, client, state, stamp))

    def drop(self, client: int) -> None:
        for table in (self.flows, self.returns):
            table.update(self.index(table, client), bytes(table.value_size))

    def entry(self, table: BpfMap, client: int, state: str, stamp: int) -> bytes:
        address = bytes(10) + b"\xff\xff" + struct.pack("!I", client)
        leaf = table.Leaf(client_port=socket.htons(1000), listener=1, source_port=socket.htons(1 + client))
        memoryview(leaf).cast("B")[table.Leaf.client.offset :][: len(address)] = address
        if table is self.returns:
            leaf.node, leaf.node_port, leaf.protocol = 7, socket.htons(8080), socket.IPPROTO_TCP
        leaf.word = state_of(state) << FLAGS_SHIFT | stamp
        return bytes(leaf)

    def index(self, table: BpfMap, client: int) -> int:
        """Return the index of the client's entry, or else a free index for it."""
        entry = self.entry(table, client, "used", 0)
        first = self._first(table, entry)
        indexes = [first ^ way for way in range(WAYS)] if table is self.flows else [first]
        offset = table.Leaf.word.offset
        held = {index: bytes(table.lookup(index) or b"") for index in indexes}
        same = [index for index in indexes if held[index][:offset] == entry[:offset] and any(held[index][offset:])]
        free = [index for index in indexes if not any(held[index][offset:])]
        return [*same, *free][0]

    def _first(self, table: BpfMap, entry: bytes) -> int:
        return self._firsts(table, [entry])[0]

    def sets(self, clients: Sequence[int]) -> list[int]:
        """Return the number of the set in the flow table to which each client hashes."""
        return [
            index // SET for index in self._firsts(self.flows, [self.entry(self.flows, c, "used", 0) for c in clients])
        ]

    def _firsts(self, table: BpfMap, entries: Sequence[bytes]) -> list[int]:
        """Return the index at which the lookup of each entry starts."""
        program = self._index_program.fds[f"gale_{table.name.removesuffix('s')}_indexes"]
        indexes = list[int]()
        for begin in range(0, len(entries), AT_ONCE):
            frame = FRAME_HEAD + b"".join(entries[begin : begin + AT_ONCE])
            output = run_program(program, frame).packet[len(FRAME_HEAD) :]
            words = range(table.Leaf.word.offset, len(output), table.value_size)
            indexes += [int(struct.unpack_from("=Q", output, at)[0]) for at in words]
        return indexes

    def clients(self, table: BpfMap) -> dict[int, tuple[int, int]]:
        """Return the flags and the timestamp of each client's entry, and check that lookups would find it."""
        by_client = {}
        for key, value in table.items():
            leaf = table.Leaf.from_buffer_copy(value)
            if leaf.word:
                client = int(struct.unpack_from("!I", value, table.Leaf.client.offset + 12)[0])
                index = int.from_bytes(key, "little")
                ways = WAYS if table is self.flows else 1
                assert index in {self._first(table, value) ^ way for way in range(ways)}
                by_client[client] = (leaf.word >> FLAGS_SHIFT, leaf.word & 0xFFFFFFFF)
        return by_client


class Migrations:
    """Migrations migrate the return table and then the flow table, as a takeover does."""

    def __init__(self, old: Tables, new: Tables) -> None:
        self._migrations = [
            TableMigration(getattr(old, name), getattr(new, name), new.program) for name in ("returns", "flows")
        ]
        self.lost: set[FlowKey] = set()

    def run(self) -> list[int]:
        return [migration.run(self.lost) for migration in self._migrations]


@pytest.fixture(params=["larger", "smaller", "the same"])
def tables(
    request: pytest.FixtureRequest, small: Tables, large: Tables, programs: tuple[Program, ...]
) -> tuple[Tables, Tables]:
    if request.param == "the same":
        return small, Tables(programs[2])
    return (small, large) if request.param == "larger" else (large, small)


def test_every_flow_is_found_where_it_is_looked_for(tables: tuple[Tables, Tables]) -> None:
    old, new = tables
    for client in range(200):
        old.put(client, stamp=client + 1)
    migrations = Migrations(old, new)
    assert migrations.run() == [200, 200]
    wanted = {client: (state_of("established"), client + 1) for client in range(200)}
    assert new.clients(new.returns) == new.clients(new.flows) == wanted
    assert not migrations.lost


def test_a_full_table_of_the_first_release_loses_no_flow() -> None:
    """Its flows keep that release's rule for placing ports, because many of them would collide under the current
    one."""
    small, large = (Tables(load(settings, secrets=Secrets(1, 2, placement=0))) for settings in (SMALL, LARGE))
    clients = range(small.returns.max_entries)
    first = small.index(small.returns, 0)
    for client in clients:
        # Version 0.2.0 stores consecutive ports at consecutive indexes.
        index = (first + client) % small.returns.max_entries
        small.returns.update(index, small.entry(small.returns, client, "established", 1))
    lost: set[FlowKey] = set()
    assert TableMigration(small.returns, large.returns, large.program).run(lost) == len(clients)
    assert not lost
    assert large.clients(large.returns).keys() == set(clients)


def test_changes_between_the_two_passes_are_migrated_too(tables: tuple[Tables, Tables]) -> None:
    old, new = tables
    for client in range(6):
        old.put(client, "used")
    migrations = Migrations(old, new)
    migrations.run()
    old.drop(0)
    old.put(1, "established", 2)
    old.put(2, "used", 3)  # Only the timestamp differs, which the copy gets in place.
    old.put(6, "used")
    new.put(3, "ended", 9)  # The new programs have seen this flow meanwhile.
    new.put(4, "ended", 9)
    old.put(4, "established", 5)
    migrations.run()
    assert new.clients(new.flows) == {
        1: (state_of("established"), 2),
        2: (state_of("used"), 3),
        3: (state_of("ended"), 9),
        4: (state_of("ended established"), 9),
        5: (state_of("used"), 1),
        6: (state_of("used"), 1),
    }
    assert migrations.run() == [0, 0]


def test_a_flow_without_a_return_path_is_left_behind(small: Tables, large: Tables) -> None:
    """Otherwise two flows would look the same to a node. The port belongs to the flow that the new programs gave it
    to."""
    large.put(7)
    clash = large.index(large.returns, 7)
    small.put(7)
    other = bytearray(large.entry(large.returns, 7, "established", 1))
    other[large.returns.Leaf.client.offset + 15] = 99
    large.returns.update(clash, bytes(other))
    large.flows.clear()
    migrations = Migrations(small, large)
    migrations.run()
    assert len(migrations.lost) == 1
    assert large.clients(large.flows) == {}


def test_entries_that_are_being_written_wait_for_the_second_pass(small: Tables, large: Tables) -> None:
    small.put(1, "locked")
    small.put(2, "used")
    migrations = Migrations(small, large)
    assert migrations.run() == [1, 1]
    small.put(1, "established")
    assert migrations.run() == [1, 1]
    assert set(large.clients(large.flows)) == {1, 2}


@pytest.mark.parametrize("others", ["used", "established ended"])
def test_established_flows_are_migrated_first(small: Tables, large: Tables, others: str) -> None:
    """The flows of two nearly full sets of the large table compete for one set of the small table."""

    by_set: dict[int, dict[int, list[int]]] = {}
    clients = range(1 << 14)
    for client, few, many in zip(clients, small.sets(clients), large.sets(clients), strict=True):
        by_set.setdefault(few, {}).setdefault(many, []).append(client)
    crowds = (
        [members[:WAYS] for members in large_sets.values() if len(members) >= WAYS] for large_sets in by_set.values()
    )
    # The clients' ports must not compete for the entries of the small return table as well.
    opening, established = next(
        crowd[:2]
        for crowd in crowds
        if len({client % small.returns.max_entries for members in crowd[:2] for client in members}) == 2 * WAYS
    )
    for client in opening:
        large.put(client, others)
    for client in established:
        large.put(client, "established")
    migrations = Migrations(large, small)
    migrations.run()
    kept = set(small.clients(small.flows))
    assert kept >= set(established)
    assert len(kept) == SET
    assert len(migrations.lost) == len(opening) + len(established) - SET
