"""Tests that `idle_timeout` spares an active connection whose timestamp was read or copied some time ago."""

import ctypes
import math
from types import SimpleNamespace
from typing import Any

import pytest

from gale.dataplane.flows import ending
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, flags
from gale.dataplane.flows.idle import IdleSearch
from gale.dataplane.flows.migration import TableMigration
from gale.dataplane.flows.table import TableSlice
from gale.linux.bpf import jiffies
from gale.linux.bpf.struct_array import StructArray

LISTENER, TIMEOUTS_S = 1, {1: 10}
IDLE, ACTIVE = 0, 1
NOW = 5
LONG_AGO = (NOW - jiffies.ticks(60)) % (1 << 32)  # The counter has wrapped since then.


class Entry(ctypes.Structure):
    _fields_ = (
        ("client", ctypes.c_uint8 * 16),
        ("client_port", ctypes.c_uint16),
        ("listener", ctypes.c_uint16),
        ("word", ctypes.c_uint64),
    )


class Table:
    """A Table stands in for the map `returns`, in ordinary memory."""

    name, max_entries, Leaf = "returns", 2, Entry

    def __init__(self) -> None:
        self.entries = (Entry * self.max_entries)()

    def mapped(self, *_: int) -> StructArray:
        return StructArray(self.entries, Entry)

    def see_packet(self, index: int, stamp: int) -> None:
        word = (flags()["used"] | flags()["established"]) << FLAGS_SHIFT | stamp
        self.entries[index] = Entry(client_port=index, listener=LISTENER, word=word)


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(jiffies, "now", lambda: NOW)
    table = Table()
    for index in (IDLE, ACTIVE):
        table.see_packet(index, LONG_AGO)
    return table


def tables_of(table: Table) -> Any:
    program, maps = SimpleNamespace(maps={"returns": table}), SimpleNamespace(directory=None)
    return SimpleNamespace(program=program, maps=maps, has_l4=True, held_s=lambda *_: math.inf)


def test_a_stall_after_the_table_was_read_ends_no_active_connection(table: Any) -> None:
    part = TableSlice(table, 0)
    table.see_packet(ACTIVE, NOW)
    assert list(IdleSearch(tables_of(table), TIMEOUTS_S).endings(part)) == [IDLE]


def test_a_migration_keeps_the_time_of_the_last_packet(table: Any) -> None:
    new: Any = Table()
    migration = TableMigration(table, new, tables_of(new).program)
    migration.run(set())
    table.see_packet(ACTIVE, NOW - 2)
    migration.run(set())
    assert list(IdleSearch(tables_of(new), TIMEOUTS_S).endings(TableSlice(new, 0))) == [IDLE]
    table.see_packet(ACTIVE, NOW - 1)
    new.see_packet(ACTIVE, NOW)
    migration.run(set())
    assert new.entries[ACTIVE].word & 0xFFFFFFFF == NOW, "the new programs have seen a later packet"


def test_nothing_is_idle_while_new_programs_take_over(table: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[int] = []
    monkeypatch.setattr(ending, "FlowClassifier", lambda _: None)
    ender = ending.FlowEnder(tables_of(table))
    monkeypatch.setattr(ender, "_idle_timeouts_s", TIMEOUTS_S)
    monkeypatch.setattr(ender, "_end", lambda _tables, _part, endings, *_: ended.extend(endings) or ())
    with ender.swapping():
        ender.idle_scans.request()
        while ender.idle_scans.advance():
            pass
        assert not ended
    while ender.idle_scans.advance():
        pass
    assert ended == [IDLE, ACTIVE]
