"""Reads and writes the table of members that new flows avoid because they accept no connections (bpf/nat/retry.c).

The packet path enters a member when it refuses a connection. Outlier detection (gale/lb/checks/outlier_detection.py)
probes the members in the table, and keeps them ejected or restores them.
"""

import socket
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

NODES_PER_POLL = 64


class MemberPort(NamedTuple):
    """A MemberPort is one port of one node, for one IP version. It is `struct member` of bpf/nat/member_selection.h."""

    node: int
    port: int
    generation: int
    version: int


class Ejections:
    """Ejections gives access to the ejected and suspected members in one set of maps."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._due: list[int] = []  # the nodes that `silent_nodes` has not examined yet in this round
        # For each node: the packets that it has sent, its new flows, and whether a reply from it is overdue.
        self._traffic: dict[int, tuple[int, int, bool]] = {}
        self.new_flows = 0
        """`silent_nodes` has seen this many new flows so far."""

    def read(self) -> dict[MemberPort, int]:
        """Return the members that are ejected or suspected, each with the number of a listener that leads to it."""
        return {
            MemberPort(key.node, socket.ntohs(key.port), key.birth, key.version): outlier.listener
            for key, outlier in self._maps["outliers"].entries()
        }

    def eject(self, member: MemberPort, listener: int) -> None:
        """Make new flows avoid the member for the next few seconds."""
        now = jiffies.now() & 0xFFFFFFFF
        outliers = self._maps["outliers"]
        outliers.update(self._key(member), outliers.Leaf(since=now, listener=listener, ejected=1))
        self._maps["globals"].field("suspects").cast("I")[member.node] = now | 1

    def restore(self, member: MemberPort) -> None:
        """Let new flows go to the member again."""
        self._maps["outliers"].delete(self._key(member))

    def _key(self, member: MemberPort) -> Any:
        return self._maps["outliers"].Key(member.node, socket.htons(member.port), member.generation, member.version)

    def silent_nodes(self, nodes: Iterable[int]) -> list[int]:
        """Return the nodes that got new flows but have sent nothing during two polls. Each call examines the next few
        nodes.

        This reveals a dead machine long before its clients retransmit their SYNs.
        """
        due = self._due or sorted(nodes)
        silent = []
        self._due = due[NODES_PER_POLL:]
        for node, (_, _, sent, _, flows) in self._maps["node_traffic"].totals(due[:NODES_PER_POLL]).items():
            sent_before, flows_before, awaited = self._traffic.get(node, (0, 0, False))
            self.new_flows += flows - flows_before
            quiet = 0 < sent == sent_before
            self._traffic[node] = sent, flows, quiet and flows > flows_before
            if quiet and awaited:
                silent.append(node)
        return silent
