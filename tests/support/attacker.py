"""Runs attacks.py against a load balancer of a lab, for the fault tests."""

import json
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

from gale.codec import raft_messages
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from tests.support.connections import connect

ATTACKS = Path(__file__).with_name("attacks.py")
PORTS = {"raft": 9090, "checks": 7070, "api": 5555}


def nice(is_timed: bool) -> list[str]:
    """Return a prefix that lowers the attacker's priority, so that its CPU use does not distort measured times.

    Linux divides CPU time among sessions first, so the attacker gets a session with a low priority. A run whose times
    do not count does without that, because the attacker would starve on a busy machine.
    """
    in_low_session = 'echo 19 2>/dev/null >/proc/self/autogroup; exec nice -n 19 "$@"'
    return ["setsid", "sh", "-c", in_low_session, "sh"] if is_timed else ["nice", "-n", "5"]


def hello_frame(lab: Lab, name: str, listener: str) -> bytes:
    """Return the first Raft frame that `name` would send to `listener`.

    It is the frame that the listener itself sends, with the address replaced.
    """
    to = str(lab.topology.instance(listener).private), PORTS["raft"]
    with connect(lab, name, to) as connection, connection.makefile("rb") as reader:
        hello = raft_messages.decode_hello(reader.read(int.from_bytes(reader.read(4))))
    return raft_messages.encode_hello(replace(hello, address=f"{lab.topology.instance(name).private}:{to[1]}"))


@dataclass(slots=True)
class Attacker:
    """An Attacker runs attack processes against one load balancer, and collects their reports.

    An unknown peer attacks from the operators' machine. An attacker with a listed address runs on another load
    balancer, beside its gale-lb, and can start with that load balancer's first frame.
    """

    lab: Lab
    target: str
    canary: Path
    is_timed: bool
    running: list[subprocess.Popen[str]] = field(default_factory=list)

    def start(self, namespace: str, port: int, kind: str, **settings: object) -> None:
        at = f"{self.lab.topology.instance(self.target).private}:{port}"
        options = {"kind": kind, "at": at, "canary": self.canary, **settings}
        arguments = [f"--{key}={value}" for key, value in options.items()]
        command = namespace_command(namespace, [*nice(self.is_timed), sys.executable, "-P", str(ATTACKS), *arguments])
        self.running.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))

    def send_random_bytes(self, count: int) -> None:
        """Send pickled code and this many random messages to every port, as an unknown peer."""
        for port in PORTS.values():
            self.start(self.lab.topology.switch_namespace, port, "gadgets")
            self.start(self.lab.topology.switch_namespace, port, "bytes", count=count)

    def send_garbage_as(self, follower: str, count: int) -> None:
        """Flood the Raft port from a follower's address. Posing as the leader could cause an election."""
        namespace = self.lab.topology.instance(follower).namespace
        hello = hello_frame(self.lab, follower, self.target).hex()
        self.start(namespace, PORTS["raft"], "bytes", count=count)
        self.start(namespace, PORTS["raft"], "gadgets")
        self.start(namespace, PORTS["raft"], "gadgets", hello=hello)
        self.start(namespace, PORTS["raft"], "bytes", count=count, seed=2, hello=hello)
        self.start(namespace, PORTS["raft"], "oversize", count=2, hello=hello)

    def hold_connections(self, seconds: float) -> None:
        """Send oversized frames to every port, and keep 100 slow connections open to each."""
        for port in PORTS.values():
            self.start(self.lab.topology.switch_namespace, port, "oversize", count=2)
            self.start(self.lab.topology.switch_namespace, port, "slow", count=100, seconds=seconds)

    def finish(self, within_s: float) -> Counter[str]:
        """Wait for all attack processes, and return the sums of their counts, such as "connected" and "sent"."""
        counts = Counter[str]()
        try:
            for process in self.running:
                output, _ = process.communicate(timeout=within_s)
                assert process.returncode == 0
                counts.update(json.loads(output))
        finally:
            for process in self.running:
                process.kill()
                process.wait()
            self.running.clear()
        return counts
