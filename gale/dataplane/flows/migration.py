"""Copies flows from the tables of an earlier gale-lb to new ones of another size or shape, or with other secrets.

Each table is copied twice: first while the old programs forward, then, once the new ones do, for what has changed
meanwhile. The second time takes milliseconds. Flows that the new programs have opened are never overwritten.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gale.dataplane.address import is_ipv6
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, WORD, flags, flags_of, generation_of
from gale.dataplane.flows.table import is_port_reusable
from gale.dataplane.programs.program import Program, Secrets, load_source
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import fields
from gale.linux.bpf.compiler import source
from gale.linux.bpf.struct_array import StructArray
from gale.linux.bpf.test_run import run_program

_BLOCK_ENTRIES = 1 << 7
"""Entries that are compared at once, before they are compared one by one."""
_MANY = 1 << 12
"""With more changed entries, it is quicker to convert the whole table."""
_FRAME_HEAD = bytes(14)
_FRAME_ENTRIES = 32  # at most
_SET_OFFSETS = {"flows": tuple(range(8)), "returns": (0,)}
"""The places that an entry may have, by their distance from the first one: FLOW_WAYS of bpf/flow.h."""

_INDEX_PROGRAMS = {"flows": "gale_flow_indexes", "returns": "gale_return_indexes"}
_FINGERPRINTS_PROGRAM = "gale_fingerprints"
_STAMP = 0xFFFFFFFF
_SLICE_ENTRIES = 1 << 15
"""Entries that are copied at once. Meanwhile no other thread runs."""

FlowKey = tuple[bytes, int, int]
"""Client address, client port and listener: the key of a flow in both tables."""
FingerprintChanges = Mapping[tuple[int, int], int]
"""Number and birth of a node -> the bits in which its print has changed."""


def index_program(program: Program, secrets: Secrets | None = None) -> Program:
    """The programs that compute the first place of entries, with the constants of the packet path `program`.

    `secrets`: others than those of `program`.
    """
    names = dict.fromkeys((*_INDEX_PROGRAMS.values(), _FINGERPRINTS_PROGRAM), "xdp")
    cflags = [*program.cflags, f"-DENTRIES={_FRAME_ENTRIES}"]
    load_constants = (
        {**program.load_constants, "SECRET_0": secrets.first, "SECRET_1": secrets.second}
        if secrets
        else program.load_constants
    )
    return load_source(source("rehash.c"), cflags, names, load_constants=load_constants)


def fingerprint_changes(
    nodes: Mapping[tuple[int, int], bytes], before: Secrets, program: Program
) -> "FingerprintChanges":
    """How the prints of nodes' IPv6 addresses in `returns` change with the secrets.

    `nodes`: number and birth -> IPv6 address. `before`: the secrets of the old table. `program`: the new packet path.
    """
    old, new = (_fingerprints(list(nodes.values()), index_program(program, secrets)) for secrets in (before, None))
    return {node: one ^ other for node, one, other in zip(nodes, old, new, strict=True)}


def _fingerprints(addresses: Sequence[bytes], program: Program) -> list[int]:
    fingerprints = list[int]()
    for begin in range(0, len(addresses), _FRAME_ENTRIES):
        payload = b"".join(addresses[begin : begin + _FRAME_ENTRIES])
        answer = run_program(program.fds[_FINGERPRINTS_PROGRAM], _FRAME_HEAD + payload).packet[len(_FRAME_HEAD) :]
        fingerprints += memoryview(answer).cast("Q")[::2].tolist()
    return fingerprints


def copy_fragments(old: BpfMap, new: BpfMap) -> None:
    """Copy the entries of fragmented packets, so that their last fragments go where the first ones went."""
    present, converter = {key for key, _ in new.items()}, EntryConverter(old.Leaf, new.Leaf)
    new.update_many({key: converter.entry(value) for key, value in old.items() if key not in present})


class EntryConverter:
    """Copies entries to another struct, field by field, by name. Fields that only the new struct has are zero."""

    def __init__(self, old: Any, new: Any) -> None:
        self._new, self._size = new, StructArray(b"", new).size
        old_fields, new_fields = fields(old), fields(new)
        self._moves = [
            (old_fields[name][0], new_fields[name][0], min(old_fields[name][1], new_fields[name][1]))
            for name in old_fields.keys() & new_fields.keys()
        ]
        """Of each field: offset in the old struct, offset in the new one, size."""

    def entry(self, old: bytes) -> bytes:
        new = bytearray(self._size)
        for old_offset, new_offset, size in self._moves:
            new[new_offset : new_offset + size] = old[old_offset : old_offset + size]
        return bytes(new)

    def array(self, old: bytes, old_size: int) -> StructArray:
        """All entries of a table. Each assignment copies one byte of every entry: there may be millions."""
        new = bytearray(len(old) // old_size * self._size)
        for old_offset, new_offset, size in self._moves:
            for byte in range(size):
                new[new_offset + byte :: self._size] = old[old_offset + byte :: old_size]
        return StructArray(new, self._new)


class TableMigration:
    """The migration of one table, `flows` or `returns`."""

    def __init__(self, old: BpfMap, new: BpfMap, program: Program, changes: FingerprintChanges | None = None) -> None:
        """`program`: the new packet path. `changes`: None if it has the old one's secrets."""
        self._old, self._new = old.mapped(), new.mapped()
        self._new_words = self._new.column("word")
        self._converter = EntryConverter(old.Leaf, new.Leaf)
        self._changes = changes if new.name == "returns" else None
        self._snapshot: dict[int, bytes] = {}
        """The old table as the last run has seen it: the first place of each slice -> its entries."""
        self._copied: dict[int, int] = {}
        """Place in the old table -> place in the new one."""
        self._offsets: tuple[int, ...] = (0,)
        self._index_program: Program | None = None
        if old.max_entries != new.max_entries or changes is not None:
            self._offsets = _SET_OFFSETS[new.name]
            self._index_program = index_program(program)
        self._name = new.name
        self.broken: set[FlowKey] = set()
        """Established flows that found no room."""

    def run(self, lost: set[FlowKey]) -> int:
        """Copy what has changed since the last run, and return how many entries that were.

        `lost`: flows whose return path was not copied. `returns` adds to them, and `flows` leaves them behind.
        """
        flag, now = flags(), jiffies.now()
        entries, left, copied = list[tuple[int, Any]](), set[FlowKey](), set[FlowKey]()
        for place, entry in self._changed_entries():
            state, key = flags_of(entry.word), _key(entry)
            if not state & flag["used"] or state & flag["locked"] or (self._name == "flows" and key in lost):
                continue
            if self._changes is None or self._is_worth_copying(entry, now):
                entries.append((place, entry))
            else:
                left.add(key)
        entries.sort(key=lambda placed: (_priority(placed[1].word), now - placed[1].word & _STAMP))
        for (place, entry), first in zip(entries, self._first_indexes(entries), strict=True):
            if self._insert(place, entry, first):
                copied.add(_key(entry))
            else:
                left.add(_key(entry))
                if _priority(entry.word) == 0:
                    self.broken.add(_key(entry))
        self.broken -= copied
        lost |= left
        lost -= copied  # a client's port may have an older return path beside the present one
        return len(entries)

    def _changed_entries(self) -> Iterator[tuple[int, Any]]:
        """Place and new form of each entry that has changed since the last run, whose copy is removed."""
        size = self._old.size
        for begin in range(0, len(self._old), _SLICE_ENTRIES):
            now = bytes(self._old.memory[begin * size : (begin + _SLICE_ENTRIES) * size])
            before = self._snapshot.get(begin) or bytes(len(now))
            if now == before:
                continue
            self._snapshot[begin] = now
            changed = list(self._changed(before, now))
            converted = self._converter.array(now, size) if len(changed) > _MANY else None
            for index in changed:
                self._withdraw(begin + index, before, index)
                yield (
                    begin + index,
                    self._with_new_fingerprint(converted.entry(index)) if converted else self._convert(now, index),
                )

    def _changed(self, before: bytes, now: bytes) -> Iterator[int]:
        """Entries of a slice that have changed, ignoring their last-seen time."""
        size = self._old.size
        for block in range(0, len(now), _BLOCK_ENTRIES * size):
            block_end = min(block + _BLOCK_ENTRIES * size, len(now))
            if now[block:block_end] == before[block:block_end]:
                continue
            for begin in range(block, block_end, size):
                entry, previous = now[begin : begin + size], before[begin : begin + size]
                if entry != previous and self._without_timestamp(entry) != self._without_timestamp(previous):
                    yield begin // size

    def _without_timestamp(self, entry: bytes) -> bytes:
        """The last-seen time is the lower half of the word."""
        stamp = self._old.leaf.word.offset
        return entry[:stamp] + entry[stamp + WORD // 2 :]

    def _convert(self, entries: bytes, index: int) -> Any:
        old = entries[index * self._old.size : (index + 1) * self._old.size]
        return self._with_new_fingerprint(self._new.leaf.from_buffer_copy(self._converter.entry(old)))

    def _with_new_fingerprint(self, entry: Any) -> Any:
        """With the print that its node has by the new secrets."""
        if self._changes and is_ipv6(bytes(entry.client)):
            entry.node ^= self._changes.get((entry.number, generation_of(entry.word)), 0)
        return entry

    def _is_worth_copying(self, path: Any, now: int) -> bool:
        """With other secrets, ports of different nodes can meet in one place. So flows that are over, or whose node is
        gone, take no room from others."""
        has_node = not is_ipv6(bytes(path.client)) or (path.number, generation_of(path.word)) in (self._changes or {})
        return has_node and not is_port_reusable(path.word, path.protocol, now)

    def _first_indexes(self, entries: Sequence[tuple[int, Any]]) -> list[int]:
        """The first place that each entry may have in the new table."""
        if self._index_program is None:
            return [place for place, _ in entries]
        descriptor, places = self._index_program.fds[_INDEX_PROGRAMS[self._name]], list[int]()
        for begin in range(0, len(entries), _FRAME_ENTRIES):
            payload = b"".join(bytes(entry) for _, entry in entries[begin : begin + _FRAME_ENTRIES])
            answer = run_program(descriptor, _FRAME_HEAD + payload).packet[len(_FRAME_HEAD) :]
            places += StructArray(answer, self._new.leaf).column("word").tolist()  # the program writes them there
        return places

    def _withdraw(self, place: int, before: bytes, index: int) -> None:
        """Remove the copy that the last run has made of this entry, unless the new programs have changed it since.

        `before`, `index`: the slice that the last run has seen, and the entry's place there."""
        copy = self._copied.pop(place, None)
        if copy is not None and self._new.raw(copy) == bytes(self._convert(before, index)):
            self._new_words[copy] = 0

    def _insert(self, old_place: int, entry: Any, first: int) -> bool:
        """Write an entry to its first free place, or to that of a flow that has ended. False if there is none.

        Where the new programs have opened the same flow, theirs stays, and only learns that it is established.
        """
        flag, key, free, ended = flags(), _key(entry), None, None
        for way in self._offsets:
            place = first ^ way
            present = self._new.entry(place)
            if not flags_of(present.word) & flag["used"]:
                free = place if free is None else free
            elif _key(present) == key:
                established = flags_of(entry.word) & flag["established"]
                self._new_words[place] = present.word | (established << FLAGS_SHIFT)
                return True
            elif flags_of(present.word) & flag["ended"]:
                ended = place
        free = ended if free is None and _priority(entry.word) < 2 else free
        if free is None:
            return False
        target, data, word = self._new.raw(free), bytes(entry), self._new.leaf.word.offset
        target[:word] = data[:word]
        target[word + WORD :] = data[word + WORD :]
        self._new_words[free] = entry.word  # last: without its word there is no entry
        self._copied[old_place] = free
        return True


def _key(entry: Any) -> FlowKey:
    return bytes(entry.client), entry.client_port, entry.listener


def _priority(word: int) -> int:
    """Established flows get room first, then opening ones, then those that have ended; of each, the latest."""
    state = flags_of(word)
    if state & flags()["ended"]:
        return 2
    return 0 if state & flags()["established"] else 1
