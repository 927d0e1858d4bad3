"""Converts dataclasses to protobuf messages and back, by the names of their fields."""

from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from operator import attrgetter
from types import UnionType
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.message import Message

T = TypeVar("T")
M = TypeVar("M", bound=Message)
_Convert = Callable[[Any], Any]


def to_message(value: Any, message: type[M], **overrides: Any) -> M:
    """`overrides`: fields that the caller converts or adds. One that is None is left out."""
    write, _ = _converters(value.__class__, message.DESCRIPTOR, tuple(overrides))
    return message(**write(value), **{name: each for name, each in overrides.items() if each is not None})


def from_message(kind: type[T], message: Message, **overrides: Any) -> T:
    _, read = _converters(kind, message.DESCRIPTOR, tuple(overrides))  # type: ignore[arg-type]
    return kind(**read(message), **overrides)


@cache
def _converters(kind: type, descriptor: Any, overrides: tuple[str, ...] = ()) -> tuple[_Convert, _Convert]:
    """Both give keyword arguments: the first for the message, the second for the dataclass."""
    hints, writers, inline, readers = get_type_hints(kind), [], [], []
    for field in (field for field in fields(kind) if field.name not in overrides):
        name, hint = field.name, hints[field.name]
        if name not in descriptor.fields_by_name and is_dataclass(hint):  # its fields stand in the same message
            write, read = _value(hint, descriptor)
            inline.append((name, write))
        else:
            write, read = _field(field, hint, descriptor.fields_by_name[name].message_type)
            writers.append((name, write))
        readers.append((name, read))

    def written(value: object) -> dict[str, Any]:
        found = {name: write(each) for name, write in writers if (each := getattr(value, name)) is not None}
        for name, write in inline:
            found.update(write(getattr(value, name)))
        return found

    return written, lambda message: {name: read(message) for name, read in readers}


def _field(field: Any, hint: Any, descriptor: Any) -> tuple[_Convert, _Convert]:
    """How to write the field's value, and how to read it from its message."""
    get, default = attrgetter(field.name), field.default
    if isinstance(hint, UnionType):
        write, read = _value(get_args(hint)[0], descriptor)
        return write, lambda message: read(get(message)) if message.HasField(field.name) else None
    if "key" in field.metadata and isinstance(default, str):  # a version that lacks the key leaves it empty
        unsaid = default if field.metadata["key"].since else ""
        return lambda text: "" if text == unsaid else text, lambda message: get(message) or default
    write, read = _value(hint, descriptor)
    return write, get if hint in (int, str, bool, bytes) else lambda message: read(get(message))


def _value(hint: Any, descriptor: Any) -> tuple[_Convert, _Convert]:
    if get_origin(hint) is tuple:
        write, read = _value(get_args(hint)[0], descriptor)
        return lambda values: list(map(write, values)), lambda values: tuple(map(read, values))
    if get_origin(hint) is Mapping:
        write, read = _value(get_args(hint)[1], descriptor.fields_by_name["value"].message_type)
        return (
            lambda values: {key: write(each) for key, each in values.items()},
            lambda values: {key: read(values[key]) for key in sorted(values)},
        )
    if descriptor is not None:
        write, read = _converters(hint, descriptor)
        return write, lambda message: hint(**read(message))
    return str if issubclass(hint, Enum) else hint, hint
