"""Encodes the verdicts that a load balancer has reached without a quorum, for the log and for the file `verdicts`.

The file has the magic and version (8 bytes), a little-endian CRC-32 of the rest, and a StoredVerdicts of state.proto.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import replace

from gale.codec.fields import from_message, to_message
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import REPORT_BYTES_MAX, ReportVerdicts
from gale.rpc.v1 import state_pb2 as pb

VERSION = 1
MAGIC = b"galevrd" + bytes([VERSION])
ITEMS_MAX = 200  # A longer report is divided without measuring it.


def entries(report: ReportVerdicts) -> Iterator[ReportVerdicts]:
    """Divide a report into parts that fit into the log. What fits into none is left to the ordinary votes."""
    lists: dict[str, Iterable[object]] = {"gone": report.gone, "nodes": report.nodes, "answers": report.answers.items()}
    lists |= {"choices": report.choices.items(), "tables": report.tables.items(), "events": report.events}
    items = [(name, item) for name, values in lists.items() for item in values]
    if 0 < len(items) <= ITEMS_MAX and _message(report).ByteSize() <= REPORT_BYTES_MAX:
        yield report
    elif middle := len(items) // 2:
        for half in (items[:middle], items[middle:]):
            part = {name: type(getattr(report, name))(item for kind, item in half if kind == name) for name in lists}
            yield from entries(replace(report, **part))


def _message(report: ReportVerdicts) -> pb.ReportVerdicts:
    return to_message(report, pb.ReportVerdicts, time_ms=None)


def encode_verdicts(report: ReportVerdicts, base: ClusterState) -> bytes:
    stored = pb.StoredVerdicts(
        birth=base.birth, last_event=base.last_event, time_ms=report.time_ms, report=_message(report)
    )
    body = stored.SerializeToString(deterministic=True)
    return MAGIC + zlib.crc32(body).to_bytes(4, "little") + body


def decode_verdicts(content: bytes, committed: ClusterState) -> ReportVerdicts | None:
    """Return the stored report, or None if the committed state is newer. Raises ValueError for damage."""
    magic, crc, body = content[:8], content[8:12], content[12:]
    if magic != MAGIC or crc != zlib.crc32(body).to_bytes(4, "little"):
        raise ValueError(f"it is damaged, or does not have version {VERSION} of the format")
    stored = pb.StoredVerdicts.FromString(body)
    is_current = stored.birth == committed.birth and stored.last_event >= committed.last_event
    return from_message(ReportVerdicts, stored.report, time_ms=stored.time_ms) if is_current else None
