"""Hides digests of secrets and clients' addresses in all that the API and the status page show to non-operators.

This happens to the finished response, so it covers new fields, stored texts, and the parts that other load balancers
have contributed, whatever their version.
"""

from secrets import token_bytes
from typing import Any

from gale.core.steps import Steps
from gale.core.text.redaction import CLIENT_LISTS, REDACTED, conceal

_KEY = token_bytes(32)
"""Not every cluster has a shared secret. So only hashes from one run of one load balancer can be compared."""


def conceal_message(message: Any, with_clients: bool) -> Steps[None]:
    """Change a protobuf message in place. A hidden list keeps one entry, so that it does not look empty."""
    for field, value in message.ListFields():
        name = field.name
        if not with_clients and name in (*CLIENT_LISTS, "clients") and field.type == field.TYPE_STRING:
            value[:] = [REDACTED] * (name in CLIENT_LISTS)
        elif isinstance(value, str):
            setattr(message, name, conceal(name, value, _KEY, with_clients))
        elif field.is_repeated and field.type in (field.TYPE_STRING, field.TYPE_MESSAGE):
            for index in list(value) if hasattr(value, "keys") else range(len(value)):
                if isinstance(item := value[index], str):
                    value[index] = conceal(f"{name} {index}", item, _KEY, with_clients)
                elif hasattr(item, "ListFields"):
                    yield from conceal_message(item, with_clients)
                yield
        elif field.type == field.TYPE_MESSAGE:
            yield from conceal_message(value, with_clients)


def concealed_data(data: Any, with_clients: bool, name: str = "") -> Any:
    """Return a copy of a text, or of data for JSON."""
    if isinstance(data, dict):
        return {key: concealed_data(value, with_clients, key) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [concealed_data(item, with_clients, name) for item in data]
    return conceal(name, data, _KEY, with_clients) if isinstance(data, str) else data
