"""Copies flows from the tables of the previous programs into new tables of another size or layout, or with other
secrets.

Each table is copied twice. The first run takes place while the old programs still forward. The second run, after the
new programs have taken over, copies only what has changed in between, and takes milliseconds. Flows that the new
programs have opened are never overwritten.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gale.dataplane.encoding.address import is_ipv6
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.flows.entry_state import FLAGS_SHIFT, WORD, flags, flags_of, generation_of, udp_lifetime_s
from gale.dataplane.flows.sequences import SequenceCopier
from gale.dataplane.flows.splices import SpliceCopier
from gale.dataplane.flows.table import is_port_reusable
from gale.dataplane.programs.builds import REHASH_ENTRIES, REHASH_FLAG
from gale.dataplane.programs.program import FLOW_WAYS, Program, Secrets, load_source
from gale.dataplane.settings import PROTOCOLS
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import fields
from gale.linux.bpf.compiler import source
from gale.linux.bpf.struct_array import StructArray
from gale.linux.bpf.test_run import run_program

_BLOCK_ENTRIES = 1 << 7
"""This many entries are compared at once, before those of a block that differs are compared one by one."""
_MANY = 1 << 12
"""If more entries of a slice than this have changed, it is quicker to convert the whole slice."""
_FRAME_HEAD = bytes(14)
_SET_OFFSETS = {"flows": tuple(range(FLOW_WAYS)), "returns": (0,)}
"""An entry is at its first index XOR one of these offsets. `flows` is set-associative, and `returns` is not."""

_INDEX_PROGRAMS = {"flows": "gale_flow_indexes", "returns": "gale_return_indexes"}
_FINGERPRINTS_PROGRAM = "gale_fingerprints"
_SLICE_ENTRIES = 1 << 15
"""This many entries are copied at once. No other thread runs in the meantime."""

FlowKey = tuple[bytes, int, int]
"""A FlowKey identifies a flow in both tables by its client address, client port and listener."""
FingerprintChanges = Mapping[tuple[int, int], int]
"""For a node's number and generation, this has the bits in which the fingerprint of its IPv6 address has changed."""


def index_program(program: Program, secrets: Secrets | None = None) -> Program:
    """Load the helper programs that compute table indexes and fingerprints as the packet path `program` does.

    If `secrets` are given, the helpers use them instead of those of `program`.
    """
    names = dict.fromkeys((*_INDEX_PROGRAMS.values(), _FINGERPRINTS_PROGRAM), "xdp")
    cflags = [*program.cflags, REHASH_FLAG]
    load_constants = dict(program.load_constants)
    if secrets:
        load_constants |= secrets.load_constants
    return load_source(source("flows/rehash.c"), cflags, names, load_constants=load_constants)


def fingerprint_changes(
    nodes: Mapping[tuple[int, int], bytes], before: Secrets, program: Program
) -> "FingerprintChanges":
    """Compute how the fingerprints of nodes' IPv6 addresses in `returns` change with the secrets.

    `nodes` has the IPv6 address for each node's number and generation. `before` are the secrets of the old table, and
    `program` is the new packet path.
    """
    addresses = list(nodes.values())
    old = _fingerprints(addresses, index_program(program, before))
    new = _fingerprints(addresses, index_program(program))
    return {node: old_bits ^ new_bits for node, old_bits, new_bits in zip(nodes, old, new, strict=True)}


def _fingerprints(addresses: Sequence[bytes], program: Program) -> list[int]:
    fingerprints = list[int]()
    for start in range(0, len(addresses), REHASH_ENTRIES):
        payload = b"".join(addresses[start : start + REHASH_ENTRIES])
        result = run_program(program.fds[_FINGERPRINTS_PROGRAM], _FRAME_HEAD + payload).packet[len(_FRAME_HEAD) :]
        fingerprints += memoryview(result).cast("Q")[::2].tolist()
    return fingerprints


def copy_missing(old: BpfMap, new: BpfMap) -> None:
    """Copy the entries that a new hash map lacks, such as those that send a packet's last fragments after its first."""
    present = {key for key, _ in new.items()}
    converter = EntryConverter(old.Leaf, new.Leaf)
    new.update_many({key: converter.entry(value) for key, value in old.items() if key not in present})


class EntryConverter:
    """An EntryConverter copies entries to another struct, matching fields by name. Fields that are new become zero."""

    def __init__(self, old: Any, new: Any) -> None:
        self._new = new
        self._size = StructArray(b"", new).size
        old_fields, new_fields = fields(old), fields(new)
        self._moves = [
            (old_fields[name][0], new_fields[name][0], min(old_fields[name][1], new_fields[name][1]))
            for name in old_fields.keys() & new_fields.keys()
        ]
        """For each common field, this has its offset in the old struct, its offset in the new one, and its size."""

    def entry(self, old: bytes) -> bytes:
        new = bytearray(self._size)
        for old_offset, new_offset, size in self._moves:
            new[new_offset : new_offset + size] = old[old_offset : old_offset + size]
        return bytes(new)

    def array(self, old: bytes, old_size: int) -> StructArray:
        """Convert many entries at once. Each assignment copies one byte of every entry, as there may be millions."""
        new = bytearray(len(old) // old_size * self._size)
        for old_offset, new_offset, size in self._moves:
            for byte in range(size):
                new[new_offset + byte :: self._size] = old[old_offset + byte :: old_size]
        return StructArray(new, self._new)


class TableMigration:
    """A TableMigration copies one table, `flows` or `returns`, in one or more runs."""

    def __init__(
        self,
        old: BpfMap,
        new: BpfMap,
        program: Program,
        changes: FingerprintChanges | None = None,
        idle_timeouts_s: Mapping[int, int] | None = None,
        splices: SpliceCopier | None = None,
        sequences: SequenceCopier | None = None,
    ) -> None:
        """`program` is the new packet path. `changes` is None if it has the same secrets as the old one.

        `idle_timeouts_s` has the `idle_timeout` of each listener that has one. `splices` is needed for `returns`, if
        the old table may have spliced flows, and `sequences` if it may have flows of floating addresses.
        """
        self._splices, self._sequences = splices, sequences
        self._idle_timeouts_s = idle_timeouts_s or {}
        self._old, self._new = old.mapped(), new.mapped()
        self._new_words = self._new.column("word")
        self._converter = EntryConverter(old.Leaf, new.Leaf)
        self._changes = changes if new.name == "returns" else None
        self._snapshot: dict[int, bytes] = {}
        """This is the old table as the last run has seen it: the entries of each slice, by its first index."""
        self._copied: dict[int, int] = {}
        """For each copied entry, this maps its index in the old table to that in the new one."""
        self._offsets: tuple[int, ...] = (0,)
        self._index_program: Program | None = None
        if old.max_entries != new.max_entries or changes is not None:
            self._offsets = _SET_OFFSETS[new.name]
            self._index_program = index_program(program)
        self._name = new.name
        self.broken: set[FlowKey] = set()
        """These established flows have found no free entry in the new table."""

    def run(self, lost: set[FlowKey]) -> int:
        """Copy the entries that have changed since the last run, and return their number.

        `lost` has the flows whose return path was not copied. The migration of `returns` adds to them, and that of
        `flows` leaves them behind.
        """
        flag, now = flags(), jiffies.now()
        entries: list[tuple[int, Any]] = []
        not_copied = set[FlowKey]()
        copied = set[FlowKey]()
        reserved: list[tuple[int, Any]] = []
        for old_index, entry in self._changed_entries():
            state, key = flags_of(entry.word), _key(entry)
            if self._name == "returns" and _reserves_port(entry):
                reserved.append((old_index, entry))
            if not state & flag["used"] or state & flag["locked"] or (self._name == "flows" and key in lost):
                continue
            if self._changes is None or self._is_worth_copying(entry, now):
                entries.append((old_index, entry))
            else:
                not_copied.add(key)
        # The most valuable flows go first, and among equals the most recently active ones.
        entries.sort(key=lambda item: (_priority(item[1].word), age(item[1].word, now)))
        for (old_index, entry), first in zip(entries, self._first_indexes(entries), strict=True):
            if self._insert(old_index, entry, first):
                copied.add(_key(entry))
            else:
                not_copied.add(_key(entry))
                if _priority(entry.word) == 0:
                    self.broken.add(_key(entry))
        for (old_index, entry), first in zip(reserved, self._first_indexes(reserved), strict=True):
            if not self._new_words[first]:
                self._insert(old_index, entry, first)
        if self._splices:
            self._splices.catch_up(self._copied)
        if self._sequences:
            self._sequences.catch_up(self._copied)
        self.broken -= copied
        lost |= not_copied
        lost -= copied  # A client's port may have an older return path besides the current one.
        return len(entries)

    def _changed_entries(self) -> Iterator[tuple[int, Any]]:
        """Yield the old index and the converted form of each entry that has changed since the last run.

        The copy that the last run has made of such an entry is removed.
        """
        size = self._old.size
        for start in range(0, len(self._old), _SLICE_ENTRIES):
            current = bytes(self._old.memory[start * size : (start + _SLICE_ENTRIES) * size])
            before = self._snapshot.get(start) or bytes(len(current))
            if current == before:
                continue
            self._snapshot[start] = current
            changed = list(self._changed(start, before, current))
            converted = self._converter.array(current, size) if len(changed) > _MANY else None
            for index in changed:
                self._withdraw(start + index, before, index)
                if converted:
                    yield start + index, self._with_new_fingerprint(converted.entry(index))
                else:
                    yield start + index, self._convert(current, index)

    def _changed(self, first: int, before: bytes, current: bytes) -> Iterator[int]:
        """Yield the indexes of the entries of a slice that have changed in more than the time of their last packet.

        The copies of the other entries get that time here. `first` is the index at which the slice begins.
        """
        size = self._old.size
        for block in range(0, len(current), _BLOCK_ENTRIES * size):
            block_end = min(block + _BLOCK_ENTRIES * size, len(current))
            if current[block:block_end] == before[block:block_end]:
                continue
            for start in range(block, block_end, size):
                entry, previous = current[start : start + size], before[start : start + size]
                if entry == previous:
                    continue
                if self._without_timestamp(entry) != self._without_timestamp(previous):
                    yield start // size
                elif (copy := self._copied.get(first + start // size)) is not None:
                    self._carry_timestamp(copy, previous, entry)

    def _carry_timestamp(self, copy: int, previous: bytes, entry: bytes) -> None:
        """Give a copy the time of its old entry's last packet, unless the new programs have seen a packet since.

        Otherwise an active flow would seem to have been idle since the first run, and `idle_timeout` could end it.
        """
        old, new = self._old.leaf.word.offset, self._new.leaf.word.offset
        stamp = self._new.raw(copy)[new : new + WORD // 2]
        if stamp == previous[old : old + WORD // 2]:
            stamp[:] = entry[old : old + WORD // 2]

    def _without_timestamp(self, entry: bytes) -> bytes:
        """Return an entry without the time of its last packet, which is the lower half of the state word."""
        stamp = self._old.leaf.word.offset
        return entry[:stamp] + entry[stamp + WORD // 2 :]

    def _convert(self, entries: bytes, index: int) -> Any:
        old = entries[index * self._old.size : (index + 1) * self._old.size]
        return self._with_new_fingerprint(self._new.leaf.from_buffer_copy(self._converter.entry(old)))

    def _with_new_fingerprint(self, entry: Any) -> Any:
        """Give an entry the fingerprint that its node has with the new secrets, and return it."""
        if self._changes and is_ipv6(bytes(entry.client)):
            entry.node ^= self._changes.get((entry.number, generation_of(entry.word)), 0)
        return entry

    def _is_worth_copying(self, path: Any, now: int) -> bool:
        """Tell whether a flow should be copied into a table with other secrets.

        With other secrets, ports of different nodes can collide on one index. Flows that are over, or whose node is
        gone, must not take that entry from a live flow.
        """
        has_node = not is_ipv6(bytes(path.client)) or (path.number, generation_of(path.word)) in (self._changes or {})
        idle_timeout_s = self._idle_timeouts_s.get(path.listener, 0)
        return has_node and not is_port_reusable(path.word, path.protocol, now, idle_timeout_s)

    def _first_indexes(self, entries: Sequence[tuple[int, Any]]) -> list[int]:
        """Return the first index that each entry may have in the new table."""
        if self._index_program is None:
            return [old_index for old_index, _ in entries]
        descriptor = self._index_program.fds[_INDEX_PROGRAMS[self._name]]
        indexes: list[int] = []
        for start in range(0, len(entries), REHASH_ENTRIES):
            payload = b"".join(bytes(entry) for _, entry in entries[start : start + REHASH_ENTRIES])
            result = run_program(descriptor, _FRAME_HEAD + payload).packet[len(_FRAME_HEAD) :]
            indexes += StructArray(result, self._new.leaf).column("word").tolist()  # The program writes them there.
        return indexes

    def _withdraw(self, old_index: int, before: bytes, index: int) -> None:
        """Remove the copy that the last run has made of an entry, unless the new programs have changed it since.

        `before` is the slice as the last run has seen it, and `index` is the entry's position in that slice.
        """
        copy = self._copied.pop(old_index, None)
        if copy is not None and self._new.raw(copy) == bytes(self._convert(before, index)):
            self._new_words[copy] = 0

    def _insert(self, old_index: int, entry: Any, first: int) -> bool:
        """Write an entry to the first free index of its set, or over a flow that has ended. Return False if there is
        neither.

        If the new programs have opened the same flow, their entry stays, and only takes over the flag that it is
        established.
        """
        flag, key = flags(), _key(entry)
        free: int | None = None
        ended: int | None = None
        for offset in self._offsets:
            index = first ^ offset
            present = self._new.entry(index)
            if not flags_of(present.word) & flag["used"]:
                free = index if free is None else free
            elif _key(present) == key:
                established = flags_of(entry.word) & flag["established"]
                self._new_words[index] = present.word | (established << FLAGS_SHIFT)
                return True
            elif flags_of(present.word) & flag["ended"]:
                ended = index
        if free is None and _priority(entry.word) < 2:
            free = ended
        if free is None:
            return False
        target, data, word = self._new.raw(free), bytes(entry), self._new.leaf.word.offset
        target[:word] = data[:word]
        target[word + WORD :] = data[word + WORD :]
        if self._splices:
            self._splices.copy(entry.word, old_index, free)
        self._new_words[free] = entry.word  # The word comes last, because the entry does not exist without it.
        self._copied[old_index] = free
        return True


def _key(entry: Any) -> FlowKey:
    return bytes(entry.client), entry.client_port, entry.listener


def _reserves_port(path: Any) -> bool:
    """Return whether a return path is a killed UDP flow that other load balancers may still have copies of."""
    state, flag = flags_of(path.word), flags()
    is_killed = state & (flag["used"] | flag["ended"]) == flag["ended"]
    return bool(is_killed and path.protocol == PROTOCOLS["udp"] and udp_lifetime_s(path))


def _priority(word: int) -> int:
    """Rank a flow for a place in the new table: 0 if it is established, 1 if it is opening, and 2 if it has ended."""
    state = flags_of(word)
    if state & flags()["ended"]:
        return 2
    return 0 if state & flags()["established"] else 1
