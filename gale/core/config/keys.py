"""Declares configuration keys as fields of frozen dataclasses, and converts between those and TOML tables.

Each field declares how its key is read, its default, and the first version that knows it. Reading, validation, export,
hashing and comparison follow from these declarations. A class may have a method `validated`, which checks the rules
between its keys and fills in derived values. It may also have a class attribute `ADVICE`, which explains keys that
people expect in the table although they belong elsewhere.

Every replica validates each change with its own version's readers. A value that an older version would reject must
therefore declare its first version too, just like a new key: a word does so in `one_of`, and any other value as a Form.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, replace
from functools import cache, lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, NamedTuple, TypeVar

from gale.core.text.names import is_name
from gale.core.text.redaction import redact_value
from gale.core.text.spelling import UNKNOWN_KEY, unknown_key
from gale.core.versions import Version

T = TypeVar("T")
KeyReader = Callable[[Any], Any]
"""A KeyReader converts a value of a file to that of a field, or raises ValueError with the broken rule."""

SHOWN_MAX = 200  # A message shows this many characters of a wrong value.
_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


class InvalidKeyError(ValueError):
    """This error says that a key breaks a rule. `value` is None if the message should show no value."""

    def __init__(self, key: str, value: object, rule: str) -> None:
        self.key, self.value, self.rule = key, value, rule

    def __str__(self) -> str:
        value = json.dumps(redact_value(self.key, self.value), separators=(",", ":"), ensure_ascii=False, default=str)
        value = value if len(value) <= SHOWN_MAX else f"{value[:SHOWN_MAX]}..."
        key = self.key[:SHOWN_MAX]
        line = f"{key}: {self.rule}" if self.value is None else f"{key} = {value}: {self.rule}"
        return "".join(character if character.isprintable() else f"\\u{ord(character):04x}" for character in line)

    def inside(self, table: str) -> "InvalidKeyError":
        """Return the same error with the name of an enclosing table in front of its key."""
        dot = "." if table[-1:] not in ("", " ") and self.key[:1] not in ("", "[") else ""
        return InvalidKeyError(f"{table}{dot}{self.key}", self.value, self.rule)


def require(condition: object, key: str, value: object, rule: str) -> None:
    """Raise InvalidKeyError unless the condition is true."""
    if not condition:
        raise InvalidKeyError(key, value, rule)


@contextmanager
def within(table: str) -> Iterator[None]:
    """Put the name of this table in front of the key of any InvalidKeyError that the block raises."""
    try:
        yield
    except InvalidKeyError as error:
        raise error.inside(table) from None


class Form(NamedTuple):
    """A Form is a kind of value that a key has accepted only since a later version than its own."""

    since: Version
    what: str  # This completes the sentence "gale 0.4.0 does not know ...".
    is_used: Callable[[Any], object]  # It takes the entry that has the key, so it can look at the other keys too.


@dataclass(frozen=True, slots=True)
class DeclaredKey:
    """A DeclaredKey holds the arguments of `key`, in the metadata of a field."""

    read: KeyReader
    default: Any
    name: str
    since: Version
    forms: tuple[Form, ...]
    write: Callable[[Any], Any] | None


def key(
    read: KeyReader,
    default: Any = MISSING,
    *,
    name: str = "",
    since: Version = (),
    forms: tuple[Form, ...] = (),
    write: Callable[[Any], Any] | None = None,
) -> Any:
    """Declare a dataclass field as a configuration key.

    The key has the field's name without "_ms", unless `name` is given. `since` is the first version that knows it,
    and `forms` are the kinds of values that came later. `write` is the inverse of `read`, and is needed if the value is
    neither plain nor a duration.
    """
    return field(default=default, metadata={"key": DeclaredKey(read, default, name, since, forms, write)})


def keys_of(kind: type) -> Mapping[str, tuple[str, DeclaredKey]]:
    """Map each key of a class to the name of its field and its declaration."""
    return _keys_of(kind)


@cache
def _keys_of(kind: type) -> Mapping[str, tuple[str, DeclaredKey]]:
    declared = [(member.name, member.metadata["key"]) for member in fields(kind) if "key" in member.metadata]
    return {declaration.name or name.removesuffix("_ms"): (name, declaration) for name, declaration in declared}


def from_table(kind: type[T], written: object) -> T:
    """Read and validate a table as an instance of `kind`. Raises InvalidKeyError."""
    if not isinstance(written, dict):
        raise InvalidKeyError("", written, "must be a table, such as { key = value }")
    known, values = keys_of(kind), {}
    for name, value in written.items():
        if name not in known:
            advice = getattr(kind, "ADVICE", {}).get(name)
            raise InvalidKeyError(name, None, f"{UNKNOWN_KEY}: {advice}" if advice else unknown_key(name, known))
        attribute, declaration = known[name]
        values[attribute] = read_key(name, declaration.read, value)
    for name, (attribute, declaration) in known.items():
        require(attribute in values or declaration.default is not MISSING, name, None, "missing")
    entry = kind(**values)
    return entry.validated() if hasattr(entry, "validated") else entry


def read_key(name: str, read: Callable[[Any], T], value: object) -> T:
    """Read one value, and name its key in any error."""
    try:
        return read(value)
    except InvalidKeyError as error:
        raise error.inside(name) from None
    except ValueError as error:
        raise InvalidKeyError(name, value, str(error)) from None


def to_table(entry: Any, defaults: bool = False) -> dict[str, Any]:
    """Return an entry as a file would have it. Keys that have their default are included only with `defaults`."""
    return {
        name: f"{value}ms" if declaration.read is duration else (declaration.write or _plain)(value)
        for name, (attribute, declaration) in keys_of(entry.__class__).items()
        if (value := getattr(entry, attribute)) != declaration.default or defaults
    }


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return list(value) if value and isinstance(value[0], str) else [_plain(item) for item in value]
    return to_table(value) if is_dataclass(value) else value


def as_of(entry: T, version: Version) -> T:
    """Return the entry with defaults in place of the keys that this version does not know."""
    newer = {
        name: declaration.default
        for name, declaration in keys_of(entry.__class__).values()
        if declaration.since > version
    }
    return replace(entry, **newer)  # type: ignore[type-var]


class Addition(NamedTuple):
    """An Addition is a key or a value in an entry, with the first version that knows it."""

    since: Version = ()
    key: str = ""  # This is its path in the entry, such as "nodes[2].check.protocol".
    value: object = None  # It is None for a new key, unless its value is a word.
    what: str = ""


def newest_addition(entry: Any) -> Addition:
    """Return the key or value that needs the latest version, among those that the entry and its nested tables use."""
    return max(_additions(entry, ""), key=lambda addition: addition.since, default=Addition())


def _additions(entry: Any, table: str) -> Iterator[Addition]:
    for name, (attribute, declaration) in keys_of(entry.__class__).items():
        if (value := getattr(entry, attribute)) == declaration.default:
            continue
        path = table + name
        if isinstance(declaration.read, Words):
            yield Addition(declaration.since, path, value, "this key")
            yield Addition(declaration.read.versions.get(value, ()), path, value, "this value")
        else:
            yield Addition(declaration.since, path, None, "this key")
        yield from (Addition(form.since, path, value, form.what) for form in declaration.forms if form.is_used(entry))
        if is_dataclass(value):
            yield from _additions(value, f"{path}.")
        elif isinstance(value, tuple) and value and is_dataclass(value[0]):
            for index, item in enumerate(value):
                yield from _additions(item, f"{path}[{index}].")


def texts(entry: Any) -> dict[str, str]:
    """Return each key's value as text, for hashes and differences.

    A key that was added later is left out while it has its default, so that an upgrade changes no hash.
    """
    written = to_table(entry, defaults=True)
    return {
        name: _text(written[name])
        for name, (attribute, declaration) in keys_of(entry.__class__).items()
        if not declaration.since or getattr(entry, attribute) != declaration.default
    }


def _text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(_text, value))
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True)


# These functions are, or return, KeyReaders.


def table(kind: type[T]) -> Callable[[Any], T]:
    return lambda value: from_table(kind, value)


def list_of(read: Callable[[Any], T], maximum: int = 1 << 15) -> Callable[[Any], tuple[T, ...]]:
    def read_list(value: object) -> tuple[T, ...]:
        if not isinstance(value, list | tuple):
            raise ValueError("must be a list, in [ and ]")
        require(len(value) <= maximum, "", None, f"there are {len(value)}, and the limit is {maximum}")
        return tuple(read_key(f"[{index}]", read, item) for index, item in enumerate(value))

    return read_list


def number(minimum: int, maximum: int) -> Callable[[Any], int]:
    def read_number(value: object) -> int:
        if type(value) is not int or not minimum <= value <= maximum:
            raise ValueError(f"must be a whole number from {minimum} to {maximum}")
        return value

    return read_number


port_number = number(1, 65_535)


@dataclass(frozen=True, slots=True)
class Words:
    """Words is the reader that `one_of` returns. It maps each word to the first version that knows it."""

    versions: Mapping[str, Version]

    def __call__(self, value: object) -> str:
        if not isinstance(value, str) or value not in self.versions:
            *others, last = map(json.dumps, self.versions)
            raise ValueError(f"must be {', '.join(others)} or {last}")
        return value


def one_of(*words: str, added: Mapping[str, Version] | None = None) -> Words:
    """Accept these words, which are as old as their key, and the `added` ones, which have their own first versions."""
    return Words({**dict.fromkeys(words, ()), **(added or {})})


def boolean(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError("must be true or false")
    return value


def string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("must be text, in quotes")
    return value


def identifier(value: object) -> str:
    if not is_name(string(value)):
        raise ValueError("a name has up to 64 letters, digits and . _ -, and begins with a letter or a digit")
    return str(value)


def duration(value: object) -> int:
    """Read a duration such as "5s", and return it in milliseconds."""
    pattern = r"(\d{1,8}|\d{9}(?!d)|\d{1,16}(?=ms))(ms|s|m|h|d)"  # The result has at most 16 digits.
    match = re.fullmatch(pattern, value) if isinstance(value, str) else None
    if match is None:
        raise ValueError('not a duration; write e.g. "5s" or "500ms"')
    return int(match[1]) * _UNITS_MS[match[2]]


def duration_text(milliseconds: int) -> str:
    """Write a duration in the largest unit that loses nothing, such as "90s" or "2h"."""
    unit = max((unit for unit, size in _UNITS_MS.items() if milliseconds % size == 0), key=_UNITS_MS.__getitem__)
    return f"{milliseconds // _UNITS_MS[unit]}{unit}"


@lru_cache(maxsize=1_024)
def _address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text)
    except ValueError:
        return None


def ipv4_address(value: object) -> str:
    if not isinstance(value, str) or not isinstance(_address(value), IPv4Address):
        raise ValueError('not an IPv4 address; write e.g. "192.168.1.2"')
    return value


def node_address(value: object) -> str:
    address = _address(ipv4_address(value))
    if not address or address.is_loopback or address.is_multicast or int(address) in (0, 0xFFFF_FFFF):
        raise ValueError(
            "load balancers reach nodes over the network: write the address that the node has there,"
            " and let its server listen on that"
        )
    return str(value)


def node_address6(value: object) -> str:
    """Read an IPv6 address at which a node can be reached, and return it in its shortest form."""
    address = _address(string(value))
    if not isinstance(address, IPv6Address):
        raise ValueError('not an IPv6 address; write e.g. "2001:db8::11"')
    if address.scope_id:
        raise ValueError("must be an address without a zone: remove the part from % on")
    local = address.is_link_local or address.is_loopback or address.is_unspecified or address.ipv4_mapped
    if local or address.is_multicast:
        raise ValueError("must be an address at which the load balancers can reach this machine")
    return str(address)


def node_name(value: object) -> str:
    """Read a node's name. That of a node with only IPv6 may be its address."""
    return node_address6(value) if string(value).count(":") > 1 else identifier(value)


def service_address(value: object) -> str:
    """Read an address that clients connect to, and return it in its shortest form."""
    address = _address(value) if isinstance(value, str) else None
    if address is None:
        raise ValueError('not an IP address; write e.g. "203.0.113.10" or "2001:db8::10"')
    if address.version == 6 and (address.ipv4_mapped or address.scope_id):
        raise ValueError("write an IPv6 address without a zone, and an IPv4 address without ::ffff:")
    if address.is_unspecified or address.is_multicast or address.is_loopback or address.is_link_local:
        raise ValueError("clients cannot connect to such an address through a load balancer")
    return str(address)
