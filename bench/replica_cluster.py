"""Runs several Raft replicas (bench/replica.py) on the loopback interface, with their journals on a real disk."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.large_lab import wait
from gale.errors import LabError

PORT = 21_000
CONVERGES_WITHIN_S = 20.0


class Replica:
    """A Replica is the handle of one replica's process. It sends commands and reads the replies."""

    def __init__(self, address: str, quorum: list[str], directory: Path, certificates: Path | None) -> None:
        self.address = address
        self.directory = directory
        program = [sys.executable, "-P", str(Path(__file__).with_name("replica.py"))]
        arguments = ["--me", address, "--quorum", ",".join(quorum), "--directory", str(directory)]
        tls = ["--certificates", str(certificates)] if certificates else []
        with directory.with_suffix(".log").open("ab") as errors:
            self._process = subprocess.Popen(
                [*program, *arguments, *tls], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            )
        self.started_s = float(self.read_reply()["started_s"])

    def send(self, *command: object) -> None:
        assert self._process.stdin is not None
        print(*command, file=self._process.stdin, flush=True)

    def read_reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise LabError(f"replica {self.address} has exited; see {self.directory}.log")
        reply: dict[str, Any] = json.loads(line)
        return reply

    def call(self, *command: object) -> dict[str, Any]:
        self.send(*command)
        return self.read_reply()

    def kill(self) -> float:
        """Kill the process with SIGKILL, and return the monotonic time just before the signal."""
        now_s = time.monotonic()
        self._process.kill()
        self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        return now_s


def addresses(replicas: int = 3) -> list[str]:
    return [f"127.0.0.{11 + number}:{PORT}" for number in range(replicas)]


class ReplicaCluster:
    """A ReplicaCluster runs only consensus: the Raft library, and gale's transport, journal and state."""

    def __init__(self, disk: Path, certificates: Path | None = None, replicas: int = 3) -> None:
        self._disk = disk
        self._certificates = certificates
        self.addresses = addresses(replicas)
        self.running: dict[str, Replica] = {}

    def directory(self, address: str) -> Path:
        return self._disk / address.replace(":", "-")

    def start(self, address: str) -> Replica:
        replica = Replica(address, self.addresses, self.directory(address), self._certificates)
        self.running[address] = replica
        return replica

    def kill(self, address: str) -> float:
        return self.running.pop(address).kill()

    def read_replies(self) -> list[dict[str, Any]]:
        """Read every running replica's reply to a command that was sent to all of them."""
        return [replica.read_reply() for replica in self.running.values()]

    def wait_converged(self) -> None:
        self.converge_ms()

    def converge_ms(self) -> float:
        """Wait until all running replicas are ready and agree on the leader and the applied index.

        Return the longest stall of any event loop until then, in milliseconds.
        """
        longest_ms = 0.0

        def missing() -> str | None:
            nonlocal longest_ms
            statuses = [replica.call("status") for replica in self.running.values()]
            longest_ms = max(longest_ms, *(float(status["longest_ms"]) for status in statuses))
            if not all(status["ready"] and status["quorum"] for status in statuses):
                return "not all replicas are ready"
            return (
                None
                if len({(reply["leader"], reply["applied_index"]) for reply in statuses}) == 1
                else "the replicas differ"
            )

        wait(missing, CONVERGES_WITHIN_S)
        return longest_ms

    def leader(self) -> str:
        self.wait_converged()
        return str(next(iter(self.running.values())).call("status")["leader"])

    def longest_ms(self) -> float:
        """Return the longest stall of any replica's event loop since its status was last read."""
        return max(float(replica.call("status")["longest_ms"]) for replica in self.running.values())


@contextmanager
def replica_cluster(disk: Path, certificates: Path | None = None, replicas: int = 3) -> Iterator[ReplicaCluster]:
    """Run a cluster with empty journals. Its files are kept if the block fails."""
    shutil.rmtree(disk, ignore_errors=True)
    disk.mkdir(parents=True)
    cluster = ReplicaCluster(disk, certificates, replicas)
    try:
        for address in cluster.addresses:
            cluster.start(address)
        cluster.wait_converged()
        yield cluster
        shutil.rmtree(disk)
    finally:
        for address in list(cluster.running):
            cluster.kill(address)
