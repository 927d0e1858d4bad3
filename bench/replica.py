"""Runs the Raft replica of one load balancer as a process, without data plane or nodes.

It reads commands from its standard input.
"""

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any

import uvloop

import gale
from gale.codec.log import LogCodec
from gale.core.cluster.handshake import Hello
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.state.commands import Announce, Command, Drain, Passed, Report
from gale.core.state.outcome import Applied
from gale.errors import ConsensusError
from gale.lb.load_balancer import tune_gc
from gale.net.tls import Credentials
from gale.raft.consensus import RaftConsensus
from gale.raft.disk import Disk
from gale.raft.tcp import TcpStreams
from gale.runtime.clock import SystemClock
from gale.runtime.log import Refusals, configure

SHARED = SharedConfig(HealthPolicy(checks_before_routing=1), (Service("default", 8080, 80),))
REPORT_MAX = 128
POLL_S = 0.001
RETRY_S = 0.005


def info(number: int) -> NodeInfo:
    return NodeInfo(f"node-{number}", f"10.78.{number >> 8}.{number & 255}", reports_to=3)


class Replica:
    """A Replica carries out the benchmark's commands. Each command is a line, and each reply is a line of JSON.

    status            report the leader and the applied index
    commit N          commit N commands in sequence, and report how long each took
    throughput S      commit commands in sequence for S seconds, and report how many
    next              commit one command, and report when it was committed (CLOCK_MONOTONIC)
    fill N            report N nodes as healthy, and report how many receive traffic
    snapshot          write a snapshot, and report its size
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self._me: str = options.me
        self._quorum = tuple(sorted(options.quorum.split(",")))
        self._file: Path = options.directory / "snapshot"
        hello = Hello(self._me, self._quorum, SHARED)
        disk = Disk(options.directory)
        refusals = Refusals("refused")
        ip = self._me.rpartition(":")[0]
        own = Credentials(*(options.certificates / name for name in ("ca.crt", f"{ip}.crt", f"{ip}.key")))
        streams = TcpStreams(self._me, self._quorum, refusals, own)
        self.consensus = RaftConsensus(hello, disk, LogCodec(), streams, SystemClock(), refusals)

    async def status(self) -> dict[str, Any]:
        status = self.consensus.status()
        return {
            "leader": status.leader,
            "quorum": status.quorum,
            "ready": self.consensus.ready,
            "applied_index": status.applied_index,
        }

    async def commit(self, count: str) -> dict[str, Any]:
        taken_ms = []
        for _ in range(int(count)):
            began_s = time.perf_counter()
            await self._propose(self._no_op())
            taken_ms.append(1000 * (time.perf_counter() - began_s))
        return {"taken_ms": taken_ms}

    async def throughput(self, seconds: str) -> dict[str, Any]:
        done = 0
        began_s = time.monotonic()
        while time.monotonic() - began_s < float(seconds):
            await self._propose(self._no_op())
            done += 1
        return {"commands": done, "seconds": time.monotonic() - began_s}

    async def next(self) -> dict[str, Any]:
        await self._propose(self._no_op())
        return {"committed_s": time.monotonic()}

    async def fill(self, count: str) -> dict[str, Any]:
        await self._announce()
        for first in range(1, int(count) + 1, REPORT_MAX):
            numbers = range(first, min(first + REPORT_MAX, int(count) + 1))
            await self._propose(Report(_wall_ms(), self._me, tuple(Passed(info(number), 1) for number in numbers)))
        routing = sum(node.phase is Phase.ROUTING for node in self.consensus.state.nodes.values())
        return {"routing": routing}

    async def snapshot(self) -> dict[str, Any]:
        file = self._file
        before = file.stat().st_mtime_ns if file.exists() else 0
        self.consensus._replica.forceLogCompaction()
        while not file.exists() or file.stat().st_mtime_ns == before:  # noqa: ASYNC110  the library calls nobody back
            await asyncio.sleep(POLL_S)
        return {"bytes": file.stat().st_size}

    async def _announce(self) -> None:
        api = f"{self._me.rpartition(':')[0]}:5555"
        leads = self.consensus.status().leader == self._me
        me = Announce(_wall_ms(), self._me, api, gale.__version__, SHARED, False, leads, self._quorum)
        await self._propose(me)

    def _no_op(self) -> Command:
        """Return a command that is replicated and applied like any other, but changes nothing."""
        return Drain(_wall_ms(), "nobody", on=True)

    async def _propose(self, command: Command) -> None:
        while True:
            try:
                outcome = await self.consensus.propose(command)
            except ConsensusError:
                await asyncio.sleep(RETRY_S)
                continue
            if isinstance(command, Report) and not isinstance(outcome, Applied):
                raise RuntimeError(f"a report was not applied: {outcome}")
            return


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


async def run(options: argparse.Namespace) -> None:
    replica = Replica(options)
    await replica.consensus.start(changed=lambda: None)
    tune_gc()
    emit({})
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    while line := await reader.readline():
        command, *arguments = line.decode().split()
        emit(await getattr(replica, command)(*arguments))
    await replica.consensus.stop()


def emit(reply: dict[str, Any]) -> None:
    print(json.dumps(reply), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Run one Raft replica for a benchmark.")
    parser.add_argument("--me", required=True, help="this replica, as IP:PORT")
    parser.add_argument("--quorum", required=True, help="all replicas, as IP:PORT,IP:PORT,…")
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--certificates", type=Path, required=True, help="the folder with ca.crt, IP.crt and IP.key")
    configure("info")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
