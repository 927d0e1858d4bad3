"""Builds a lab for measurements with many nodes.

Its state directories are on a real disk, and it has routes to the addresses of simulated nodes (node_simulator.py).
"""

import math
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pyroute2.iproute.linux import IPRoute

from gale.errors import LabError
from gale_lab import netns, processes
from gale_lab.clients.feed import Feed
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.store import Store
from gale_lab.topology import OPERATOR_ADDRESS, Instance
from tests.support.waiting import until

SIMULATED_NETWORK = "10.78.0.0/16"
NODE_PORT = 7070
LOCAL_TABLE = 255


@contextmanager
def large_lab(options: LabOptions, disk: Path, prefix: str = "gale-bench") -> Iterator[Lab]:
    """Run a lab with its files below `disk`, and remove it at the end."""
    lab = Lab(prefix)
    lab.down()  # A measurement that was killed may have left a lab behind.
    lab.store = Store(prefix, disk)
    lab.down()
    try:
        lab.up(options)
        netns.inside(lab.topology.switch_namespace, _make_local)
        for lb in lab.topology.lbs:
            netns.inside(lb.namespace, _route_to_simulator)
        lab.wait_routing(within_s=180)  # The first start has to compile the BPF programs.
        yield lab
    finally:
        lab.down()


def _make_local() -> None:
    with IPRoute() as route:
        route.route("add", dst=SIMULATED_NETWORK, type="local", table=LOCAL_TABLE, scope="host", oif=1)


def _route_to_simulator() -> None:
    """Route the simulated nodes' network to the switch's namespace, where all of its addresses are local."""
    with IPRoute() as route:
        route.route("add", dst=SIMULATED_NETWORK, gateway=OPERATOR_ADDRESS)


class SimulatedNodes(Feed):
    """SimulatedNodes is a running node simulator whose nodes send checks to the given load balancers.

    `line` is its most recent line of statistics, and `lines` has all of them.
    """

    def __init__(self, lab: Lab, lbs: tuple[Instance, ...], nodes: int, interval_s: float, first: int = 1) -> None:
        self.nodes = nodes
        self.lbs = lbs
        self.line: dict[str, Any] = {}
        self.lines: list[dict[str, Any]] = []
        self._silenced: dict[str, float] = {}
        servers = ",".join(f"{lb.private}:{NODE_PORT}" for lb in lbs)
        program = [sys.executable, "-P", str(Path(__file__).with_name("node_simulator.py")), "--servers", servers]
        arguments = ["--nodes", str(nodes), "--interval", str(interval_s), "--reports-to", str(len(lbs))]
        arguments += ["--first", str(first)]
        super().__init__(
            lab.topology.switch_namespace, [*program, *arguments], lab.store.log("node-simulator"), self._receive
        )
        processes.raise_priority(self._process.pid)  # Otherwise busy load balancers would make its checks late.

    def _receive(self, line: Any) -> None:
        if "silent" in line:
            self._silenced[line["silent"]] = line["last_s"]
        else:
            self.line = line
            self.lines.append(line)

    def silence(self, node: str) -> float:
        """Make a node stop sending checks, and return the monotonic time of its last one."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{node}\n".encode())
        self._process.stdin.flush()
        until(lambda: None if node in self._silenced else f"{node} still sends checks", 5, 0.002)
        return self._silenced[node]

    def not_routing(self) -> int:
        """Return how many nodes a load balancer does not report as healthy, on average. Raises LabError."""
        if not self.running:
            raise LabError("the node simulator has exited; see node-simulator.log in the lab's logs")
        return math.ceil(self.nodes - self.line.get("standing", {}).get("routing", 0) / len(self.lbs))

    def wait_routing(self, within_s: float) -> float:
        """Wait until every load balancer reports every node as healthy, and return the seconds that this took."""
        streams = self.nodes * len(self.lbs)
        return until(lambda: f"of {streams} streams: {self.line}" if self.not_routing() else None, within_s, 0.1)


def let_nodes_join(simulators: Sequence[SimulatedNodes], within_s: float) -> None:
    """Wait until all nodes are healthy, or for `within_s`. Overload is a result to report, and so raises no error."""
    deadline_s = time.monotonic() + within_s
    while any(simulator.not_routing() for simulator in simulators) and time.monotonic() < deadline_s:
        time.sleep(0.1)


def pid_of(lab: Lab, name: str) -> int:
    return lab.running(name)["lb"].pid
