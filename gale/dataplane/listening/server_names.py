"""Writes the map in which the packet path looks up TLS server names (bpf/splice/hello.h), and repairs it.

An entry leads from a name and the number of a port's shared listener to the listener of the service with that name. A
change adds its new entries before it removes the old ones, so a name that moves to another service is never unknown.
"""

import re
import struct
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice

from gale.core.config.server_names import WILDCARD, patterns_for
from gale.core.steps import Steps
from gale.dataplane.listening.directory import NO_LISTENER, Directory, service_tag
from gale.linux.bpf.bpf_map import BpfMap

_KEY = struct.Struct("=IH254s")
_VALUE = struct.Struct("=I")
_AUDITED_AT_ONCE, _AUDIT_STEPS = 500, 8

Groups = Mapping[tuple[int, int], tuple[str, ...]]
"""Groups has the names of each pair of a shared listener and a named one."""


class ServerNames:
    """ServerNames holds the names of one set of maps. Its methods raise DataplaneError."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._map = maps["server_names"]
        self._unknown = maps["unknown_names"]
        self._named_map = maps.get("named_listeners")
        self._named: Mapping[int, int] = {}  # what was written to that map
        self._groups: Groups = {}
        self._listeners: dict[int, dict[str, int]] = {}  # what was written, by the shared listener and the name
        self._outdated: set[tuple[int, str]] = set()  # These entries are about to be removed.
        self._audit: Steps[None] | None = None
        self._repairs = 0

    def add(self, directory: Directory) -> None:
        """Write the names of a directory whose named listeners are in the kernel. `remove_outdated` must follow.

        If it raises, some names may have been written. Calling it with the former directory reverts those.
        """
        groups = _groups(directory)
        added, removed = self._differences(groups)
        if added or removed:
            self._audit = None
        self._outdated = (self._outdated | removed) - added.keys()
        self._groups = groups
        self._write_named_listeners(directory)
        for (dispatcher, name), number in added.items():
            self._listeners.setdefault(dispatcher, {})[name] = number
        self._map.update_many(
            {_key(dispatcher, name): _VALUE.pack(number) for (dispatcher, name), number in added.items()}
        )

    def _write_named_listeners(self, directory: Directory) -> None:
        """Write the map in which flow_mirror.c finds a named listener by its service and its shared listener."""
        if self._named_map is None:
            return
        named = {
            service_tag(directory.service_of(directory.entries[number])) ^ dispatcher: number
            for dispatcher, number in self._groups
        }
        for key in self._named.keys() - named.keys():
            self._named_map.delete(key)
        self._named_map.update_many(dict(named.items() - self._named.items()))
        self._named = named

    def remove_outdated(self) -> None:
        """Remove the names that the directory of the last `add` no longer has."""
        while self._outdated:
            dispatcher, name = self._outdated.pop()
            del self._listeners[dispatcher][name]
            self._map.delete(_key(dispatcher, name))

    def _differences(self, groups: Groups) -> tuple[dict[tuple[int, str], int], set[tuple[int, str]]]:
        """Return the entries that are new or lead elsewhere, and those that go."""
        added = {(dispatcher, name): number for dispatcher, name, number in _only_in(groups, self._groups)}
        return added, {(dispatcher, name) for dispatcher, name, _ in _only_in(self._groups, groups)} - added.keys()

    def select(self, directory: Directory, dispatcher: int, name: str) -> tuple[int, str]:
        """Return the listener that the kernel's map selects for a client's normalised name, and a line that says why.

        The listener is NO_LISTENER if the client gets a reset. An empty name stands for a client that sends none.
        """
        if value := self._map.lookup(_key(dispatcher, name)) if name else None:
            (number,) = _VALUE.unpack(value)
            entry = directory.entries.get(number)
            match = next((match for match in patterns_for(name) if entry and match in entry.server_names), name)
            how = "has this name" if match == name else f"has {match}, the longest wildcard that covers it"
            return number, f"{name}: service {directory.service_of(entry) if entry else f'#{number}'} {how}"
        unmatched = f"{name}: no service at this port has it" if name else "none was given (--server-name)"
        if directory.entries[dispatcher].is_placeholder:
            return NO_LISTENER, f"{unmatched}, and every service here has server_names"
        return (
            dispatcher,
            f"{unmatched}, so service {directory.service_of(directory.entries[dispatcher])} gets the client",
        )

    def unknown(self) -> dict[str, int]:
        """Return recent names that no service has, each with the number of connections that were reset for it."""
        counts = Counter[str]()
        for key, count in self._unknown.items():
            bits, _, text = _KEY.unpack(key)
            # The packet path accepts no other characters anyway.
            name = re.sub(r"[^a-z0-9._-]", "?", _name(text[: max(0, bits // 8 - 2)]))
            counts[name] += int.from_bytes(count, sys.byteorder)
        return dict(counts)

    def verify(self) -> list[str]:
        """Compare the map with what was written, and return a line if it had to be repaired.

        With thousands of names, each call continues the comparison where the last one stopped.
        """
        self._audit = self._audit or self._run_audit()
        if len(list(islice(self._audit, _AUDIT_STEPS))) < _AUDIT_STEPS:
            self._audit = None
        repairs, self._repairs = self._repairs, 0
        return [f"map server_names: {repairs} names were missing, wrong or unknown"] if repairs else []

    def _run_audit(self) -> Steps[None]:
        """Delete the unknown entries of the map, and restore missing or wrong ones."""
        unseen = {dispatcher: names.copy() for dispatcher, names in self._listeners.items()}
        for keys, values in self._map.batches(_AUDITED_AT_ONCE):
            for entry, (number,) in zip(_KEY.iter_unpack(keys), _VALUE.iter_unpack(values), strict=True):
                bits, dispatcher, text = entry
                name = _name(text[: max(0, bits // 8 - 2)])
                if name not in self._listeners.get(dispatcher, ()) or _key(dispatcher, name)[:4] != _VALUE.pack(bits):
                    self._repairs += self._map.delete(_KEY.pack(*entry))
                elif unseen[dispatcher].get(name) == number:
                    del unseen[dispatcher][name]
            yield
        for dispatcher, names in unseen.items():
            missing = iter(names.items())
            while portion := list(islice(missing, _AUDITED_AT_ONCE)):
                self._map.update_many({_key(dispatcher, name): _VALUE.pack(number) for name, number in portion})
                self._repairs += len(portion)
                yield


def _groups(directory: Directory) -> Groups:
    entries = directory.entries
    return {
        (directory.dispatchers[entries[number].key], number): entries[number].server_names
        for number in directory.named
        if entries[number].served
    }


def _only_in(groups: Groups, others: Groups) -> Iterator[tuple[int, str, int]]:
    """Yield the shared listener, the name and the named listener of each entry that `others` lacks."""
    for (dispatcher, number), names in groups.items():
        if (known := others.get((dispatcher, number), ())) != names:
            yield from ((dispatcher, name, number) for name in set(names).difference(known))


def _key(dispatcher: int, name: str) -> bytes:
    """Return the map's key. The name is stored backwards, and only an exact one ends with a zero byte."""
    text = name[:0:-1].encode() if name.startswith(WILDCARD) else name[::-1].encode() + b"\0"
    return _KEY.pack(8 * (2 + len(text)), dispatcher, text)


def _name(text: bytes) -> str:
    """Return the name that `_key` has stored as these bytes."""
    name = text[::-1].decode("latin-1")
    return name[1:] if name.startswith("\0") else f"*{name}"
