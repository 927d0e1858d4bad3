"""Reads and writes the marks of members that take no connections (bpf/retry.c)."""

import socket
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

NODES_PER_POLL = 64


class MemberPort(NamedTuple):
    """`struct member` of bpf/member_selection.h."""

    node: int
    port: int
    generation: int
    version: int


class Ejections:
    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._due: list[int] = []
        self._traffic: dict[int, tuple[int, int, bool]] = {}  # packets sent, new flows, and whether an answer is due

    def read(self) -> dict[MemberPort, int]:
        """Members that are marked or suspected -> the number of a listener that leads to each."""
        return {
            MemberPort(key.node, socket.ntohs(key.port), key.birth, key.version): mark.listener
            for key, mark in self._maps["outliers"].entries()
        }

    def eject(self, member: MemberPort, listener: int) -> None:
        """New flows avoid the member for the next seconds."""
        now, marks = jiffies.now() & 0xFFFFFFFF, self._maps["outliers"]
        marks.update(self._key(member), marks.Leaf(since=now, listener=listener, ejected=1))
        memoryview(self._maps["suspects"].mmap()).cast("I")[member.node] = now | 1

    def restore(self, member: MemberPort) -> None:
        self._maps["outliers"].delete(self._key(member))

    def _key(self, member: MemberPort) -> Any:
        return self._maps["outliers"].Key(member.node, socket.htons(member.port), member.generation, member.version)

    def silent_nodes(self, nodes: Iterable[int]) -> list[int]:
        """Nodes that got new flows and have sent nothing for two looks. Each call looks at the next few of them.

        So a dead machine shows long before its clients repeat their SYNs.
        """
        due, silent = self._due or sorted(nodes), []
        self._due = due[NODES_PER_POLL:]
        for node, (_, _, sent, _, flows) in self._maps["node_traffic"].totals(due[:NODES_PER_POLL]).items():
            sent_before, flows_before, awaited = self._traffic.get(node, (0, 0, False))
            quiet = 0 < sent == sent_before
            self._traffic[node] = sent, flows, quiet and flows > flows_before
            if quiet and awaited:
                silent.append(node)
        return silent
