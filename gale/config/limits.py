"""Refuses TOML, JSON and YAML that is too deep or has too many parts, before a parser builds it in memory.

A limit on the size is not enough, because two bytes of input can cost a parser a kilobyte. These functions leave
errors of syntax to the parser. docs/reference/limits.md lists the limits, and tests/unit/worst_inputs.py tries them.
"""

import re
from array import array
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, AnyStr

import msgspec

DEPTH_MAX = 16
DOCUMENT_DEPTH_MAX = 32  # This is for JSON and YAML, where messages wrap the tables of a file.
CONTAINERS_MAX = 1_000_000  # A valid configuration needs more than 8 MiB for so many tables and arrays.
TABLE_NAMES_MAX = 10_000  # tomli needs a kilobyte for each. All tables [[service]] have the same name.
VALUES_MAX = 2_500_000  # Keys count too. A full list of bans has about half as many.
WORD_MAX = 10_000  # tomli needs over 100 bytes for each digit of a number.
YAML_COLONS_MAX = 1_000  # YAML reads 1:2:3 as a number in base 60, which takes quadratic time.
YAML_VALUE_CHARACTERS = 100  # A longer text counts as several values, because aliases can repeat it.
TOO_DEEP = f"tables and arrays are nested more than {DEPTH_MAX} deep"
_DOCUMENT_TOO_DEEP = f"it is nested more than {DOCUMENT_DEPTH_MAX} deep"
_TOO_MANY_CONTAINERS = f"it has more than {CONTAINERS_MAX} tables and arrays"

_TOML_TOKEN = re.compile(
    r"""#.*|(?s:"{3}.*?(?:"{3,5}|\Z)|'{3}.*?(?:'{3,5}|\Z))"""
    r"""|(?P<part>(?P<word>[\w-]+)|"[^"\n]*"?|'[^'\n]*'?)[ \t]*(?:(?P<dot>\.)|(?P<assigned>=[ \t]*(?=[\[{])))?"""
    r"|(?P<open>[\[{])|(?P<close>[\]}])"
)
_JSON_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NO_BRACKETS = bytes(set(range(256)) - set(b"[{]}"))


class LimitError(msgspec.DecodeError, ValueError):
    """The input exceeds a limit. Code that handles a parser's own errors handles this one too."""


def limited_toml(text: str) -> str:
    """Return the text if it is safe to parse. Raises LimitError, which names the line."""
    # Without these two escapes, each string ends at the next quotation mark.
    plain = text.replace("\\\\", "\0\1").replace('\\"', "\0\2")
    names = set[tuple[str, ...]]()
    table: tuple[str, ...] = ()
    key: tuple[str, ...] = ()
    depth = containers = values = 0
    in_header, previous = False, None
    for token in _TOML_TOKEN.finditer(plain):
        kind, problem = token.lastgroup, ""
        if kind == "open":
            if not depth:
                in_header = previous != "assigned"
            depth += 1
            containers += 1
        elif kind == "close":
            depth = max(0, depth - 1)
            if in_header:
                table, in_header = key, False
        elif kind:
            key = (*key, token["part"]) if previous == "dot" else (token["part"],)
            values += 1
            containers += kind == "dot"
            if in_header or kind != "part":
                names.add(key if in_header else table + key)
            if len(token["word"] or "") > WORD_MAX:
                problem = f"a number or key has more than {WORD_MAX} characters"
        previous = kind
        if depth > DEPTH_MAX or len(key) > DEPTH_MAX:
            problem = TOO_DEEP
        elif containers > CONTAINERS_MAX:
            problem = _TOO_MANY_CONTAINERS
        elif values > VALUES_MAX:
            problem = f"it has more than {VALUES_MAX} keys and values"
        elif len(names) > TABLE_NAMES_MAX:
            problem = f"its tables and arrays have more than {TABLE_NAMES_MAX} different names"
        if problem:
            line = plain.count("\n", 0, token.start()) + 1
            raise LimitError(f"line {line}: {problem}")
    return text


def limited_json(text: AnyStr, values_max: int = VALUES_MAX) -> AnyStr:
    """Return the text, which must be UTF-8 if it is bytes, if it is safe to parse. Raises LimitError."""
    data = text.encode(errors="replace") if isinstance(text, str) else text
    data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Each piece is a bounded amount of work and memory, and other threads can run between two of them.
    depth = containers = separators = in_string = 0
    for start in range(0, len(data), 1 << 16):
        parts = data[start : start + (1 << 16)].split(b'"')
        structure = b"".join(parts[in_string::2])
        in_string = (in_string + len(parts) - 1) % 2
        steps = structure.translate(_JSON_STEPS, _NO_BRACKETS)
        depths = list(accumulate(array("b", steps), initial=depth))
        depth = depths[-1]
        containers += steps.count(1)
        separators += structure.count(b",") + structure.count(b":")
        if max(depths) > DOCUMENT_DEPTH_MAX:
            raise LimitError(_DOCUMENT_TOO_DEEP)
        if containers > CONTAINERS_MAX:
            raise LimitError(_TOO_MANY_CONTAINERS)
        if containers + separators > values_max:
            raise LimitError(f"it has more than {values_max} keys and values")
    return text


@dataclass(slots=True)
class _YamlNode:
    """A _YamlNode is a value with the size and the depth that it has once its aliases are written out."""

    anchor: str | None
    value: Any = field(default_factory=list)
    size: int = 1
    depth: int = 0


def load_yaml_as_text(text: str, values_max: int = VALUES_MAX) -> Any:
    """Parse one YAML document, and leave every scalar as text. Raises ValueError, such as LimitError.

    PyYAML's own loaders need far more memory, and those in C crash on deep nesting.
    """
    import yaml  # slow to import, and most commands do not need it

    anchors: dict[str, _YamlNode] = {}
    unfinished = [_YamlNode(None)]
    values = containers = 0
    try:
        for event in yaml.parse(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader)):
            node = None
            if isinstance(event, yaml.ScalarEvent):
                if event.value.count(":") > YAML_COLONS_MAX:
                    raise LimitError(f"a value has more than {YAML_COLONS_MAX} colons")
                node = _YamlNode(event.anchor, event.value, 1 + len(event.value) // YAML_VALUE_CHARACTERS)
                values += node.size
            elif isinstance(event, yaml.AliasEvent):
                node = anchors[str(event.anchor)]
                values += node.size
            elif isinstance(event, yaml.CollectionStartEvent):
                unfinished.append(_YamlNode(event.anchor, depth=1))
                values += 1
                containers += 1
            elif isinstance(event, yaml.CollectionEndEvent):
                node = unfinished.pop()
                if isinstance(event, yaml.MappingEndEvent):
                    node.value = dict(zip(node.value[::2], node.value[1::2], strict=True))
            if node:
                parent = unfinished[-1]
                parent.value.append(node.value)
                parent.size += node.size
                parent.depth = max(parent.depth, node.depth + 1)
                if node.anchor:
                    anchors[node.anchor] = node
            if len(unfinished) - 1 + (node.depth if node else 0) > DOCUMENT_DEPTH_MAX:
                raise LimitError(_DOCUMENT_TOO_DEEP)
            if values > values_max:
                raise LimitError(f"it has more than {values_max} keys and values")
            if containers + len(anchors) > CONTAINERS_MAX:
                raise LimitError(_TOO_MANY_CONTAINERS)
    except (yaml.YAMLError, KeyError, TypeError):
        raise ValueError("it is not YAML") from None
    (document,) = unfinished[0].value
    return document
