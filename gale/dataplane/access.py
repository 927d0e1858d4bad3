"""Writes the services' lists and the bans into their maps (bpf/access.c), and repairs those.

A list is written under its digest before a listener names it, and is deleted when none does any more.
"""

import socket
import struct
import time
from collections.abc import Iterable, Mapping, Set
from itertools import islice
from mmap import mmap

from gale.core.access.networks import NETWORK_BATCH_SIZE, AccessList
from gale.core.steps import Steps
from gale.linux.bpf.bpf_map import BpfMap

# bpf/access.h
_KEY = struct.Struct("=IQ16s")
_BANS, _LIST_BITS, _ALL_BITS = 0, 64, 192
_BLOCKS, _BLOCKS_AT = 1 << 23, 8
_BLOCK_SHIFT = {4: 9, 6: 81}
_ALLOW, _DENY = b"\1", b"\0"
_MAPPED = bytes(10) + b"\xff\xff"

AUDIT_STEPS_AT_ONCE = 30  # steps that `verify` takes itself: enough for 2,000 rules
GRACE_S = 0.1  # for packets that have read a list's digest just before it was replaced


class AccessRules:
    """Methods raise DataplaneError."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._map, self._filter = maps["access_rules"], maps["ban_filter"].mmap()
        self._filter_copy = bytearray(len(self._filter))
        self._next_filter: bytearray | None = None  # while it is being made anew, without lifted bans
        self._lifted = False
        self._rules: dict[int, dict[bytes, bytes]] = {_BANS: {}}  # by digest
        self._loaded: dict[int, int] = {}  # digest -> how many of its networks
        self._unused: dict[int, float] = {}  # digest -> since when
        self._shards: dict[int, Set[str]] = {}
        self._audit: Steps[None] | None = None
        self._unseen: dict[int, dict[bytes, bytes]] = {}  # by the audit so far
        self._repairs = 0
        self.tightened = False
        """Somebody who has open flows may be kept out now. The reader resets it."""

    def release(self) -> None:
        self._filter.close()
        self._filter_copy, self._rules, self._audit = bytearray(), {_BANS: {}}, None

    def load(self, access: AccessList, upto: int | None = None) -> None:
        """Write a list's first networks, or all. `deny` comes first, and networks of `allow` in it are left out."""
        digest, denied = access.digest, len(access.deny)
        self._unused.pop(digest, None)
        for begin in range(self._loaded.get(digest, 0), min(upto or access.size, access.size), NETWORK_BATCH_SIZE):
            end = begin + NETWORK_BATCH_SIZE
            self._put(digest, (_key(digest, each) for each in access.deny[begin:end]), _DENY)
            allowed = (_key(digest, each) for each in access.allow[max(0, begin - denied) : max(0, end - denied)])
            self._put(digest, (key for key in allowed if not denied or self._map.lookup(key) != _DENY), _ALLOW)
            self._loaded[digest] = end

    def keep_only(self, digests: Set[int]) -> None:
        """`clean_up` deletes the other lists."""
        unused = self._rules.keys() - digests - {_BANS}
        self._unused = {digest: self._unused.get(digest, time.monotonic()) for digest in unused}

    def set_bans(self, shard: int, banned: Set[str]) -> None:
        before = self._shards.get(shard, frozenset())
        added = [_key(_BANS, each) for each in banned - before]
        self._put(_BANS, added, _DENY)
        _set_filter_bits(added, self._filter, self._filter_copy)
        if self._next_filter:
            _set_filter_bits(added, self._next_filter)
        for each in before - banned:
            self._delete(_BANS, _key(_BANS, each))
            self._lifted = True
        self._filter[0] = self._filter_copy[0] = bool(self._rules[_BANS])
        self._shards[shard] = banned
        self.tightened |= bool(added)

    def admits(self, client: bytes, digest: int) -> bool:
        """As the packet path judges. `client`: 16 bytes. `digest`: of the service's list, or 0."""
        version = 4 if client.startswith(_MAPPED) else 6
        block = _block(client, version)
        suspect = self._filter_copy[_BLOCKS_AT + block // 8] >> block % 8 & 1
        if suspect and self._map.lookup(_KEY.pack(_ALL_BITS, _BANS + version, client)):
            return False
        return not digest or self._map.lookup(_KEY.pack(_ALL_BITS, digest + version, client)) == _ALLOW

    def clean_up(self) -> Steps[None]:
        """Delete the lists that have been unused for long enough, and continue the audit that `verify` has started."""
        while self._delete_unused_portion() or self._audit_step():
            yield

    def verify(self) -> list[str]:
        """Repair the maps, and return a line for each. `clean_up` goes through many rules, and the next call tells."""
        lines = []
        if self._filter_copy != self._filter[:]:
            self._filter[:] = self._filter_copy
            lines.append("map ban_filter: other blocks than those of banned clients")
        self._audit = self._audit or self._run_audit()
        for _ in range(AUDIT_STEPS_AT_ONCE):
            self._audit_step()
        if self._repairs:
            lines.append(f"map access_rules: {self._repairs} rules were missing, wrong or unknown")
            self._repairs, self.tightened = 0, True
        return lines

    def _put(self, digest: int, keys: Iterable[bytes], rule: bytes) -> None:
        rules = dict.fromkeys(keys, rule)
        self._map.update_many(rules)
        self._rules.setdefault(digest, {}).update(rules)

    def _delete(self, digest: int, key: bytes) -> None:
        self._map.delete(key)
        self._rules[digest].pop(key, None)
        self._unseen.get(digest, {}).pop(key, None)

    def _delete_unused_portion(self) -> bool:
        digest = next((each for each, since_s in self._unused.items() if time.monotonic() - since_s >= GRACE_S), None)
        if digest is None:
            return False
        self._loaded.pop(digest, None)
        for key in list(islice(reversed(self._rules[digest]), NETWORK_BATCH_SIZE)):
            self._delete(digest, key)
        if not self._rules[digest]:
            del self._rules[digest], self._unused[digest]
        return True

    def _audit_step(self) -> bool:
        if self._audit and next(self._audit, "done") == "done":
            self._audit = None
        return self._audit is not None

    def _run_audit(self) -> Steps[None]:
        self._unseen = {digest: rules.copy() for digest, rules in self._rules.items()}
        for keys, rules in self._map.batches(NETWORK_BATCH_SIZE):
            for place, (_, listed, _) in enumerate(_KEY.iter_unpack(keys)):
                key, digest = keys[place * _KEY.size : (place + 1) * _KEY.size], listed & ~7
                expected = self._rules.get(digest, {}).get(key)
                if expected is None:
                    self._repairs += self._map.delete(key)
                elif expected[0] == rules[place]:
                    self._unseen.get(digest, {}).pop(key, None)
            yield
        for missing in self._unseen.values():
            while portion := dict(missing.popitem() for _ in range(min(NETWORK_BATCH_SIZE, len(missing)))):
                self._map.update_many(portion)
                self._repairs += len(portion)
                yield
        self._unseen = {}
        if self._lifted:
            yield from self._rebuild_filter()

    def _rebuild_filter(self) -> Steps[None]:
        """Bans share bits, so lifting one clears none."""
        fresh = self._next_filter = bytearray(len(self._filter))
        self._lifted, keys = False, iter(list(self._rules[_BANS]))
        while portion := list(islice(keys, NETWORK_BATCH_SIZE)):
            _set_filter_bits(portion, fresh)
            yield
        fresh[0] = bool(self._rules[_BANS])
        self._filter[:] = self._filter_copy = fresh
        self._next_filter = None


def _key(digest: int, network: str) -> bytes:
    address, _, length = network.partition("/")
    if ":" in address:
        return _KEY.pack(_LIST_BITS + int(length or 128), digest + 6, socket.inet_pton(socket.AF_INET6, address))
    return _KEY.pack(_LIST_BITS + 96 + int(length or 32), digest + 4, _MAPPED + socket.inet_aton(address))


def _block(address: bytes, version: int) -> int:
    """As may_be_banned() in bpf/access.c."""
    return (int.from_bytes(address) >> _BLOCK_SHIFT[version]) % _BLOCKS + _BLOCKS * (version == 6)


def _set_filter_bits(bans: Iterable[bytes], *filters: mmap | bytearray) -> None:
    for bits, version, address in map(_KEY.unpack, bans):
        first = _block(address, version)
        count = min(_BLOCKS, 1 << max(0, _ALL_BITS - bits - _BLOCK_SHIFT[version]))
        at = _BLOCKS_AT + first // 8
        for each in filters:
            if count < 8:
                each[at] |= (1 << count) - 1 << first % 8
            else:
                each[at : at + count // 8] = b"\xff" * (count // 8)
