"""Interfaces between the parts of a load balancer, as protocols.

The controller knows the clock, the log and the data plane only by these. tests/fakes.py has an implementation of each
for tests.
"""

from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from typing import Protocol

from gale.core.backup import Backup, Origin, Restored
from gale.core.commands import AdminCommand, Assign, AuditInfo, Command
from gale.core.flow_rules import EndedFlow, FlowRules
from gale.core.outcome import Outcome, Rejected
from gale.core.plan import Write
from gale.core.services.change import Change, Changed
from gale.core.services.file_edits import FileVersion
from gale.core.services.owners import Preview
from gale.core.shared_config import HealthPolicy
from gale.core.state import ClusterState, NodeInfo
from gale.core.view import View
from gale.types import (
    ConsensusStatus,
    Counters,
    Explanation,
    Flow,
    FlowChoice,
    FlowCounts,
    FlowSyncMessage,
    LocalStatus,
    NodeStatus,
    PacketQuery,
    Reached,
    ReloadEffects,
    SharedFlows,
)


class Clock(Protocol):
    def monotonic_ms(self) -> int:
        """Milliseconds since an arbitrary moment. They never go back."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970-01-01 UTC, by this machine's clock."""


class Leases(Protocol):
    """Leases of floating addresses (core/floating/lease.py). An assignment is the index of the entry that gave one."""

    def declare(self, unfit: str, lends: bool) -> None:
        """Tell the leader why this load balancer must not be given addresses; empty if it may be. Without `lends` it
        supports no leader that grants leases, because it answers for addresses without one."""

    def until_ms(self, assignment: int) -> int:
        """Until when this load balancer may answer for the address, in the time of Clock.monotonic_ms; 0 without a
        lease."""

    def next_assignment(self, time_ms: int) -> Assign | None:
        """On the leader: the next address to give away. It must be proposed: until then nobody gets a lease on it."""


class Consensus(Protocol):
    """The replicated log, and the state that follows from it."""

    @property
    def state(self) -> ClusterState: ...

    @property
    def leases(self) -> Leases: ...

    @property
    def ready(self) -> bool:
        """True once this replica has caught up with the log after its start."""

    def status(self) -> ConsensusStatus: ...

    async def propose(self, command: Command) -> Outcome:
        """Append a command and wait until it is applied here. Raises ConsensusError if the outcome is unknown."""

    async def hand_over(self, to: str = "") -> None:
        """Transfer leadership to `to`, or to any peer. Does nothing on a follower. Raises ConsensusError if no peer
        takes over."""


class NodeGate(Protocol):
    """Takes the nodes' checks. Names and addresses are well-formed, but may be false."""

    def policy(self) -> HealthPolicy: ...

    def check(self, info: NodeInfo, serving: bool, reason: str = "") -> NodeStatus:
        """Take a check and return the node's status. `reason`: why it does not serve, in its own words."""

    async def goodbye(self, info: NodeInfo) -> NodeStatus:
        """Take a node's goodbye. Returns when it is committed, or after a time limit."""


class FlowTable(Protocol):
    """The flows of one load balancer: all of mode l4, and connections of l2 and l3 in slots that have moved.

    Each method reads the whole table in slices, and raises DataplaneError."""

    @property
    def killed(self) -> int:
        """The number of flows that operators have ended here."""

    @property
    def ended(self) -> Mapping[str, int]:
        """The number of open flows that were ended here, for each reason."""

    @property
    def history(self) -> Sequence[EndedFlow]:
        """The most recent of those flows, the oldest first."""

    @property
    def awaiting_reset(self) -> int:
        """The number of ended connections whose server does not answer, and so is not reset yet."""

    async def some(self, choice: FlowChoice, most: int) -> tuple[list[Flow], bool]:
        """At most `most` of the chosen flows, in no order, and whether there are more."""

    async def count(self, choice: FlowChoice) -> FlowCounts: ...

    def settled(self, node: int) -> bool:
        """Whether the count of a node's connections is complete. In l2 and l3 the table learns of a connection only
        after its slot has moved, with its next packet."""

    def follow(self, rules: FlowRules) -> None:
        """End the flows that these rules end, in the background. Call it at every step while the maps hold their view.

        Flows of nodes, listeners and clients that the maps no longer serve end too. It raises while that fails."""

    async def kill(self, choice: FlowChoice, cause: str = "") -> int:
        """End the chosen flows for an operator, and return their number. `cause` is recorded with each."""


class FlowSharing(Protocol):
    """Flows of floating addresses, told by their holder to the other load balancers. In l2 and l3 these are the
    connections whose slot has moved. Where routers lead clients to every load balancer, each tells those.

    The iterators give a part at a time, so that the caller can rest between parts. All raise DataplaneError."""

    def changes(self) -> Iterator[SharedFlows]:
        """Flows that were established or have ended since the last call. Marks them as told."""

    def everything(self) -> Iterator[SharedFlows]:
        """Every established flow of the addresses that this load balancer holds."""

    def adopt(self, flows: SharedFlows) -> int:
        """Enter flows that another load balancer told. Ignores listeners that are unknown here. Returns how many flows
        could not be entered."""

    def destinations(self) -> frozenset[tuple[str, int, str]]:
        """Of the listeners whose flows `adopt` enters now."""

    def expire(self, addresses: Collection[str], quiet_s: float) -> Iterator[int]:
        """End the flows of these floating addresses, held by others, that nobody has told for so long. Yields how
        many for each part of the table."""


FlowSource = Callable[[str], AsyncGenerator[FlowSyncMessage, None]]
"""Address of a load balancer's API -> the flows that it tells. Raises RemoteError, or UnknownCallError if its version
tells none."""


class Operator(Protocol):
    """Queries and commands of operators."""

    @property
    def address(self) -> str:
        """This load balancer's quorum entry."""

    @property
    def state(self) -> ClusterState: ...

    def local_status(self) -> LocalStatus: ...

    async def order(self, order: AdminCommand) -> Outcome:
        """Commit an operator's command; its time is filled in here. Raises ConsensusError if it may not have been
        committed."""

    def flows_left(self, node: str) -> int | None:
        """How many flows a draining node still has here. None while it may still get new ones, or they are not counted
        yet. Raises DataplaneError."""

    def member_flows_left(self, service: str, numbers: Collection[int]) -> int | None:
        """The same for the members of one service that have these numbers."""

    async def hand_over(self, to: str) -> None:
        """Transfer leadership, as Consensus.hand_over does."""

    @property
    def flows(self) -> FlowTable: ...

    def stream_flows(self, load_balancer: str) -> AsyncGenerator[FlowSyncMessage, None]:
        """The flows of the floating addresses held here, for another load balancer, without end. Raises
        DataplaneError."""

    async def counters(self) -> Counters: ...

    async def explain(self, question: PacketQuery) -> tuple[PacketQuery, Explanation]:
        """What happens to such a packet. If it belongs to no known flow, the answer is for the first packet of a new
        one, and the returned query says so. Raises DataplaneError."""

    def verify(self) -> Sequence[str]:
        """Repair the data plane, as Dataplane.verify does."""

    def reached(self, node: str) -> Sequence[Reached]:
        """The next hop of each of a node's addresses; empty if the maps do not hold the node."""

    async def barrier(self) -> None:
        """Return when the state here includes everything committed before the call. Raises ConsensusError."""


class NextHops(Protocol):
    @property
    def no_route_reason(self) -> str:
        """Why no node can be reached; empty when one can, or there is none."""

    @property
    def node_interfaces(self) -> Mapping[str, str]:
        """Interface on the way to nodes -> how packets are passed to it: by XDP redirect or through TC."""

    def reached(self, number: int) -> Sequence[Reached]:
        """The next hop of each address of a node; empty if there is no such node."""


class Inspection(Protocol):
    """What the status and operators read from the programs that forward now."""

    @property
    def nodes(self) -> NextHops: ...

    @property
    def attachments(self) -> Mapping[str, str]:
        """Interface -> how its program is attached: "native", "generic" or "tc"; empty before `attach`."""

    @property
    def flows(self) -> FlowTable: ...

    def verdicts(self) -> Mapping[str, int]:
        """Packets per verdict name since the maps were created. Cheap with any number of nodes."""

    async def counters(self) -> Counters:
        """All counters since the maps were created, read in slices."""

    async def explain(self, question: PacketQuery) -> Explanation:
        """Run the program on such a packet with the current maps, without changing them. The first call takes seconds.
        Raises DataplaneError."""


class Reconciled(Protocol):
    """The kernel, for the reconciler."""

    @property
    def inspection(self) -> Inspection: ...

    @property
    def view(self) -> View:
        """What the writes so far amount to."""

    def perform(self, write: Write) -> None:
        """Do one write of a plan. If it raises DataplaneError, nothing has changed."""

    def apply_service_changes(self) -> None:
        """Try again what the written services still need. Raises DataplaneError while a change cannot be made here."""

    @property
    def loading(self) -> bool:
        """The written services need other programs, which are not loaded yet."""

    @property
    def floating_address_missing(self) -> bool:
        """It has failed to take up one of the written floating addresses."""

    def attach(self) -> None:
        """Attach the programs to their interfaces. They replace an earlier start's programs atomically."""

    def missing_preparation(self, heard: Container[str]) -> str:
        """What to wait for before `attach`, while the programs of an earlier start forward; empty if nothing. `heard`:
        the addresses of nodes that have asked this load balancer for its services since its start."""

    @property
    def awaits_secret(self) -> bool:
        """The programs are about to get the secret that the load balancers share."""

    def refresh_neighbours(self) -> Iterable[object]:
        """Look up the next hops again: routes and MAC addresses change without a commit. Returns the changes."""

    def check_attachment(self) -> Sequence[str]:
        """Attach programs again that something has removed, and return a line for each repair. Cheap while nothing
        changes. Raises DataplaneError if a program cannot be attached."""

    def verify(self) -> Sequence[str]:
        """Compare the kernel's maps and programs with what was written, repair them, and return a line for each
        difference."""


class Answering(Protocol):
    """The kernel, for floating addresses."""

    @property
    def sharing(self) -> FlowSharing | None:
        """None without a floating address, or without a service of mode l4. The same object for as long as the programs
        are the same."""

    def serve_address(self, number: int, until_ms: int) -> None:
        """Answer for floating address `number` (its place in the view) until this time of Clock.monotonic_ms.
        0: stop at once. Cheap: called with every lease."""

    def announce_routes(self, on: bool) -> None:
        """Let routers lead clients here, or no longer: addresses of settings.floating that are `routed`. To be called
        twice a second; when the calls end, it ends. Raises DataplaneError."""

    def expect_flow_updates(self) -> None:
        """Another load balancer may be about to tell flows: for a while, do not reset clients whose flow is unknown."""

    def find_holders(self) -> Collection[int]:
        """Ask who else answers for the floating addresses. Returns the numbers of those for which a load balancer has
        answered since the last call, or for which no question has gone unanswered yet."""

    def conflicts(self) -> Mapping[str, str]:
        """Public address or source that is held here -> MAC address of another machine that claims it."""


class Dataplane(Reconciled, Answering, Protocol):
    """The kernel side of one load balancer."""


ChangeReview = Callable[[ClusterState, Preview], Awaitable[bool]]
"""Looks at a valid change before it is proposed. If it returns False, the change is treated as a dry run."""


class ConfigChanges(Protocol):
    def preview_file(self, file: FileVersion, enforces: bool) -> ReloadEffects | None:
        """Return what a reload of this lb.toml would do, or None while the log holds no configuration.

        Raises ConfigError or HostError if the file would be refused. This can take long, so call it in a thread."""

    async def change(
        self, change: Change, audit: AuditInfo, dry_run: bool = False, review: ChangeReview | None = None
    ) -> Changed | Rejected:
        """Raises ConsensusError if the outcome is unknown."""


class Backups(Protocol):
    """Makes and restores backups of the replicated state."""

    async def save(self, state: ClusterState) -> tuple[Origin, bytes]:
        """Return the content of a backup file, and the origin that it names."""

    async def read(self, content: bytes) -> Backup:
        """Raises ValueError, which says what is wrong with the file."""

    async def restore(
        self, backup: Backup, content: bytes, audit: AuditInfo, *, force: bool, dry_run: bool
    ) -> Restored | Rejected:
        """`backup` is what `read` made of `content`. Raises ConsensusError if the outcome is unknown."""
