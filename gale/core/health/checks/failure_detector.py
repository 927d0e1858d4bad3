"""Detects nodes that have fallen silent, and decides which votes on nodes to report to the log.

A heartbeat of gale-node and a passed machine check are treated alike. A report holds the difference between what this
load balancer has seen and what the committed state says that it has seen. A lost report is therefore sent again, and in
a quiet cluster there is nothing to report.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from gale.core.state import commands as c
from gale.core.state.cluster_state import DOWN, MAX_NODES, UP, ClusterState, Node, NodeInfo, Phase
from gale.core.versions import ON_FAILURE_SINCE

NODES_PER_MS, BATCH_MAX_MS = 4, 2_000
"""A report that lets a node join costs time in proportion to the size of the cluster. After such a report, further
joining nodes are therefore batched for one millisecond per NODES_PER_MS nodes, but for at most BATCH_MAX_MS."""
SELF_CALL_MAX_MS = 1_000
"""There is a backlog if this load balancer's call to itself waits this long, or for a third of `checks_timeout`. An
agent gives up connecting after two seconds, however long the timeout is."""
RECOVERY_MAX_MS = 10_000
"""Agents may have to reconnect after a backlog. So it counts for as long again as it has lasted, up to this time."""


@dataclass(slots=True)
class _Seen:
    """_Seen is what this load balancer last saw of one node."""

    seen_ms: int  # the time of its last heartbeat
    info: NodeInfo | None = None  # None if only the log says that this load balancer has seen the node
    serving: bool = True
    reason: str = ""  # why it does not serve, or why this load balancer's check of it fails
    probed: bool = False  # The "heartbeats" are checks that this load balancer runs, because of a [[node]].
    assumed: bool = False  # The last check has failed, and only counts as passed. That readmits no failed node.
    left: bool = False  # It said goodbye, or was dismissed.


class FailureDetector:
    """A FailureDetector times the heartbeats that the load balancer with the Raft address `me` receives.

    All times are monotonic, and the caller passes them in. A pause of more than `stall_ms` between two ticks means that
    this process was suspended, unless the caller has planned it.

    An overloaded process keeps ticking while heartbeats wait in its queues. So when an agent is overdue, the caller
    sends a call through the same queues. If that is slow too, the agent's timeout starts again. A dead agent is then
    noticed only after the backlog has gone, but goodbyes and failed checks still count.
    """

    def __init__(self, me: str, stall_ms: int = 500) -> None:
        self._me = me
        self._stall_ms = stall_ms
        self._timeout_ms = 0  # the `checks_timeout` that applies now
        self._shorter_from_ms: int | None = None  # when a shorter timeout begins to apply
        self._timeout_is_committed = False
        self._seen = OrderedDict[str, _Seen]()  # ordered by `seen_ms`, so that silent nodes are at the front
        self._changed: dict[str, None] = {}  # nodes with a heartbeat or a goodbye that `due` has not examined yet
        self._missed: frozenset[str] = frozenset()  # nodes that this load balancer has missed according to the log
        self._nodes: Mapping[str, Node] | None = None  # the nodes of the last tick
        self._batched: dict[str, None] = {}  # joining nodes whose report waits for others
        self._batch_until_ms = 0
        self.has_agents = False  # Some gale-node reports to this load balancer, according to the log.
        self._ticked_ms: int | None = None
        self.unhealthy: set[str] = set()  # nodes that said goodbye, or that they do not serve
        self.probes_are_late = False  # This load balancer cannot keep up with its own checks.
        self.needs_self_call = False
        self.self_call_since_ms: int | None = None  # The caller sets it while its call to itself is unanswered.
        self._backlog_ms: tuple[int, int] | None = None  # when the present backlog began, and was last noticed

    # Observations.

    def record(
        self, info: NodeInfo, serving: bool, now_ms: int, reason: str = "", probed: bool = False, assumed: bool = False
    ) -> bool:
        """Count a heartbeat. Return False if it is ignored because more nodes are known than a cluster can have.

        `probed` marks the result of this load balancer's own check, whose tally has counted consecutive passes already.
        `assumed` marks a check that failed and counts as passed.
        """
        previous = self._seen.pop(info.id, None)
        if previous is None and len(self._seen) >= MAX_NODES:
            return False  # There is capacity again when silent nodes are forgotten.
        self._seen[info.id] = _Seen(now_ms, info, serving, "" if serving else reason, probed, assumed)
        self._changed[info.id] = None
        if serving:
            self.unhealthy.discard(info.id)
        else:
            self.unhealthy.add(info.id)
        return True

    def check_failed(self, name: str, reason: str, now_ms: int, final: bool) -> None:
        """Note that this load balancer's own check of a node has failed, which counts as silence.

        With `final`, the node is silent at once. That is for a check that has used up a `fall` of its own.
        """
        seen = self._seen.get(name)
        if seen and seen.serving and not seen.left:
            seen.reason = reason
            if final:
                oldest = next(iter(self._seen.values()))
                seen.seen_ms = min(now_ms - self._timeout_ms, oldest.seen_ms)
                self._seen.move_to_end(name, last=False)

    def check_skipped(self, name: str, now_ms: int) -> None:
        """Give a node more time, because its silence is due to a check that this load balancer could not run."""
        seen = self._seen.get(name)
        if seen and not self.is_silent(name, now_ms):
            seen.seen_ms = now_ms
            self._seen.move_to_end(name)

    def goodbye(self, name: str) -> None:
        if name in self._seen:
            self._seen[name].left = True
            self._changed[name] = None
            self.unhealthy.add(name)

    def dismiss(self, name: str, now_ms: int) -> None:
        """Say goodbye on behalf of a node without gale-node, whether it still answers or not."""
        self._seen.pop(name, None)
        self._seen[name] = _Seen(now_ms, left=True)
        self._changed[name] = None

    # Time.

    def tick(self, state: ClusterState, now_ms: int, rest_ms: int = 0) -> None:
        """Note the passing of time, and start to time the nodes for which the log has a vote of this load balancer.

        `rest_ms` is how much longer than usual the caller has chosen to wait since the last tick.
        """
        self._update_timeout(state, now_ms)
        if self._ticked_ms is not None and (late_ms := now_ms - self._ticked_ms - rest_ms) > self._stall_ms:
            self._extend_deadlines(late_ms)
            self._ticked_ms += late_ms
        self._allow_for_backlog(state, now_ms)
        self._ticked_ms = now_ms
        if self.probes_are_late:
            # A node that was not probed is not at fault. It can fail only after one of its checks has failed.
            for name in self._silent(now_ms):
                seen = self._seen[name]
                if seen.probed and seen.serving and not seen.reason:
                    seen.seen_ms = now_ms
                    self._seen.move_to_end(name)
        if state.nodes is self._nodes:
            return
        self._nodes = state.nodes
        counts = {name: node.checks.get(self._me, -1) for name, node in state.nodes.items()}
        self.has_agents = any(self._me in node.checks and not node.info.agentless for node in state.nodes.values())
        self._missed = frozenset(name for name, count in counts.items() if count == 0)
        for name, count in counts.items():
            if count > 0 and name not in self._seen:
                self._seen[name] = _Seen(now_ms)

    def _allow_for_backlog(self, state: ClusterState, now_ms: int) -> None:
        """Restart the timeout of overdue agents if their heartbeats may be waiting in this process."""
        since_ms = self.self_call_since_ms
        if since_ms is not None and now_ms - since_ms > min(self._timeout_ms // 3, SELF_CALL_MAX_MS):
            self._backlog_ms = self._backlog_ms[0] if self._backlog_ms else since_ms, now_ms
        if self._backlog_ms:
            began_ms, noticed_ms = self._backlog_ms
            if now_ms - noticed_ms <= min(noticed_ms - began_ms, RECOVERY_MAX_MS):
                for name in list(self._overdue_agents(state, now_ms)):
                    self._seen[name].seen_ms = now_ms
                    self._seen.move_to_end(name)
            elif self.timeout_has_passed(noticed_ms, now_ms):
                self._backlog_ms = None
        self.needs_self_call = self._backlog_ms is not None or any(self._overdue_agents(state, now_ms))

    def _overdue_agents(self, state: ClusterState, now_ms: int) -> Iterator[str]:
        """Yield the agents that were not heard for half the timeout, and had not failed by the previous tick."""
        for name, seen in self._seen.items():
            if 2 * (now_ms - seen.seen_ms) < self._timeout_ms:
                break
            node = state.nodes.get(name)
            has_agent = not (seen.probed or (node and node.info.agentless))
            fails_second_check = seen.serving and seen.reason
            if has_agent and not fails_second_check and not self.is_silent(name, self._ticked_ms or now_ms):
                yield name

    def _extend_deadlines(self, pause_ms: int) -> None:
        """Extend all deadlines by the time for which this process was suspended and could receive nothing."""
        for seen in self._seen.values():
            seen.seen_ms += pause_ms

    def _update_timeout(self, state: ClusterState, now_ms: int) -> None:
        """Apply the committed `checks_timeout`.

        A shorter timeout applies only after the longer one has passed, because until then nodes may still send their
        heartbeats at the slower pace.
        """
        timeout_ms = state.shared.health.checks_timeout_ms
        if timeout_ms < self._timeout_ms and self._timeout_is_committed and self._seen:
            if self._shorter_from_ms is None:
                self._shorter_from_ms = now_ms + self._timeout_ms
            if now_ms < self._shorter_from_ms:
                return
        self._timeout_ms = timeout_ms
        self._shorter_from_ms = None
        self._timeout_is_committed = state.reference is not None

    def until_silence_ms(self, now_ms: int) -> int | None:
        """Return the time until the next node counts as silent, or None if one is silent already or none is known."""
        oldest = next(iter(self._seen.values()), None)
        until_ms = oldest.seen_ms + self._timeout_ms - now_ms if oldest else 0
        return until_ms if until_ms > 0 else None

    def until_overdue_ms(self, now_ms: int) -> float:
        """Return the time until some node has been silent for half the timeout. Ticks must be frequent from then on.

        A suspension of this process that is long enough to make a node silent is then noticed even during a rest.
        """
        oldest = next(iter(self._seen.values()), None)
        return oldest.seen_ms + self._timeout_ms // 2 - now_ms if oldest else math.inf

    def _silent(self, now_ms: int) -> dict[str, None]:
        """Return the names of the silent nodes as an ordered set, without visiting the other nodes."""
        silent: dict[str, None] = {}
        for name, seen in self._seen.items():
            if now_ms - seen.seen_ms < self._timeout_ms:
                break
            silent[name] = None
        return silent

    # Reports.

    def has_news(self, state: ClusterState, leads: bool) -> bool:
        """Return whether there may be something to report other than silence.

        Heartbeats that only confirm the log are dropped, so a call after each heartbeat examines only that one.
        """
        for name in list(self._changed):
            seen = self._seen[name]
            if seen.left or self._observation(state, name, seen, False, leads):
                return True
            del self._changed[name]
        return bool(self._batched)

    def due(
        self, state: ClusterState, now_ms: int, leads: bool = True, is_delayed: Callable[[str], bool] = lambda _: False
    ) -> tuple[c.Observation, ...]:
        """Return the observations that the log lacks, as many as fit into one report.

        Call it again only after the previous report has ended. `leads` says whether this load balancer is the leader.
        The failure of a node for which `is_delayed` is true waits for a later report.
        """
        self._update_timeout(state, now_ms)
        due: list[c.Observation] = []
        bytes_left = c.REPORT_BYTES_MAX
        silent = self._silent(now_ms)
        batching = now_ms < self._batch_until_ms
        if not batching:
            self._changed = self._batched | self._changed
            self._batched = {}
        for name in dict.fromkeys((*silent, *self._changed)):
            seen, node = self._seen[name], state.nodes.get(name)
            joins = seen.serving and not seen.left and name not in silent and (not node or node.phase is Phase.JOINING)
            if joins and batching:
                self._batched[name] = self._changed.pop(name)
                continue
            observation = self._observation(state, name, seen, name in silent, leads)
            if isinstance(observation, c.Missed | c.NotServing | c.Goodbye) and is_delayed(name):
                continue
            has_reason = seen.reason and not state.why_unsupported(ON_FAILURE_SINCE)
            if has_reason and isinstance(observation, c.Missed | c.NotServing):
                observation = replace(observation, reason=seen.reason[: c.REASON_MAX])
            if observation:
                bytes_left -= c.max_encoded_size(observation)
                if bytes_left < 0:
                    self._batch_until_ms = 0  # The next report is full already.
                    break
                due.append(observation)
                if joins:
                    self._batch_until_ms = now_ms + min(len(state.nodes) // NODES_PER_MS, BATCH_MAX_MS)
            elif name in silent or seen.left:
                self._forget(name)
            if not (observation and seen.left):
                self._changed.pop(name, None)
        return tuple(due)

    def _observation(
        self, state: ClusterState, name: str, seen: _Seen, silent: bool, leads: bool
    ) -> c.Observation | None:
        """Return what the log does not know about a node yet, or None if it is up to date."""
        node = state.nodes.get(name)
        committed = node.checks.get(self._me, 0) if node else 0
        if seen.left:
            return c.Goodbye(name) if node and node.phase not in (Phase.LEFT, Phase.BANNED) else None
        if silent:
            return c.Missed(name) if committed > 0 else None
        if not seen.serving:
            return c.NotServing(name) if node and (node.phase.forwards or (node.checks and not seen.probed)) else None
        info = seen.info
        if info and seen.probed and not leads:
            # A follower only votes on a node that the log describes. It introduces one that the log lists, because the
            # leader may be unable to reach it, as with a container of the follower's machine.
            known = node is not None and node.phase is not Phase.LEFT and node.info.address == info.address
            listed = state.shared.listed.get(name) if state.config_in_log else None
            info = node.info if node and known else info if listed and listed.address == info.address else None
        if info and not (node and (node.phase is Phase.BANNED or (seen.assumed and node.phase is Phase.FAILED))):
            # The count is one more than the committed one. Heartbeats that arrive while a report is in flight are not
            # counted, so a node may get traffic a little later, but never too early.
            needed = state.shared.health.checks_before_routing
            count = needed if seen.probed else min(committed + 1, needed)
            if count != committed or node is None or node.info != info:
                return c.Passed(info, count)
        return None

    def _forget(self, name: str) -> None:
        del self._seen[name]
        self._batched.pop(name, None)
        self.unhealthy.discard(name)

    # Questions about one node.

    def knows(self, name: str) -> bool:
        return name in self._seen

    def is_silent(self, name: str, now_ms: int) -> bool:
        return name not in self._seen or now_ms - self._seen[name].seen_ms >= self._timeout_ms

    def is_heard(self, name: str, now_ms: int) -> bool:
        """Return whether the node's last heartbeat was on time."""
        seen = self._seen.get(name)
        return bool(seen and seen.info and not seen.left and 2 * (now_ms - seen.seen_ms) < self._timeout_ms)

    def heard_ms(self, name: str) -> int | None:
        """Return the time of the node's last heartbeat, or None if it has sent none or has been forgotten."""
        seen = self._seen.get(name)
        return seen.seen_ms if seen and seen.info else None

    def says_not_serving(self, name: str) -> bool:
        """Return whether the node's last heartbeat said that it is not serving."""
        return name in self._seen and not self._seen[name].serving

    def status(self, name: str, now_ms: int) -> str:
        """Return UP or DOWN, or an empty string for a node that this load balancer has not seen yet."""
        if name not in self._seen:
            return DOWN if name in self._missed else ""
        if name in self.unhealthy or self.is_silent(name, now_ms):
            return DOWN
        return UP if self._seen[name].info else ""

    def reason(self, name: str) -> str:
        """Return the reason that a node has given for not serving, if any."""
        return self._seen[name].reason if name in self.unhealthy and not self._seen[name].left else ""

    # Questions about all nodes.

    def suspects(self, state: ClusterState, now_ms: int) -> Iterator[str]:
        """Yield the nodes that are down here, and the agents that are overdue for another reason than a backlog."""
        yield from (*self.unhealthy, *self._silent(now_ms))
        if self._backlog_ms is None:
            yield from self._overdue_agents(state, now_ms)

    @property
    def has_missed_nodes(self) -> bool:
        """Return whether the log has a vote of this load balancer against some node."""
        return bool(self._missed)

    @property
    def is_overloaded(self) -> bool:
        """Return whether a backlog of heartbeats has lasted for a whole timeout."""
        return self._backlog_ms is not None and self.timeout_has_passed(*self._backlog_ms)

    def seen_addresses(self) -> frozenset[str]:
        """Return the addresses of the nodes that this load balancer has seen itself."""
        return frozenset(seen.info.address for seen in self._seen.values() if seen.info)

    def timeout_has_passed(self, since_ms: int, now_ms: int) -> bool:
        return now_ms - since_ms >= self._timeout_ms
