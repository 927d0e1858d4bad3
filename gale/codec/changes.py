"""Cuts a change of the configuration into parts that fit into an entry of the log."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from gale.codec.fields import to_message
from gale.core.log_limits import ENTRY_MAX
from gale.core.services.change import LISTS, Change, split_services
from gale.core.services.keys import require
from gale.core.shared_config import label
from gale.rpc.v1 import state_pb2 as pb

PART_BYTES = ENTRY_MAX - 2_048  # the rest is for the command around it, with who and why


def parts(change: Change, limited: bool = True) -> Iterator[Change]:
    """At least one. Raises InvalidKeyError for an entry that is larger than a part, if that is `limited`."""
    lists: dict[str, Any] = dict.fromkeys(LISTS, ())
    room = PART_BYTES
    for name in LISTS:
        for entry in split_services(change.services) if name == "services" else getattr(change, name):
            if isinstance(entry, str):
                called, size = entry, len(entry.encode())
            else:
                called, size = label(entry), to_message(entry, getattr(pb, type(entry).__name__)).ByteSize()
            rule = f"comes to {size} bytes in the replicated log, where {PART_BYTES} fit: divide it"
            require(size <= PART_BYTES or not limited, called, None, rule)
            if size > room:
                yield replace(change, **lists)
                lists, room = dict.fromkeys(LISTS, ()), PART_BYTES
            lists[name] += (entry,)
            room -= size + 3
    yield replace(change, **lists)
