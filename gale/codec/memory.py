"""Estimates the memory that protobuf messages would take as Python objects, without decoding them.

An empty message has two bytes, which compress to almost nothing, and can become an object of a kilobyte.
"""

from functools import cache
from typing import Any

_OBJECT_BYTES, _FIELD_BYTES, _NUMBER_BYTES = 56, 8, 32
_VARINT, _LENGTH = 0, 2  # These are wire types.
_FIXED_BYTES = {1: 8, 5: 4}


class MemoryEstimate:
    """A MemoryEstimate adds up messages of one type, which must not contain itself."""

    def __init__(self, descriptor: Any, mebibytes_max: int) -> None:
        self._descriptor, self._mebibytes_max = descriptor, mebibytes_max
        self._bytes_left = mebibytes_max << 20

    def add(self, encoded: bytes) -> None:
        """Count one message. Raises ValueError if it is malformed, or if the sum exceeds the limit."""
        try:
            self._add(self._descriptor, encoded)
        except LookupError:
            raise ValueError("a record is malformed") from None

    def _add(self, descriptor: Any, encoded: bytes) -> None:
        self._bytes_left -= _empty_bytes(descriptor)
        position = 0
        while position < len(encoded) and self._bytes_left >= 0:
            tag, position = _varint(encoded, position)
            if tag & 7 != _LENGTH:
                position = _varint(encoded, position)[1] if tag & 7 == _VARINT else position + _FIXED_BYTES[tag & 7]
                self._bytes_left -= _NUMBER_BYTES
                continue
            length, position = _varint(encoded, position)
            field = descriptor.fields_by_number.get(tag >> 3)
            if field and field.message_type:
                self._add(field.message_type, encoded[position : position + length])
            else:
                has_numbers = field and field.type not in (field.TYPE_STRING, field.TYPE_BYTES)
                self._bytes_left -= _OBJECT_BYTES + length * (_NUMBER_BYTES if has_numbers else 1)
            position += length
        if self._bytes_left < 0:
            raise ValueError(f"it would be larger than {self._mebibytes_max} MiB in memory")


@cache
def _empty_bytes(descriptor: Any) -> int:
    return _OBJECT_BYTES + sum(_OBJECT_BYTES if field.message_type else _FIELD_BYTES for field in descriptor.fields)


def _varint(encoded: bytes, position: int) -> tuple[int, int]:
    """Return the number at this position, and the position after it. Raises IndexError."""
    value = shift = 0
    while (byte := encoded[position]) & 0x80 and shift < 64:
        value |= (byte & 0x7F) << shift
        position, shift = position + 1, shift + 7
    return value | byte << shift, position + 1
