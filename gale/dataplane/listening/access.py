"""Writes the services' access lists and the bans of clients into their maps (access.c), and repairs those maps.

All rules share one longest-prefix map. The rules of a list are stored under the list's digest. They are written before
any listener refers to that digest, and deleted when no listener does any more. Bans also set bits in a filter, which
saves most packets the lookup in the map.
"""

import socket
import struct
import time
from collections.abc import Iterable, Mapping, Set
from itertools import islice
from mmap import mmap

from gale.core.config.networks import NETWORK_BATCH_SIZE, AccessList
from gale.core.steps import Steps
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.memory import are_equal, copy_changes, sparse_buffer

# These constants mirror bpf/lookup/access.h.
_KEY = struct.Struct("=IQ16s")
_BANS, _LIST_BITS, _ALL_BITS = 0, 64, 192
_BLOCKS, _BLOCKS_AT = 1 << 23, 8
_BLOCK_SHIFT = {4: 9, 6: 81}
_ALLOW, _DENY = b"\1", b"\0"
_MAPPED = bytes(10) + b"\xff\xff"

AUDIT_STEPS_AT_ONCE = 30  # `verify` takes this many steps itself, which is enough for 2,000 rules.
GRACE_S = 0.1  # An unused list stays this long, for packets that read its digest just before it was replaced.


class AccessRules:
    """AccessRules holds the access lists and bans of one set of maps. Its methods raise DataplaneError."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._map = maps["access_rules"]
        self._globals = maps["globals"]
        self._mapping: memoryview | None = None
        self._filter_copy = sparse_buffer(self._globals.Leaf.ban_filter.size)
        self._next_filter: mmap | None = None  # a new filter without the lifted bans, while it is being built
        self._lifted = False  # whether a ban was lifted since the filter was last built
        self._rules: dict[int, dict[bytes, bytes]] = {_BANS: {}}  # what was written, by digest
        self._loaded: dict[int, int] = {}  # digest -> how many of the list's networks are written
        self._unused: dict[int, float] = {}  # digest -> since when no listener needs the list
        self._shards: dict[int, Set[str]] = {}  # the banned networks in each shard of the ban table
        self._audit: Steps[None] | None = None
        self._unseen: dict[int, dict[bytes, bytes]] = {}  # the rules that the audit has not found in the kernel yet
        self._repairs = 0
        self.tightened = False
        """This is set when a client with open flows may have lost its access. The code that ends flows resets it."""

    @property
    def _filter(self) -> memoryview:
        """Return the kernel's filter. Most load balancers ban nobody, and never have to map it."""
        if self._mapping is None:
            self._mapping = self._globals.field("ban_filter")
        return self._mapping

    def release(self) -> None:
        """Free the memory of the filter and of the copies."""
        self._mapping = None
        self._filter_copy.close()
        self._rules = {_BANS: {}}
        self._audit = None

    def load(self, access: AccessList, upto: int | None = None) -> None:
        """Write the first `upto` networks of a list, or all of them, skipping those that are written already.

        The networks of `deny` come first. A network of `allow` is left out if `deny` covers it.
        """
        digest, denied = access.digest, len(access.deny)
        self._unused.pop(digest, None)
        for begin in range(self._loaded.get(digest, 0), min(upto or access.size, access.size), NETWORK_BATCH_SIZE):
            end = begin + NETWORK_BATCH_SIZE
            self._put(digest, (_key(digest, network) for network in access.deny[begin:end]), _DENY)
            allowed = (_key(digest, network) for network in access.allow[max(0, begin - denied) : max(0, end - denied)])
            self._put(digest, (key for key in allowed if not denied or self._map.lookup(key) != _DENY), _ALLOW)
            self._loaded[digest] = end

    def keep_only(self, digests: Set[int]) -> None:
        """Mark all lists but these as unused, so that `clean_up` deletes them."""
        unused = self._rules.keys() - digests - {_BANS}
        self._unused = {digest: self._unused.get(digest, time.monotonic()) for digest in unused}

    def set_bans(self, shard: int, banned: Set[str]) -> None:
        """Replace the banned networks of one shard of the ban table."""
        before = self._shards.get(shard, frozenset())
        added = [_key(_BANS, network) for network in banned - before]
        self._put(_BANS, added, _DENY)
        _set_filter_bits(added, self._filter, self._filter_copy)
        if self._next_filter:
            _set_filter_bits(added, self._next_filter)
        for network in before - banned:
            self._delete(_BANS, _key(_BANS, network))
            self._lifted = True
        self._filter[0] = self._filter_copy[0] = bool(self._rules[_BANS])
        self._shards[shard] = banned
        self.tightened |= bool(added)

    def admits(self, client: bytes, digest: int) -> bool:
        """Decide whether a client may use a service, by the same rules as the packet path.

        `client` is an address of 16 bytes. `digest` identifies the service's access list, and is 0 if it has none.
        """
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
        """Repair the maps, and return a line for each map that was wrong.

        If there are many rules, `clean_up` finishes the comparison in the background, and the next call reports its
        result.
        """
        lines = []
        # Reading the filter through its mapping would make all of its pages resident in this process.
        start = self._globals.Leaf.ban_filter.offset
        if not are_equal(memoryview(self._globals.snapshot())[start:][: len(self._filter_copy)], self._filter_copy):
            copy_changes(self._filter_copy, self._filter)
            lines.append("map globals: the bits of ban_filter did not match the banned clients")
        self._audit = self._audit or self._run_audit()
        for _ in range(AUDIT_STEPS_AT_ONCE):
            self._audit_step()
        if self._repairs:
            lines.append(f"map access_rules: {self._repairs} rules were missing, wrong or unknown")
            self._repairs = 0
            self.tightened = True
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
        """Delete some rules of a list that has been unused for long enough. Return False if there is no such list."""
        now_s = time.monotonic()
        digest = next((unused for unused, since_s in self._unused.items() if now_s - since_s >= GRACE_S), None)
        if digest is None:
            return False
        self._loaded.pop(digest, None)
        for key in list(islice(reversed(self._rules[digest]), NETWORK_BATCH_SIZE)):
            self._delete(digest, key)
        if not self._rules[digest]:
            del self._rules[digest], self._unused[digest]
        return True

    def _audit_step(self) -> bool:
        """Take one step of the current audit, and return whether it has more."""
        if self._audit and next(self._audit, "done") == "done":
            self._audit = None
        return self._audit is not None

    def _run_audit(self) -> Steps[None]:
        """Compare the kernel's rules with what was written. Delete unknown ones, and restore missing or wrong ones."""
        self._unseen = {digest: rules.copy() for digest, rules in self._rules.items()}
        for keys, rules in self._map.batches(NETWORK_BATCH_SIZE):
            for index, (_, digest_and_version, _) in enumerate(_KEY.iter_unpack(keys)):
                key = keys[index * _KEY.size : (index + 1) * _KEY.size]
                digest = digest_and_version & ~7
                expected = self._rules.get(digest, {}).get(key)
                if expected is None:
                    self._repairs += self._map.delete(key)
                elif expected[0] == rules[index]:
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
        """Build the filter again from the current bans. Bans share bits, so lifting a ban cannot clear any."""
        fresh = self._next_filter = sparse_buffer(len(self._filter))
        self._lifted = False
        keys = iter(list(self._rules[_BANS]))
        while portion := list(islice(keys, NETWORK_BATCH_SIZE)):
            _set_filter_bits(portion, fresh)
            yield
        fresh[0] = bool(self._rules[_BANS])
        copy_changes(fresh, self._filter)
        self._filter_copy = fresh
        self._next_filter = None


def _key(digest: int, network: str) -> bytes:
    """Return the map's key for a network. The IP version is added to the digest, whose lowest three bits are zero."""
    address, _, length = network.partition("/")
    if ":" in address:
        return _KEY.pack(_LIST_BITS + int(length or 128), digest + 6, socket.inet_pton(socket.AF_INET6, address))
    return _KEY.pack(_LIST_BITS + 96 + int(length or 32), digest + 4, _MAPPED + socket.inet_aton(address))


def _block(address: bytes, version: int) -> int:
    """Return the filter's bit for an address, as may_be_banned() in bpf/lookup/access.c computes it."""
    return (int.from_bytes(address) >> _BLOCK_SHIFT[version]) % _BLOCKS + _BLOCKS * (version == 6)


def _set_filter_bits(bans: Iterable[bytes], *filters: mmap | memoryview) -> None:
    """Set the bits of all blocks of addresses that these bans touch. `bans` are keys of the map."""
    for bits, version, address in map(_KEY.unpack, bans):
        first = _block(address, version)
        count = min(_BLOCKS, 1 << max(0, _ALL_BITS - bits - _BLOCK_SHIFT[version]))
        offset = _BLOCKS_AT + first // 8
        for ban_filter in filters:
            if count < 8:
                ban_filter[offset] |= (1 << count) - 1 << first % 8
            else:
                ban_filter[offset : offset + count // 8] = b"\xff" * (count // 8)
