"""The failure detector of one load balancer: it watches the nodes' checks and says what to report to the log.

A report holds the difference between what this load balancer has seen and what the committed state says that it has
seen. A lost report is therefore sent again, and in a quiet cluster there is nothing to report.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import takewhile

from gale.core.checks.closed_ports import ClosedPorts
from gale.core.commands import (
    REASON_MAX,
    REPORT_BYTES_MAX,
    Goodbye,
    Missed,
    NotServing,
    Observation,
    Passed,
    max_encoded_size,
)
from gale.core.services.check import PROBE_REASON_PREFIX
from gale.core.state import MAX_NODES, ClusterState, Node, NodeInfo, Phase
from gale.core.versions import ON_FAILURE_SINCE

SAID_GOODBYE = "said goodbye"
NODES_PER_MS, GATHER_MS = 4, 2_000
"""A report that lets a node join costs as much as the cluster is large. So after one, the next nodes gather for a
millisecond for so many nodes of the cluster, up to this long."""


@dataclass(slots=True)
class _Seen:
    """One node, as this load balancer has seen it."""

    heard_ms: int  # its last check
    info: NodeInfo | None = None  # None: only the log says that this load balancer has heard it
    serving: bool = True
    row: int = 0  # checks in a row that said that the node serves, reported or not
    reason: str = ""  # why it does not serve, in its own words; or why this load balancer's check fails
    listed: bool = False  # this load balancer has checked it, as its [[node]] says (listed_nodes.py)
    left: bool = False  # it said goodbye


class FailureDetector:
    """`me`: this load balancer's quorum address. Times are monotonic, and arguments."""

    def __init__(self, me: str, stall_ms: int = 500) -> None:
        self._me = me
        self._stall_ms = stall_ms  # a longer pause between two ticks means that this process was suspended
        self._timeout_ms = 0  # `checks_timeout` as it is applied now
        self._shorter_from_ms: int | None = None  # when a shorter timeout begins to apply
        self._agreed = False  # the timeout comes from the log
        self._seen = OrderedDict[str, _Seen]()  # ordered by `heard_ms`: silent nodes are at the front
        self._news: dict[str, None] = {}  # nodes with a check or a goodbye that `due` has not looked at yet
        self._confirmed: set[str] = set()  # nodes of `doubted` that pass that check
        self._members: dict[str, str] = {}  # "NODE/KEY" of a member's check that is not up -> why
        self._fail_open = False
        self.ailing: dict[str, str] = {}  # node whose failed probe is held back (checks/fail_open.py) -> its reason
        self.given_up: set[str] = set()  # of those: no longer
        self.doubted: dict[str, str] = {}  # node with gale-node that this load balancer checks too -> its address
        self._unwell: set[str] = set()  # nodes that said that they do not serve, or goodbye
        self._missed: frozenset[str] = frozenset()  # nodes whose checks this load balancer missed, by the log
        self._nodes: Mapping[str, Node] | None = None  # the nodes of the last tick
        self._gathered: dict[str, None] = {}  # joining nodes with news that wait for others
        self._gather_until_ms = 0
        self.is_behind = False  # this load balancer cannot keep up with its own checks
        self.closed = ClosedPorts(me)
        self._heard_ms: int | None = None  # the last check of any node
        self._ticked_ms: int | None = None

    def check(self, info: NodeInfo, serving: bool, now_ms: int, reason: str = "", listed: bool = False) -> None:
        """`listed`: this load balancer has checked the node, and has counted the checks in a row itself."""
        self.ailing.pop(info.id, None)
        if self._fail_open and not serving and reason.startswith(PROBE_REASON_PREFIX) and self._forwards(info.id):
            self.ailing[info.id] = reason
            serving = info.id not in self.given_up
        if not listed and info.id in self.doubted:
            self.doubted[info.id] = info.address
            if serving and info.id not in self._confirmed:
                return  # both checks must be good: this one counts as one that did not arrive
        before = self._seen.pop(info.id, None)
        if before is None and len(self._seen) >= MAX_NODES:
            return  # more nodes than a cluster can have; silent ones make room again
        row, awaited = 0, self.closed.awaited
        if awaited is not None and not listed:
            node = self._nodes.get(info.id) if self._nodes else None
            if serving:
                awaited.pop(info.id, None)
            elif (
                (before is None or before.serving)
                and reason.startswith(PROBE_REASON_PREFIX)
                and node
                and node.has_flows
            ):
                awaited[info.id] = reason
        if serving:
            in_a_row = before is not None and not before.left and now_ms - before.heard_ms < self._timeout_ms
            row = before.row + 1 if before and in_a_row else 1
        self._seen[info.id] = _Seen(now_ms, info, serving, row, "" if serving else reason, listed)
        self._news[info.id] = None
        self._heard_ms = now_ms
        if serving:
            self._unwell.discard(info.id)
        else:
            self._unwell.add(info.id)

    def check_failed(self, name: str, reason: str, now_ms: int, final: bool) -> None:
        """This load balancer's own check of a node has failed, which counts as silence. `final`: the check has a
        `fall` or `interval` of its own and has failed often enough, so `checks_timeout` is over at once."""
        seen = self._seen.get(name)
        if seen and seen.serving and not seen.left:
            seen.reason = reason
            if final:
                seen.heard_ms = min(now_ms - self._timeout_ms, next(iter(self._seen.values())).heard_ms)
                self._seen.move_to_end(name, last=False)

    def ports_tried(self, name: str) -> None:
        """The failure that waited in `closed.awaited` may be reported now."""
        if self.closed.awaited and self.closed.awaited.pop(name, None) and name in self._seen:
            self._news[name] = None

    def expect(self, name: str, now_ms: int) -> None:
        """Give a node that has not been heard since the start one `checks_timeout` to check in."""
        self._seen.setdefault(name, _Seen(now_ms))

    def is_silent(self, name: str, now_ms: int) -> bool:
        return name not in self._seen or now_ms - self._seen[name].heard_ms >= self._timeout_ms

    def is_not_serving(self, name: str) -> bool:
        return name in self._unwell

    def doubt(self, nodes: Iterable[str]) -> None:
        """Check these nodes too, although they have gale-node."""
        self.doubted = {name: self.doubted.get(name, "") for name in nodes}
        self._confirmed &= self.doubted.keys()

    def second_check(self, node: str, passed: bool) -> None:
        (self._confirmed.add if passed else self._confirmed.discard)(node)

    def member(self, node: str, key: str, reason: str) -> None:
        """Why a member must not get new flows; empty if it may."""
        self._members.pop(f"{node}/{key}", None)
        if reason:
            self._members[f"{node}/{key}"] = reason

    def _forwards(self, name: str) -> bool:
        return self._nodes is not None and name in self._nodes and self._nodes[name].phase.forwards

    def heard(self) -> frozenset[str]:
        """The addresses of the nodes that have sent checks to this load balancer."""
        return frozenset(seen.info.address for seen in self._seen.values() if seen.info)

    def goodbye(self, node: str) -> None:
        if node in self._seen:
            self._seen[node].left = True
            self._news[node] = None
            self._unwell.add(node)

    def dismiss(self, node: str, now_ms: int) -> None:
        """A node that this load balancer checked is to leave, whether it answers or not."""
        self._seen.pop(node, None)
        self._seen[node] = _Seen(now_ms, left=True)
        self._news[node] = None

    def tick(self, state: ClusterState, now_ms: int) -> None:
        """Note the passing of time, and take up nodes that the log says this load balancer has heard from."""
        self._update_timeout(state, now_ms)
        if self._ticked_ms is not None and now_ms - self._ticked_ms > self._stall_ms:
            self._extend_deadlines(now_ms - self._ticked_ms)
        self._ticked_ms, self._fail_open = now_ms, state.shared.health.fail_open
        for name in self._silent(now_ms) if self.is_behind else ():
            # A node that was not asked is not at fault. It fails only after one of its checks has.
            if (seen := self._seen[name]).listed and seen.serving and not seen.reason:
                seen.heard_ms = now_ms
                self._seen.move_to_end(name)
        if state.nodes is self._nodes:
            return
        self._nodes = state.nodes
        counts = {name: node.checks.get(self._me, -1) for name, node in state.nodes.items()}
        self._missed = frozenset(name for name, count in counts.items() if count == 0)
        for name, count in counts.items():
            if count > 0 and name not in self._seen:
                self._seen[name] = _Seen(now_ms)

    def _extend_deadlines(self, pause_ms: int) -> None:
        """This process was suspended and could hear nobody: extend all deadlines by the length of the pause."""
        for seen in self._seen.values():
            seen.heard_ms += pause_ms
        if self._heard_ms is not None:
            self._heard_ms += pause_ms

    def _update_timeout(self, state: ClusterState, now_ms: int) -> None:
        """Apply the committed `checks_timeout`. A shorter one applies only after the longer one has passed: until then
        nodes may still send checks at the slower pace."""
        timeout_ms = state.shared.health.checks_timeout_ms
        if timeout_ms < self._timeout_ms and self._agreed and self._seen:
            if self._shorter_from_ms is None:
                self._shorter_from_ms = now_ms + self._timeout_ms
            if now_ms < self._shorter_from_ms:
                return
        self._timeout_ms = timeout_ms
        self._shorter_from_ms = None
        self._agreed = state.reference is not None

    def excuse(self, until_ms: int) -> None:
        """Count silence from `until_ms` at the earliest: before that this load balancer could hear nobody."""
        for seen in self._seen.values():
            seen.heard_ms = max(seen.heard_ms, until_ms)

    def due(self, state: ClusterState, now_ms: int, leads: bool = True) -> tuple[Observation, ...]:
        """The observations to report now, at most as many as fit into one report. Call it again only after the previous
        report has ended. `leads`: this load balancer is the leader."""
        self._update_timeout(state, now_ms)
        due: list[Observation] = []
        room = REPORT_BYTES_MAX
        silent = self._silent(now_ms)
        gathering = now_ms < self._gather_until_ms
        if not gathering:
            self._news, self._gathered = self._gathered | self._news, {}
        for name in dict.fromkeys((*silent, *self._news)):
            seen, node = self._seen[name], state.nodes.get(name)
            joins = seen.serving and not seen.left and name not in silent and (not node or node.phase is Phase.JOINING)
            if joins and gathering:
                self._gathered[name] = self._news.pop(name)
                continue
            observation = self._observation(state, name, seen, name in silent, leads)
            if isinstance(observation, Missed | NotServing):
                if self.closed.delays(state, name):
                    continue
                if seen.reason and not state.why_unsupported(ON_FAILURE_SINCE):
                    observation = replace(observation, reason=seen.reason[:REASON_MAX])
            if observation:
                room -= max_encoded_size(observation)
                if room < 0:
                    self._gather_until_ms = 0  # the next report is full already
                    break
                due.append(observation)
                if joins:
                    self._gather_until_ms = now_ms + min(len(state.nodes) // NODES_PER_MS, GATHER_MS)
            elif name in silent or seen.left:
                self._drop(name)
            if not (observation and seen.left):
                self._news.pop(name, None)
        return tuple(due)

    def _observation(
        self, state: ClusterState, name: str, seen: _Seen, silent: bool, leads: bool
    ) -> Observation | None:
        """What the log does not know of a node yet; None if it knows all."""
        node = state.nodes.get(name)
        committed = node.checks.get(self._me, 0) if node else 0
        if seen.left:
            return Goodbye(name) if node and node.phase not in (Phase.LEFT, Phase.BANNED) else None
        if silent:
            return Missed(name) if committed > 0 else None
        if not seen.serving:
            return NotServing(name) if node and (node.phase.forwards or (node.checks and not seen.listed)) else None
        info = seen.info
        if info and seen.listed and not leads:  # the leader's list is in force: it describes the node
            known = node is not None and node.phase is not Phase.LEFT and node.info.address == info.address
            info = node.info if node and known else None
        if info and not (node and node.phase is Phase.BANNED):
            # One more than the committed count. Checks that arrive while a report is on its way are not counted, so a
            # node may begin to route a little later, but never too early.
            needed = state.shared.health.checks_before_routing
            count = needed if seen.listed else min(committed + 1, needed)
            if count != committed or node is None or node.info != info:
                return Passed(info, count)
        return None

    def until_silence_ms(self, now_ms: int) -> int | None:
        """Time until the next node counts as silent; None if one is silent already, or there is no node."""
        first = next(iter(self._seen.values()), None)
        until_ms = first.heard_ms + self._timeout_ms - now_ms if first else 0
        return until_ms if until_ms > 0 else None

    def _silent(self, now_ms: int) -> dict[str, None]:
        last_ms = now_ms - self._timeout_ms
        return dict.fromkeys(
            name for name, _ in takewhile(lambda item: item[1].heard_ms <= last_ms, self._seen.items())
        )

    def _drop(self, name: str) -> None:
        del self._seen[name]
        self._gathered.pop(name, None)
        self._unwell.discard(name)
        self.ailing.pop(name, None)

    def reasons(self) -> dict[str, str]:
        """Node -> why it does not serve, for the nodes that gave a reason."""
        unwell = ((name, self._seen[name]) for name in sorted(self._unwell))
        return {name: seen.reason for name, seen in unwell if seen.reason and not seen.left}

    # For forwarding without a quorum (overlay.py).

    def hears(self, now_ms: int) -> bool:
        """Whether any node was heard recently. If so, a silent node is at fault, and not this load balancer's network.
        Nodes send a check every third of the timeout."""
        return self._heard_ms is not None and 2 * (now_ms - self._heard_ms) < self._timeout_ms

    def deaf(self, now_ms: int) -> bool:
        """Whether nodes were heard once, and all have been silent for the whole timeout."""
        return self._heard_ms is not None and now_ms - self._heard_ms >= self._timeout_ms

    def unwell(self, now_ms: int, since_ms: int) -> dict[str, str]:
        """Node or member -> why it must not get traffic. Silence counts from `since_ms` at the earliest."""
        causes = {}
        if now_ms - since_ms >= self._timeout_ms:
            silent = [*self._silent(now_ms), *(name for name in self._missed if name not in self._seen)]
            causes = dict.fromkeys(silent, f"silent for {self._timeout_ms} ms") | self._members
        for name in self._unwell.difference(self.closed.awaited or ()):
            seen = self._seen[name]
            causes[name] = SAID_GOODBYE if seen.left else _with("says that it is not serving", seen.reason)
        return causes

    def is_back(self, name: str, needed: int, now_ms: int) -> bool:
        """Whether a node or member of `unwell` has passed so many checks in a row since."""
        if "/" in name:
            return name not in self._members
        row = self.row(name, now_ms)
        return row >= needed or (row > 0 and self._seen[name].listed)

    def row(self, name: str, now_ms: int) -> int:
        """How many checks in a row the node has passed."""
        seen = self._seen.get(name)
        return seen.row if seen and not seen.left and now_ms - seen.heard_ms < self._timeout_ms else 0


def _with(what: str, reason: str) -> str:
    return f"{what}: {reason}" if reason else what
