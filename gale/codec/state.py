"""Encodes the parts of the state as protobuf (proto/gale/v1/state.proto). Decoders raise ValueError."""

import sys
from array import array

from gale.codec.fields import from_message, to_message
from gale.core import state as s
from gale.core.slots import SlotTable
from gale.rpc.v1 import state_pb2 as pb

Entry = tuple[bytes, int, int]


class StateAssembler:
    """A state that is being put together again, record by record, the head first."""

    def __init__(self) -> None:
        self._head: pb.SnapshotHead | None = None
        self._load_balancers: dict[str, s.LoadBalancer] = {}
        self._nodes: dict[str, s.Node] = {}
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._tables: dict[str, SlotTable] = {}
        self._transitions: list[s.Transition] = []

    def take(self, record: pb.SnapshotRecord) -> None:
        kind = record.WhichOneof("kind")
        if (kind == "head") != (self._head is None):
            raise ValueError("the head of a snapshot comes first, and once")
        match kind:
            case "head":
                self._head = record.head
            case "load_balancer":
                self._load_balancers[record.load_balancer.address] = from_message(s.LoadBalancer, record.load_balancer)
            case "nodes":
                for message in record.nodes.nodes:
                    self._take_node(from_message(s.Node, message))
            case "table":
                self._tables[record.table.service] = table_from(record.table)
            case "transitions":
                self._transitions.extend(from_message(s.Transition, each) for each in record.transitions.transitions)
            case _:
                raise ValueError("a record of an unknown kind: is another load balancer newer than this one?")

    def whole(self) -> tuple[s.ClusterState, Entry, Entry]:
        head = self._head
        if head is None:
            raise ValueError("a snapshot without a head")
        state = s.ClusterState(
            clock_ms=head.clock_ms,
            generation=head.generation,
            reference=from_message(s.Reference, head.reference) if head.HasField("reference") else None,
            load_balancers=self._load_balancers,
            nodes=self._nodes,
            addresses=self._addresses,
            tables=self._tables,
            transitions=tuple(self._transitions),
            leader=head.leader,
            members=tuple(head.members),
            proposers={proposer.name: (proposer.epoch, proposer.sequence) for proposer in head.proposers},
            forgotten_epoch=head.forgotten_epoch,
            floating={message.address: from_message(s.Floating, message) for message in head.floating},
            drained=frozenset(head.drained),
            secret=head.secret,
            mesh={each.node: s.MeshNode(each.key, each.address, each.next_key) for each in head.mesh},
            birth=head.birth,
        )
        return state, _entry_from(head.before_last), _entry_from(head.last)

    def _take_node(self, node: s.Node) -> None:
        name = node.info.id
        self._nodes[name] = node
        for address in node.info.addresses:
            self._addresses[address] = tuple(sorted((*self._addresses.get(address, ()), name)))


def head_to(state: s.ClusterState, before_last: Entry, last: Entry) -> pb.SnapshotHead:
    return pb.SnapshotHead(
        before_last=_entry_to(before_last),
        last=_entry_to(last),
        clock_ms=state.clock_ms,
        generation=state.generation,
        reference=to_message(state.reference, pb.Reference) if state.reference else None,
        members=state.members,
        proposers=[
            pb.Proposer(name=name, epoch=epoch, sequence=sequence)
            for name, (epoch, sequence) in sorted(state.proposers.items())
        ],
        forgotten_epoch=state.forgotten_epoch,
        leader=state.leader,
        # Older versions refuse records of a new kind, and skip new fields.
        floating=[to_message(floating, pb.Floating, address=address) for address, floating in state.floating.items()],
        drained=sorted(state.drained),
        secret=state.secret,
        mesh=[to_message(member, pb.MeshNode, node=name) for name, member in state.mesh.items()],
        birth=state.birth,
    )


def _entry_to(entry: Entry) -> pb.SnapshotEntry:
    command, index, term = entry
    return pb.SnapshotEntry(command=command, index=index, term=term)


def _entry_from(message: pb.SnapshotEntry) -> Entry:
    return message.command, message.index, message.term


def table_to(service: str, table: SlotTable) -> pb.SlotTable:
    return pb.SlotTable(service=service, owners=_little_endian(table.owners), previous=_little_endian(table.previous))


def table_from(message: pb.SlotTable) -> SlotTable:
    if len(message.owners) != len(message.previous):
        raise ValueError(f"a slot table of service {message.service} out of form")
    return SlotTable(_little_endian(message.owners), _little_endian(message.previous))


def _little_endian(numbers: bytes) -> bytes:
    """16-bit numbers from host order to little-endian, or back."""
    swapped = array("H", numbers)
    if sys.byteorder == "big":
        swapped.byteswap()
    return swapped.tobytes()
