"""Converts protobuf messages to dictionaries, for `-o json`.

Every field is present, and an unset optional field is None. Unlike in protobuf's own JSON, 64-bit numbers stay numbers.
"""

from typing import Any

from google.protobuf.message import Message


def to_dict(message: Message) -> dict[str, Any]:
    """Convert a message. The page token is left out, because gale-ctl always asks for whole responses."""
    fields = (field for field in message.DESCRIPTOR.fields if field.name != "next_page_token")
    return {field.name: _field(message, field) for field in fields}


def parts_to_dicts(answer: Any) -> list[dict[str, Any]]:
    """Convert a response that has one part for each load balancer into a list of those parts."""
    return [to_dict(part) for part in answer.load_balancers]


def _field(message: Message, field: Any) -> Any:
    value = getattr(message, field.name)
    kind = field.message_type
    if kind and kind.GetOptions().map_entry:
        return {key: _value(value[key]) for key in sorted(value)}
    if field.is_repeated:
        return [_value(item) for item in value]
    if field.has_presence and not message.HasField(field.name):
        return None
    return _value(value)


def _value(value: Any) -> Any:
    return to_dict(value) if isinstance(value, Message) else value
