"""Provides in-memory fakes of the interfaces in gale/contracts.py, which enforce the same rules as the real ones."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from ipaddress import ip_address

from gale.codec.backup import unpack_backup
from gale.contracts import Capture
from gale.core.apply import apply
from gale.core.cluster.lost_majority import LogStatus, why_not_recoverable
from gale.core.cluster.patience import USUAL_WAIT, Silence
from gale.core.cluster.signing_keys import SigningKeys
from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.swap_turns import SwapReport
from gale.core.flows.flow_rules import EndedFlow, FlowRules
from gale.core.forwarding.plan import ClearNode, SetSlots, Write, WrittenView
from gale.core.forwarding.view import View
from gale.core.replication.sessions import next_epoch
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Assign, AuditInfo, Command, Proposal, ProposalId
from gale.core.state.outcome import Outcome
from gale.core.steps import Steps
from gale.errors import ConsensusError, DataplaneError
from gale.types import (
    SHARED_FLOW_SIZE,
    ConsensusStatus,
    Counters,
    Explanation,
    Flow,
    FlowChoice,
    FlowCounts,
    LocalStatus,
    NextHopStatus,
    PacketFilter,
    PacketQuery,
    PacketSample,
    SharedFlows,
)


class MemoryFlows:
    """MemoryFlows is a flow table kept as a list. `unsettled` has the nodes whose connections are not all known yet."""

    def __init__(self) -> None:
        self.all: list[Flow] = []
        self.unsettled: set[int] = set()
        self.followed = Counter[tuple[str, int]]()
        self.killed = self.awaiting_reset = 0
        self.ended: dict[str, int] = {}
        self.history: list[EndedFlow] = []
        # Each entry is the number of a node that left the view, and the reason.
        self.departures: list[tuple[int, str]] = []
        self.problem = self.cause = ""  # These are the error that `follow` raises, and the cause of the last `kill`.
        self.rules = FlowRules()

    async def list_flows(self, choice: FlowChoice, most: int) -> tuple[list[Flow], bool]:
        flows = [flow for flow in self.all if _matches(flow, choice)]
        return flows[:most], len(flows) > most

    async def count(self, choice: FlowChoice) -> FlowCounts:
        flows = [flow for flow in self.all if _matches(flow, choice)]
        return Counter((flow.service, flow.protocol, flow.node, flow.state) for flow in flows)

    def followers(self) -> Counter[tuple[str, int]]:
        return self.followed.copy()

    def settled(self, node: int) -> bool:
        return node not in self.unsettled

    def follow(self, rules: FlowRules) -> None:
        before, self.rules = self.rules, rules
        for number, was in before.view.nodes.items() if rules.view is not before.view else ():
            now = rules.view.nodes.get(number)
            if now is None or (now.address, now.port) != (was.address, was.port):
                name = before.nodes[number].info.id
                self.departures.append((number, rules.for_departure(name, was.address, was.address6).reason))
        self.all = [flow for flow in self.all if not rules.for_member(flow.service, flow.node or 0, flow.protocol)]
        if self.problem:
            raise DataplaneError(self.problem)

    async def kill(self, choice: FlowChoice, cause: str = "") -> int:
        self.cause = cause
        before = len(self.all)
        self.all = [flow for flow in self.all if not _matches(flow, choice)]
        self.killed += before - len(self.all)
        return before - len(self.all)


def _matches(flow: Flow, choice: FlowChoice) -> bool:
    return (
        (choice.clients is None or ip_address(flow.client) in choice.clients)
        and choice.port in (0, flow.client_port)
        and choice.has_node(flow.node)
        and choice.service in ("", flow.service)
        and choice.state in ("", flow.state)
    )


class MemorySharing:
    """MemorySharing fakes flow replication. A flow is just a number, which is added by `open` or by `adopt`.

    `own` has the flows of the addresses that are held here, and `adopted` those that were received from peers. `most`
    is the capacity for adopted flows.
    """

    LISTENERS: Mapping[int, tuple[str, int, str]] = {1: ("203.0.113.10", 80, "tcp")}
    PART = 100  # This many flows are sent in one batch.
    mirror = None

    def __init__(self) -> None:
        self.own: set[int] = set()
        self.adopted: set[int] = set()
        self.most = 1_000_000
        self.known = frozenset(self.LISTENERS.values())
        self.borrows = self.others_borrow = False
        self.reserves = self.others_reserves = tuple[str, ...]()
        self.others_may_be_older = False
        self.renewals: list[tuple[set[str], float]] = []
        self._unsent: set[int] = set()
        self._received_s: dict[int, float] = {}

    def open(self, *flows: int) -> None:
        self.own.update(flows)
        self._unsent.update(flows)

    def activity(self) -> object:
        return len(self.own), len(self._unsent)

    def has_unsent_kills(self) -> bool:
        return False

    def changes(self) -> Iterator[SharedFlows]:
        while self._unsent:
            yield self._pack([self._unsent.pop() for _ in range(min(self.PART, len(self._unsent)))])

    def everything(self) -> Iterator[SharedFlows]:
        flows = sorted(self.own)
        for start in range(0, len(flows), self.PART):
            yield self._pack(flows[start : start + self.PART])

    def set_cluster(self, udp_ports: range, has_older_versions: bool, may_borrow: bool) -> None:
        self.cluster = udp_ports, has_older_versions, may_borrow

    def borrows_ports(self) -> bool:
        return self.borrows

    def note_borrowing(self) -> None:
        self.others_borrow = True

    def used_reserves(self) -> tuple[str, ...]:
        return self.reserves

    def note_used_reserves(self, addresses: Collection[str], may_be_older: bool) -> None:
        self.others_reserves += tuple(addresses)
        self.others_may_be_older = may_be_older

    def renew_udp_flows(self, addresses: Collection[str], gap_s: float) -> int:
        self.renewals.append((set(addresses), gap_s))
        return 0

    def destinations(self) -> frozenset[tuple[str, int, str]]:
        return self.known

    def adopt(self, flows: SharedFlows) -> int:
        if self.known.isdisjoint(flows.listeners.values()):
            return 0
        refused = 0
        for start in range(0, len(flows.entries), SHARED_FLOW_SIZE):
            if len(self.adopted) < self.most:
                flow = int.from_bytes(flows.entries[start : start + SHARED_FLOW_SIZE], "little")
                self.adopted.add(flow)
                self._received_s[flow] = time.monotonic()
            else:
                refused += 1
        return refused

    def age(self, seconds: float) -> None:
        """Pretend that every adopted flow was received this many seconds earlier."""
        self._received_s = {flow: received_s - seconds for flow, received_s in self._received_s.items()}

    def expire(self, addresses: Collection[str], quiet_s: float) -> Iterator[int]:
        if self.LISTENERS[1][0] not in addresses:
            return
        old = {flow for flow in self.adopted if time.monotonic() - self._received_s.get(flow, 0.0) >= quiet_s}
        self.adopted -= old
        yield len(old)

    def _pack(self, flows: Iterable[int]) -> SharedFlows:
        return SharedFlows(self.LISTENERS, b"".join(flow.to_bytes(SHARED_FLOW_SIZE, "little") for flow in flows))


def after(view: View, *writes: Write) -> View:
    """Return the view after these writes. Raises ValueError for a write that would leave a slot without its node."""
    written = WrittenView(view)
    for write in writes:
        written.take(write)
        view = written.view
        match write:
            case SetSlots(service) if missing := view.owners(service) - view.nodes.keys():
                raise ValueError(f"slots of {service} name nodes that have no entry: {sorted(missing)}")
            case ClearNode(number) if used := [name for name in view.slots if number in view.owners(name)]:
                raise ValueError(f"node {number} is still named by slots of {', '.join(used)}")
    return view


class MemoryDataplane:
    """MemoryDataplane keeps the BPF maps as a view. Like `after`, it rejects a write that leaves a slot without a node.

    Tests control and observe it through these attributes:

    - `counted` is what `counters` returns.
    - `explanations` maps queries to the results of `explain`. Any other query matches no service.
    - `samples` is what `sample_packets` selects from, at once.
    - `differences` is what the next `verify` finds and repairs.
    - `attachment_error` makes `check_attachment` fail if it is not empty.
    - `flows` is the flow table.
    - `sharing` has the flows of floating addresses, or is None if there are no such addresses.
    - `no_route_reason` says why no node can be reached.
    - `served` maps each floating address to the time until which it is to be answered.
    - `announced` says whether routes to this load balancer are announced.
    - `others` has the floating addresses that other machines answer for.
    - `awaited` has the addresses of the nodes that must have reported before the data plane is ready to attach.
    """

    def __init__(self) -> None:
        self.view = View()
        self.writes: list[Write] = []
        self.attachments: dict[str, str] = {}
        self.refuse: Callable[[Write], bool] = lambda write: False
        self.counted = Counters()
        self.explanations: dict[PacketQuery, Explanation] = {}
        self.samples: list[PacketSample] = []
        self.differences: tuple[str, ...] = ()
        self.attachment_error = ""
        self.served: dict[int, int] = {}
        self.others: set[int] = set()
        self.announced = set[str]()
        self.awaited: set[str] = set()
        self.flows = MemoryFlows()
        self.sharing: MemorySharing | None = None
        self.no_route_reason = ""
        self.awaits_secret = self.loading = self.floating_address_missing = False
        self.refusal = ""  # If this is set, service changes fail with it.
        self.inspection = self.nodes = self

    def perform(self, write: Write) -> None:
        if self.refuse(write):
            raise DataplaneError(f"refused on request: {type(write).__name__}")
        self.view = after(self.view, write)
        self.writes.append(write)

    def use_keys(self, keys: SigningKeys) -> None:
        self.keys = keys

    def apply_service_changes(self) -> None:
        if self.refusal:
            raise DataplaneError(self.refusal)

    def attach(self) -> None:
        self.attachments = {"public": "memory", "private": "memory"}

    def missing_preparation(self, checked_in: Container[str]) -> str:
        return "" if self.awaited <= {address for address in self.awaited if address in checked_in} else "nodes"

    def refresh_neighbours(self) -> tuple[object, ...]:
        return ()

    def status(self, status: LocalStatus) -> LocalStatus:
        return status

    def verdicts(self) -> Mapping[str, int]:
        return self.counted.verdicts

    def service_bytes(self) -> Steps[dict[str, tuple[int, int]]]:
        yield
        return {name: (traffic.in_bytes, traffic.out_bytes) for name, traffic in self.counted.services.items()}

    def packets_from(self, numbers: Iterable[int]) -> int:
        return sum(self.counted.nodes[number].out_packets for number in self.counted.nodes.keys() & numbers)

    async def counters(self) -> Counters:
        return self.counted

    async def explain(self, question: PacketQuery) -> Explanation:
        return self.explanations.get(question, Explanation("no_service", "pass", "no service has this destination"))

    async def sample_packets(self, service: str, duration_s: float) -> list[PacketSample]:
        return [sample for sample in self.samples if service in ("", sample.service)]

    def capture(self, wanted: PacketFilter) -> Capture:
        raise DataplaneError("this data plane has no packets to capture")

    def check_attachment(self) -> tuple[str, ...]:
        if self.attachment_error:
            raise DataplaneError(self.attachment_error)
        return ()

    def verify(self) -> tuple[str, ...]:
        differences, self.differences = self.differences, ()
        return differences

    def reached(self, number: int) -> tuple[NextHopStatus, ...]:
        addresses = self.view.nodes.get(number)
        return (NextHopStatus(addresses.address, interface="memory", mtu=1500),) if addresses else ()

    def serve_address(self, number: int, until_ms: int) -> None:
        self.served[number] = until_ms

    def announce_routes(self, announced: Collection[str], withdrawn: Collection[str]) -> None:
        self.announced = {*self.announced, *announced} - {*withdrawn}

    @property
    def loaded_floating(self) -> tuple[FloatingAddress, ...]:
        return self.view.floating

    def announced_elsewhere(self) -> Collection[str]:
        return ()

    def expect_flow_updates(self) -> None:
        pass

    def conflicts(self) -> dict[str, str]:
        return {}

    def find_holders(self, is_cut_off: bool = False) -> set[int]:
        return self.others


class MemoryLeases:
    """MemoryLeases holds leases that a test sets. `ends_ms` maps each assignment to the end of its lease."""

    def __init__(self) -> None:
        self.ends_ms: dict[int, int] = {}
        self.swap_reports: dict[str, SwapReport] = {}
        self.ineligible_reason = "it starts"
        self.supports_leader = True
        self.next: Assign | None = None
        self.contact_ms, self.wait = 0, USUAL_WAIT

    def silence(self, peer: str) -> Silence:
        return Silence()

    def successors(self) -> list[str]:
        return []

    def set_eligibility(self, ineligible_reason: str, supports_leader: bool, flows_lag_ms: int = 0) -> None:
        self.ineligible_reason, self.supports_leader = ineligible_reason, supports_leader

    def report_link(self, peers: object, has_contact: bool, reach: bytes) -> None:
        pass

    def report_swap(self, own: SwapReport) -> None:
        pass

    def link_reports(self) -> dict[str, bytes]:
        return {}

    def until_ms(self, assignment: int) -> int:
        return self.ends_ms.get(assignment, 0)

    def next_assignment(self, time_ms: int, reaches: object, confirm: object) -> Assign | None:
        command, self.next = self.next, None
        return command


class MemoryConsensus:
    """MemoryConsensus is a cluster of one with a list as its log. It commits at once, unless `quorum` is False."""

    def __init__(self, me: str) -> None:
        self.state = ClusterState()
        self.log: list[Proposal] = []
        self.leases = MemoryLeases()
        self.ready = True
        self.quorum = True
        self.connected = frozenset({me})
        self.leader = me
        self.host_names: dict[str, str] = {}
        self._me = me
        self._epoch = next_epoch(self.state, me, wall_ms=0)

    def status(self) -> ConsensusStatus:
        leader = self.leader if self.quorum else None
        return ConsensusStatus(leader, 1, self.quorum, len(self.log), self.connected, host_names=self.host_names)

    async def propose(self, command: Command) -> Outcome:
        if not self.quorum:
            raise ConsensusError("not committed: there is no leader")
        proposal = Proposal(ProposalId(self._me, self._epoch, len(self.log) + 1), command)
        self.log.append(proposal)
        self.state, outcome = apply(self.state, proposal, len(self.log), unpack=unpack_backup)
        return outcome

    async def recover(
        self, others: Mapping[str, LogStatus], audit: AuditInfo, dry_run: bool = False, temporary: bool = False
    ) -> None:
        if reason := why_not_recoverable(self.status().log, others, lambda peers: False):
            raise ValueError(reason)
        self.quorum = not dry_run

    async def hand_over(self, to: str = "") -> None:
        if self.leader == self._me:
            if not self.connected - {self._me}:
                raise ConsensusError("there is nobody to hand over to")
            self.leader = to or min(self.connected - {self._me})


class ManualClock:
    """A ManualClock stands still until a test changes `now_ms`."""

    def __init__(self, now_ms: int = 1_000_000) -> None:
        self.now_ms = now_ms

    def monotonic_ms(self) -> int:
        return self.now_ms

    def wall_ms(self) -> int:
        return self.now_ms
