"""Parses TOML into msgspec structures, and turns every failure into a one-line message for operators.

lb.toml and node.toml share this code.
"""

import ipaddress
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
import tomli
from msgspec import inspect

from gale.config.limits import DEPTH_MAX, TOO_DEEP, LimitError, limited_toml
from gale.config.text import decode, printable, toml_remedy
from gale.core.config.keys import duration, ipv4_address
from gale.core.text.names import NAME_PATTERN
from gale.core.text.redaction import redact_value
from gale.core.text.spelling import NONE_IS_CLOSE, UNKNOWN_KEY, unknown_key
from gale.errors import ConfigError
from gale.runtime.files import read_bounded

FILE_MAX_MIB = 8
_TOO_LONG = "a number has more than 64 bits"
_SHOWN_MAX = 200  # characters of a value in a message


class Duration(int):
    """A Duration is a number of milliseconds, which files write as text such as "500ms", "5s", "5m" or "1h"."""


class Size(int):
    """A Size is a number of bytes, which files write as text such as "500MB" or "2GB"."""

    def __str__(self) -> str:
        return f"{self // _SIZE_UNITS['MB']}MB"


_SIZE_UNITS = {"MB": 10**6, "GB": 10**9}


class IPv4Text(str):
    """An IPv4Text is an IPv4 address in dotted form."""


class WebAddress(str):
    """A WebAddress says where a program serves HTTP: "off", "loopback", "private", or a local IPv4 address."""


HostName = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?\Z", description='a host name, such as "lb.example.org"'
    ),
]
Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
Name = Annotated[
    str, msgspec.Meta(pattern=NAME_PATTERN, description="a name of up to 64 letters, digits and . _ -, in quotes")
]
SERVICES_MAX = 64
"""One node may name this many services."""

WEB_WORDS = ("off", "loopback", "private")
InterfaceName = Annotated[
    str,
    msgspec.Meta(min_length=1, max_length=15, description='an interface name of 1 to 15 characters, such as "eth0"'),
]


class Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Table is the base class of all tables in the files. It refuses unknown keys."""


JOIN_PORT = 5554


class TlsFiles(Table, frozen=True):
    """This is the table [tls], which names the PEM files of the authority, this program's certificate and its key."""

    ca: Path
    """This PEM file has the authority's [certificate](docs/SECURITY.md#certificates). Without the table `[tls]`, gale
    uses no TLS.
    """
    cert: Path
    """This PEM file has this machine's certificate."""
    key: Path
    """This PEM file has this machine's key."""

    @property
    def remedy(self) -> str:
        """Return how to replace an unusable certificate that the cluster has issued, or else an empty string."""
        return ""


def ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address. Raises ValueError, also for an address with a zone such as "%eth0".

    A zone has a meaning on one machine only, and may be of any length.
    """
    if "%" in text:
        raise ValueError(f"{text[:64]!r} has a zone, which means nothing on another machine: remove the part from % on")
    return ipaddress.ip_address(text)


def read(path: Path, into: type[Any], values: dict[str, Any] | None = None) -> Any:
    """Read a file into the structure `into`. `values` is its content, if that is parsed already. Raises ConfigError."""
    values = read_toml(path) if values is None else values
    try:
        return msgspec.convert(values, into, dec_hook=_decode)
    except msgspec.ValidationError as error:
        rule, _, key = str(error).partition(" - at `$.")
        raise ConfigError(_describe_error(path, into, key.rstrip("`"), values, rule)) from error


def read_toml(path: Path) -> dict[str, Any]:
    """Read and parse a TOML file. Raises ConfigError."""
    return parse_toml(path, read_text(path))


def read_text(path: Path) -> str:
    """Read a text file of limited size, in any supported encoding. Raises ConfigError."""
    try:
        return decode(read_bounded(path, FILE_MAX_MIB))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: not text: {error}") from error


def parse_toml(path: Path, text: str) -> dict[str, Any]:
    """Parse the text of a file. `path` names it in messages. Raises ConfigError."""
    try:
        values = tomli.loads(limited_toml(text))
    except tomli.TOMLDecodeError as error:
        raise ConfigError(": ".join(filter(None, (f"{path}: not TOML: {error}", toml_remedy(error))))) from error
    except LimitError as error:
        raise ConfigError(f"{path}: {error}") from error
    except ValueError as error:  # Python limits the number of digits in an integer.
        raise ConfigError(f"{path}: {_TOO_LONG}") from error
    _require_limits(path, values)
    return values


def _require_limits(path: Path, value: object, key_path: tuple[str | int, ...] = ()) -> None:
    """Raise ConfigError for nesting that is too deep, numbers that are too large, and NUL characters."""
    if len(key_path) > DEPTH_MAX:
        problem = TOO_DEEP
    elif isinstance(value, int) and value.bit_length() > 63:
        problem = _TOO_LONG
    elif isinstance(value, str) and "\0" in value:
        problem = "it has the character U+0000, which no name, path or command can have"
    else:
        if isinstance(value, dict | list):
            for part, inner in value.items() if isinstance(value, dict) else enumerate(value):
                _require_limits(path, inner, (*key_path, part))
        return
    key = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in key_path)[1:]
    raise ConfigError(f"{path}: {_shown(key)}: {problem}")


def _decode(kind: type[Any], value: Any) -> Any:
    """Convert a value to one of the types that msgspec does not know. Raises ValueError."""
    if kind is Duration:
        return Duration(duration(value))
    if kind is Size:
        match = re.fullmatch(r"([1-9][0-9]{0,5})(MB|GB)", value) if isinstance(value, str) else None
        if match is None:
            raise ValueError('not a size; write e.g. "500MB" or "2GB"')
        return Size(int(match[1]) * _SIZE_UNITS[match[2]])
    if kind is IPv4Text:
        return IPv4Text(ipv4_address(value))
    if kind is WebAddress:
        return WebAddress(_web_address(value))
    if kind is Path:
        if not isinstance(value, str) or not value:
            raise ValueError('not a path; write e.g. "/etc/gale/tls/ca.crt"')
        return Path(value)
    raise NotImplementedError(kind)


def _web_address(value: Any) -> str:
    if value in WEB_WORDS:
        return str(value)
    try:
        address = ipaddress.IPv4Address(value if isinstance(value, str) else "")
    except ValueError:
        address = ipaddress.IPv4Address(0)
    if address.is_unspecified or address.is_multicast:
        words = ", ".join(f'"{word}"' for word in WEB_WORDS)
        raise ValueError(f'must be {words}, or one IPv4 address of this machine, e.g. "192.168.1.2"')
    return str(address)


def _describe_error(path: Path, root: type[Any], key: str, values: Any, rule: str) -> str:
    """Reword an error of msgspec as "FILE: KEY = VALUE: RULE". An unknown or missing key is named by its full path."""
    named = re.fullmatch(r"Object (contains unknown|missing required) field `(.*)`", rule, re.DOTALL)
    if named:
        full = ".".join(part for part in (key, named[2]) if part)
        if "missing" in named[1]:
            return f"{path}: {_shown(full)}: missing"
        rule = unknown_key(named[2], keys_in(type_at(root, key)))
        return f"{path}: {_shown(full)}: {suggest_table(root, named[2], rule)}"
    value = values
    for part in re.findall(r"[^.\[\]]+", key):
        value = value[int(part)] if isinstance(value, list) else value.get(part, value)
    if key.isidentifier() and isinstance(value, dict) and rule.startswith("Expected `array"):
        return f"{path}: [{key}]: write [[{key}]], with two brackets, above each {key.replace('_', ' ')}"
    if key.isidentifier() and isinstance(value, list) and rule.startswith("Expected `object"):
        return f"{path}: [[{key}]]: there is only one: write [{key}], with single brackets"
    if rule.startswith(("Expected `", "Invalid ")):  # These are msgspec's own rules. The others come from _decode.
        rule = f"must be {expected(type_at(root, key))}"
        if isinstance(value, str) and re.fullmatch("[0-9]+|true|false", value) and "quotes" not in rule:
            rule += ", without quotes"
    return f"{path}: {key} = {_as_toml(key, value)}: {_shown(rule[:1].lower() + rule[1:])}"


def suggest_table(root: type[Any], name: str, rule: str) -> str:
    """Improve the rule for an unknown key that resembles none of its table, if exactly one other table has the key.

    This often happens when a line is added to the end of a file."""
    if rule.startswith(NONE_IS_CLOSE) and len(homes := tables_with(root, name)) == 1:
        return f"{UNKNOWN_KEY}: did you mean {name} in [{homes[0]}]?"
    return rule


def expand_address_entries(tables: dict[str, Any], table: str, host_key: str = "ip") -> dict[str, Any]:
    """Return the file with each plain "HOST" or "HOST:PORT" among a table's `addresses` written as an inline table.

    `host_key` is the key for a host that is no IPv4 address."""

    def entry(written: object) -> object:
        if not isinstance(written, str):
            return written
        match = re.fullmatch(r"([^:]*):([0-9]{1,9})", written)
        host, port = (match[1], {"port": int(match[2])}) if match else (written, {})
        return {host_key if re.fullmatch(r"[\w.-]*[A-Za-z][\w.-]*", host) else "ip": host, **port}

    inner = tables.get(table)
    if not isinstance(inner, dict) or not isinstance(inner.get("addresses"), list):
        return tables
    return {**tables, table: {**inner, "addresses": list(map(entry, inner["addresses"]))}}


def refuse_unless(condition: bool, path: Path, key: str, value: object, rule: str) -> None:
    """Raise a ConfigError that names the file, the key, its value and the rule, unless the condition is true."""
    if not condition:
        raise ConfigError(f"{path}: {key} = {_as_toml(key, value)}: {rule}")


def _as_toml(key: str, value: object) -> str:
    value = redact_value(key, value)
    text = msgspec.json.encode(value, enc_hook=lambda own: str(own) if isinstance(own, str) else int(own)).decode()
    return _shown(text)


def _shown(text: str) -> str:
    return printable(text[:_SHOWN_MAX]) + ("…" if len(text) > _SHOWN_MAX else "")


def type_at(root: type[Any], key: str) -> inspect.Type:
    """Return the type of a key such as "load_balancer_quorum.addresses[0].port". An empty key is the whole file."""
    kind = inspect.type_info(root)
    for part in re.findall(r"[^.\[\]]+", key):
        for alternative in _alternatives(kind):
            if isinstance(alternative, inspect.StructType):
                kind = next((field.type for field in alternative.fields if field.name == part), kind)
            elif isinstance(alternative, inspect.VarTupleType):
                kind = alternative.item_type
    return kind


def keys_in(kind: inspect.Type) -> list[str]:
    """Return the keys of a table."""
    return [
        field.name
        for alternative in _alternatives(kind)
        if isinstance(alternative, inspect.StructType)
        for field in alternative.fields
    ]


def tables_with(root: type[Any], name: str) -> list[str]:
    """Return the tables of a file that have a key of this name."""
    return [table for table in keys_in(inspect.type_info(root)) if name in keys_in(type_at(root, table))]


def expected(kind: inspect.Type) -> str:
    """Say what a value of this type looks like, such as "a whole number from 1 to 65535"."""
    match kind:
        case inspect.Metadata(type=inner, extra_json_schema=about):
            return str((about or {}).get("description") or expected(inner))
        case inspect.UnionType():
            return ", or ".join(
                expected(alternative) for alternative in kind.types if not isinstance(alternative, inspect.NoneType)
            )
        case inspect.IntType(ge=minimum, le=maximum):
            return "a whole number" if minimum is None else f"a whole number from {minimum} to {maximum}"
        case inspect.BoolType():
            return "true or false"
        case inspect.StrType(min_length=minimum):
            return "text in quotes, and not empty" if minimum else "text, in quotes"
        case inspect.VarTupleType(min_length=minimum, max_length=maximum):
            return f"a list of {minimum or 0} to {maximum} entries, in [ and ]" if maximum else "a list, in [ and ]"
        case inspect.StructType() | inspect.DictType():
            return f"a table, such as {{ {next(iter(keys_in(kind)), 'key')} = … }}"
    return "text, in quotes"  # These are the types that `_decode` converts.


def _alternatives(kind: inspect.Type) -> Iterator[inspect.Type]:
    if isinstance(kind, inspect.Metadata):
        yield from _alternatives(kind.type)
    elif isinstance(kind, inspect.UnionType):
        for alternative in kind.types:
            yield from _alternatives(alternative)
    else:
        yield kind
