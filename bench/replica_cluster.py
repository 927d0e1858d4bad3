"""Runs three Raft replicas (bench/replica.py) on the loopback interface, with their journals on a real disk."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from gale.errors import LabError
from tests.support.waiting import until

ADDRESSES = [f"127.0.0.{11 + number}:21000" for number in range(3)]
CONVERGES_WITHIN_S = 20.0


class Replica:
    """A Replica is the handle of one replica's process. It sends commands and reads the replies."""

    def __init__(self, address: str, directory: Path, certificates: Path) -> None:
        self.address = address
        self.directory = directory
        program = [sys.executable, "-P", str(Path(__file__).with_name("replica.py"))]
        arguments = ["--me", address, "--quorum", ",".join(ADDRESSES), "--directory", str(directory)]
        arguments += ["--certificates", str(certificates)]
        with directory.with_suffix(".log").open("ab") as errors:
            self._process = subprocess.Popen(
                [*program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            )
        self.read_reply()  # The first one says that it has started.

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


class ReplicaCluster:
    """A ReplicaCluster runs only consensus: the Raft library, and gale's transport, journal and state."""

    def __init__(self, disk: Path, certificates: Path) -> None:
        self._disk = disk
        self._certificates = certificates
        self.running: dict[str, Replica] = {}

    def start(self, address: str) -> None:
        self.running[address] = Replica(address, self._disk / address.replace(":", "-"), self._certificates)

    def kill(self, address: str) -> float:
        return self.running.pop(address).kill()

    def read_replies(self) -> list[dict[str, Any]]:
        """Read every running replica's reply to a command that was sent to all of them."""
        return [replica.read_reply() for replica in self.running.values()]

    def wait_converged(self) -> None:
        """Wait until all running replicas are ready, and agree on the leader and the applied index."""

        def missing() -> str | None:
            statuses = [replica.call("status") for replica in self.running.values()]
            if not all(status["ready"] and status["quorum"] for status in statuses):
                return "not all replicas are ready"
            views = {(status["leader"], status["applied_index"]) for status in statuses}
            return None if len(views) == 1 else "the replicas differ"

        until(missing, CONVERGES_WITHIN_S, 0.002)

    def leader(self) -> str:
        self.wait_converged()
        return str(next(iter(self.running.values())).call("status")["leader"])


@contextmanager
def replica_cluster(disk: Path, certificates: Path) -> Iterator[ReplicaCluster]:
    """Run a cluster with empty journals. Its files are kept if the block fails."""
    shutil.rmtree(disk, ignore_errors=True)
    disk.mkdir(parents=True)
    cluster = ReplicaCluster(disk, certificates)
    try:
        for address in ADDRESSES:
            cluster.start(address)
        cluster.wait_converged()
        yield cluster
        shutil.rmtree(disk)
    finally:
        for address in list(cluster.running):
            cluster.kill(address)
