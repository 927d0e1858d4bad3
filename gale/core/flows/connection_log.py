"""Defines the stored format of the connection log, and decides which of its records match a search.

A segment file begins with MAGIC, and continues with batches. A batch is a header, a JSON object with the names of its
services and nodes, and records exactly as the packet path has written them (bpf/flows/connection_log.h). Writing
therefore takes no work for each record, and a search skips a batch by its header.
"""

import json
import socket
import struct
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, Literal, NamedTuple

MAGIC = b"gale connection log, format 1\n"
RECORD = struct.Struct("<16s16sQQQQI4sHHHHHBBB3x")
"""This is struct connection_record. Its node and generation are read as one number, and its ports are big-endian."""
_HEADER = struct.Struct("<IIIQqqqqq")
"""A header has a CRC of the rest of the batch, the sizes of its names and records, and the fields of a Summary."""
BATCH_RECORDS = 1_024
BATCH_BYTES_MAX = 1 << 19
"""A batch has at most BATCH_RECORDS records, and is smaller than this even if each has names of its own."""
_CRC = 4  # bytes
_START, _END, _NODE, _LISTENER = 32, 40, 64, 80  # These are offsets in a record.
_MAPPED = 0xFFFF << 32  # An IPv4 address is stored as ::ffff:a.b.c.d.
_NS_PER_MS = 1_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

OPEN = "open"
ENDINGS = (
    # These are enum ending of bpf/flows/connection_log.h.
    OPEN,
    "client_closed",
    "server_closed",
    "client_reset",
    "server_reset",
    "idle_timeout",
    "evicted",
    "address_moved",
    "log_disabled",
    "member_lost",
    # These are the other values of Reason (flow_rules.py).
    "operator",
    "client_banned",
    "client_denied",
    "member_failed",
    "member_removed",
    "node_failed",
    "node_banned",
    "node_removed",
    "node_changed",
    "service_removed",
    "service_changed",
    "no_quorum",
    "backup_replaced",
)
"""A record stores the index of its ending, so a new one must be added at the end."""
ENDING_NUMBERS = {name: number for number, name in enumerate(ENDINGS)}


class Connection(NamedTuple):
    """A Connection is one decoded record. Its times are milliseconds since 1970, by its load balancer's clock."""

    start_ms: int
    duration_ms: int
    client: str
    client_port: int
    protocol: str
    service: str
    destination: str
    destination_port: int
    member: str  # the node's name, or else its address
    member_address: str
    member_port: int
    source_port: int  # the client's port as the member saw it
    bytes_in: int  # from the client to the member
    bytes_out: int
    ended_by: str
    resumed: bool  # It was already open at `start_ms`, and its earlier bytes are not counted.

    @property
    def start(self) -> str:
        """Return the start as RFC 3339 in UTC."""
        return (_EPOCH + timedelta(milliseconds=self.start_ms)).isoformat(timespec="milliseconds")


@dataclass(frozen=True, slots=True)
class Query:
    """A Query selects the connections that were open at any moment from `since_ms` to `until_ms`."""

    since_ms: int = 0
    until_ms: int = 1 << 62
    clients: IPv4Network | IPv6Network | None = None
    client_port: int = 0
    service: str = ""
    node: str = ""


class Summary(NamedTuple):
    """A Summary is what a search needs to know about a batch before it reads the records."""

    dropped: int  # This many records were lost between `previous_ms` and `written_ms`.
    previous_ms: int
    written_ms: int
    offset_ns: int  # Adding this to a record's time gives the nanoseconds since 1970.
    first_ms: int  # This is the earliest start of its connections.
    last_ms: int  # This is their latest end.

    def overlaps(self, query: Query) -> bool:
        return self.first_ms <= query.until_ms and self.last_ms >= query.since_ms


@dataclass
class SearchResult:
    """A SearchResult is one load balancer's answer to a Query, with everything that may be missing from it."""

    connections: list[Connection] = field(default_factory=list)
    more: bool = False  # More connections match than the limit allows.
    dropped: int = 0  # This many records were lost before the end of the query, the last of them at `dropped_ms`.
    dropped_ms: int = 0
    deleted_before_ms: int = 0  # The size limit has removed the connections that ended before this time.
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Batch:
    """A Batch is a block of raw records, with the names of their listeners' services and of their nodes."""

    records: bytes
    services: Mapping[int, str]
    nodes: Mapping[int, str]
    offset_ns: int
    # These are the addresses of the nodes with only IPv6, for which a record has no room.
    addresses6: Mapping[int, str] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.records) // RECORD.size

    @property
    def first_ms(self) -> int:
        """Return the earliest start of its connections."""
        return self._ms(min(_column(self.records, _START, "Q"), default=0))

    def encoded(self, previous_ms: int, written_ms: int, dropped: int) -> bytes:
        """Return the batch as it is stored."""
        tables = {"services": self.services, "nodes": self.nodes} | (
            {"addresses6": self.addresses6} if self.addresses6 else {}
        )
        names = json.dumps(tables, separators=(",", ":")).encode()
        last_ms = self._ms(max(_column(self.records, _END, "Q"), default=0))
        summary = Summary(dropped, previous_ms, written_ms, self.offset_ns, self.first_ms, last_ms)
        checked = _HEADER.pack(0, len(names), len(self.records), *summary)[_CRC:] + names + self.records
        return zlib.crc32(checked).to_bytes(_CRC, "little") + checked

    def matching(self, query: Query, now_ms: int = 0) -> Iterator[tuple[tuple[object, ...], Connection]]:
        """Yield each connection that the query selects, after a key that is equal for all copies of its record.

        A TCP connection that is still open lasts until `now_ms`.
        """
        if query.service and query.service not in self.services.values():
            return
        lowest, highest = _address_bounds(query.clients)
        if lowest == highest and lowest not in self.records:
            return
        port = socket.htons(query.client_port)
        for record in RECORD.iter_unpack(self.records):
            client, _, start_ns, end_ns, _, _, node, _, client_port, _, _, _, listener, protocol, ending, _ = record
            if not lowest <= client <= highest or port not in (0, client_port):
                continue
            start_ms, end_ms = self._ms(start_ns), self._ms(end_ns)
            if not ending and protocol == socket.IPPROTO_TCP:
                end_ms = max(end_ms, now_ms)
            if start_ms > query.until_ms or end_ms < query.since_ms:
                continue
            if query.service in ("", self.services.get(listener)) and query.node in ("", self.nodes.get(node)):
                yield (start_ns, client, client_port, listener), self._decoded(record, start_ms, end_ms)

    def _ms(self, time_ns: int) -> int:
        return (time_ns + self.offset_ns) // _NS_PER_MS

    def _decoded(self, record: tuple[Any, ...], start_ms: int, end_ms: int) -> Connection:
        client, address, _, _, bytes_in, bytes_out, node, node_address, *ports = record[:12]
        listener, protocol, ending, resumed = record[12:]
        client_port, port, node_port, source_port = map(socket.ntohs, ports)
        ipv4 = IPv4Address(node_address)  # A multicast address stands in for a node with only IPv6.
        member_address = self.addresses6.get(node, "") if ipv4.is_multicast else str(ipv4)
        return Connection(
            start_ms=start_ms,
            duration_ms=end_ms - start_ms,
            client=_address_text(client),
            client_port=client_port,
            protocol="tcp" if protocol == socket.IPPROTO_TCP else "udp",
            service=self.services.get(listener, ""),
            destination=_address_text(address),
            destination_port=port,
            member=self.nodes.get(node) or member_address,
            member_address=member_address,
            member_port=node_port,
            source_port=source_port,
            bytes_in=bytes_in,
            bytes_out=bytes_out,
            ended_by=ENDINGS[ending] if ending < len(ENDINGS) else f"unknown_{ending}",
            resumed=bool(resumed),
        )


def listeners_in(records: bytes) -> set[int]:
    """Return the numbers of the listeners that these records refer to."""
    return set(_column(records, _LISTENER, "H"))


def nodes_in(records: bytes) -> set[int]:
    """Return the nodes that these records refer to. Each is its generation << 16 | its number."""
    return set(_column(records, _NODE, "I"))


def stored_batches(segment: bytes) -> Iterator[tuple[Summary, memoryview]]:
    """Yield the summary and the bytes of each batch of a segment. Raises ValueError at the first damaged one.

    An incomplete batch at the end is ignored, because it may be being written.
    """
    if not segment.startswith(MAGIC) and not MAGIC.startswith(segment):
        raise ValueError("it does not have format 1, which this version of gale reads")
    offset = len(MAGIC)
    while offset + _HEADER.size <= len(segment):
        crc, names_size, records_size, *summary = _HEADER.unpack_from(segment, offset)
        end = offset + _HEADER.size + names_size + records_size
        if end > len(segment) and names_size + records_size <= BATCH_BYTES_MAX:
            return
        stored = memoryview(segment)[offset:end]
        if zlib.crc32(stored[_CRC:]) != crc:
            raise ValueError(f"it is damaged from byte {offset} on")
        yield Summary(*summary), stored
        offset = end


def decoded_batch(stored: memoryview) -> Batch:
    """Decode one of the batches that `stored_batches` has yielded."""
    _, names_size, _, *summary = _HEADER.unpack_from(stored)
    records_offset = _HEADER.size + names_size
    names = json.loads(bytes(stored[_HEADER.size : records_offset]))
    services = {int(number): name for number, name in names["services"].items()}
    nodes = {int(number): name for number, name in names["nodes"].items()}
    addresses6 = {int(number): address for number, address in names.get("addresses6", {}).items()}
    return Batch(bytes(stored[records_offset:]), services, nodes, Summary(*summary).offset_ns, addresses6)


def _column(records: bytes, offset: int, code: Literal["H", "I", "Q"]) -> memoryview:
    """Return the field at this offset of every record."""
    size = struct.calcsize(code)
    return memoryview(records).cast(code)[offset // size :: RECORD.size // size]


def _address_bounds(clients: IPv4Network | IPv6Network | None) -> tuple[bytes, bytes]:
    """Return the lowest and the highest address of a network, as records store them."""
    if clients is None:
        return bytes(16), b"\xff" * 16
    prefix = _MAPPED if clients.version == 4 else 0
    return (prefix | int(clients.network_address)).to_bytes(16), (prefix | int(clients.broadcast_address)).to_bytes(16)


def _address_text(stored: bytes) -> str:
    address = IPv6Address(stored)
    return str(address.ipv4_mapped or address)
