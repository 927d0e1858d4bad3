"""Converts dataclasses to protobuf messages and back, by matching the names of their fields."""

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
    """Convert a dataclass to a message.

    `overrides` has the fields that the caller converts or adds itself. An override of None leaves the field out.
    """
    write, _ = _converters(value.__class__, message.DESCRIPTOR, tuple(overrides))
    return message(**write(value), **{name: override for name, override in overrides.items() if override is not None})


def from_message(kind: type[T], message: Message, **overrides: Any) -> T:
    """Convert a message to a dataclass. `overrides` has the fields that the caller supplies itself."""
    _, read = _converters(kind, message.DESCRIPTOR, tuple(overrides))  # type: ignore[arg-type]
    return kind(**read(message), **overrides)


@cache
def _converters(kind: type, descriptor: Any, overrides: tuple[str, ...] = ()) -> tuple[_Convert, _Convert]:
    """Build the pair of functions that write and read one dataclass.

    Both return keyword arguments: the first for the message's constructor, and the second for that of the dataclass.
    """
    hints = get_type_hints(kind)
    writers, inline, readers = [], [], []
    for field in (field for field in fields(kind) if field.name not in overrides):
        name, hint = field.name, hints[field.name]
        # Its fields are inlined into the same message.
        if name not in descriptor.fields_by_name and is_dataclass(hint):
            write, read = _value(hint, descriptor)
            inline.append((name, write))
        else:
            write, read = _field(field, hint, descriptor.fields_by_name[name].message_type)
            writers.append((name, write))
        readers.append((name, read))

    def written(value: object) -> dict[str, Any]:
        arguments = {
            name: write(field_value) for name, write in writers if (field_value := getattr(value, name)) is not None
        }
        for name, write in inline:
            arguments.update(write(getattr(value, name)))
        return arguments

    return written, lambda message: {name: read(message) for name, read in readers}


def _field(field: Any, hint: Any, descriptor: Any) -> tuple[_Convert, _Convert]:
    """Return a function that converts the field's value for a message, and one that reads it from a message."""
    get, default = attrgetter(field.name), field.default
    if isinstance(hint, UnionType):
        write, read = _value(get_args(hint)[0], descriptor)
        return write, lambda message: read(get(message)) if message.HasField(field.name) else None
    if "key" in field.metadata and isinstance(default, str):  # A version that does not know the key leaves it empty.
        omitted = default if field.metadata["key"].since else ""
        return lambda text: "" if text == omitted else text, lambda message: get(message) or default
    write, read = _value(hint, descriptor)
    return write, get if hint in (int, str, bool, bytes) else lambda message: read(get(message))


def _value(hint: Any, descriptor: Any) -> tuple[_Convert, _Convert]:
    """Return the functions that convert a value of this type for a message, and back."""
    if get_origin(hint) is tuple:
        write, read = _value(get_args(hint)[0], descriptor)
        return lambda values: list(map(write, values)), lambda values: tuple(map(read, values))
    if get_origin(hint) is Mapping:
        write, read = _value(get_args(hint)[1], descriptor.fields_by_name["value"].message_type)
        return (
            lambda values: {key: write(value) for key, value in values.items()},
            lambda values: {key: read(values[key]) for key in sorted(values)},
        )
    if descriptor is not None:
        write, read = _converters(hint, descriptor)
        return write, lambda message: hint(**read(message))
    return str if issubclass(hint, Enum) and not issubclass(hint, int) else hint, hint
