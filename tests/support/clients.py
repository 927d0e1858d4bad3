"""Runs clients in a lab, both real ones such as curl and the programs of this folder, and returns what they saw.

For example: `with run_operators(lab, ["node-1"]) as calls, keep_flows(lab, endpoint) as flows: ...`
"""

import json
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any

from gale_lab.clients.feed import Feed, TrafficFeed
from gale_lab.cluster import Lab
from gale_lab.options import IPERF
from gale_lab.topology import API_PORT, InstanceRole, api_server, endpoint
from tests.support import flows as flow_client
from tests.support import operators
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal

STREAMS = 10
MODES = ("l2", "l3", "l4")
VERSIONS = (4, 6)
MATRIX = [(mode, version) for mode in MODES for version in VERSIONS]
MATRIX_IDS = [f"{mode} IPv{version}" for mode, version in MATRIX]


class OperatorFeed(Feed):
    """An OperatorFeed runs `operators.py`, and collects its calls in the order in which they ended."""

    def __init__(self, namespace: str, plan: operators.Plan, log: Path, environment: Mapping[str, str]) -> None:
        self.all: list[operators.OperatorCall] = []
        command = script(operators.__file__, json.dumps(asdict(plan)))
        super().__init__(namespace, command, log, self._receive, environment)

    def _receive(self, record: Any) -> None:
        self.all.append(operators.OperatorCall(**record))

    def done(self, began_s: float = 0.0) -> list[operators.OperatorCall]:
        """Return the successful calls that started after a given monotonic time."""
        return [call for call in self.all.copy() if call.error is None and call.began_s >= began_s]

    def wait_for_commit(self, began_s: float = 0.0, within_s: float = STARTS_WITHIN_S) -> float:
        """Wait for a successful call that started after a given monotonic time. Return the seconds from then on."""
        until(lambda: None if self.done(began_s) else f"a command that succeeds: {self.all[-3:]}", within_s)
        return min(call.ended_s for call in self.done(began_s)) - began_s


class FlowFeed(Feed):
    """A FlowFeed runs `flows.py`, and collects its rounds."""

    def __init__(self, namespace: str, arguments: Sequence[str], log: Path) -> None:
        self.rounds: list[flow_client.Round] = []
        super().__init__(namespace, script(flow_client.__file__, *arguments), log, self._receive)

    def _receive(self, record: Any) -> None:
        self.rounds.append(flow_client.Round.from_json(record))

    @property
    def last(self) -> flow_client.Round | None:
        return self.rounds[-1] if self.rounds else None

    @property
    def broken(self) -> list[flow_client.Broken]:
        return [broken for round_ in self.rounds.copy() for broken in round_.broken]

    def has_round_since(self, at_s: float) -> bool:
        """Return whether a round of requests has finished that started after a given monotonic time."""
        return self.last is not None and self.last.began_s >= at_s


def script(file: str, *arguments: str) -> list[str]:
    """Return the command line that runs a file with this interpreter. -P keeps its folder off the import path."""
    return [sys.executable, "-P", file, *arguments]


def run_operators(
    lab: Lab, nodes: Sequence[str], *, names: Sequence[str] = (), inside: str | None = None, **plan: Any
) -> OperatorFeed:
    """Start operators who drain and undrain these nodes again and again. `plan` has fields of `operators.Plan`.

    `names` are the load balancers to call, by default all that were started. `inside` calls only that load balancer,
    from its own machine.
    """
    namespace, servers = lab.topology.switch_namespace, lab.servers
    if names:
        servers = tuple(api_server(lab.topology.instance(name)) for name in names)
    if inside is not None:
        namespace, servers = lab.topology.instance(inside).namespace, (f"127.0.0.1:{API_PORT}",)
    return OperatorFeed(namespace, operators.Plan(servers, nodes, **plan), lab.store.log("operators"), lab.environment)


def run_commands(lab: Lab, nodes: Sequence[str], count: int, **options: Any) -> OperatorFeed:
    """Let each operator make this many calls, and wait for their end. `options` are those of `run_operators`."""
    with run_operators(lab, nodes, count=count, **options) as calls:
        until_equal(lambda: len(calls.all), count * options.get("clients", 1), STARTS_WITHIN_S)
    return calls


def keep_flows(
    lab: Lab,
    endpoint: str,
    count: int = 100,
    *,
    client: str = "",
    protocol: str = "tcp",
    interval_s: float = 0.3,
    sources: Sequence[str] = (),
    first_port: int = 0,
    seed: str = "0",
    answer_within_s: float = flow_client.ANSWER_TIMEOUT_S,
) -> FlowFeed:
    """Open long-lived flows from a client, and send a request on each in every round.

    Groups of flows that run at the same time need different values of `seed`.
    """
    settings = {"at": endpoint, "flows": count, "protocol": protocol, "interval": interval_s}
    settings["answer-within"] = answer_within_s
    arguments = [f"--{key}={value}" for key, value in settings.items()]
    arguments += [f"--seed={seed}", f"--first-port={first_port}", *(f"--source={source}" for source in sources)]
    sender = lab.topology.instance(client) if client else lab.topology.usual_client
    return FlowFeed(sender.namespace, arguments, lab.store.log("flows"))


def endpoint_of(lab: Lab, mode: str, version: int, lb: str = "lb-0") -> str:
    """Return the address and port at which one load balancer serves the service of a mode."""
    return endpoint(lab.topology.instance(lb), lab.options.service(mode).port, version)


def nodes(lab: Lab) -> set[str]:
    return {node.name for node in lab.topology.node_instances}


def curl(lab: Lab, target: str, count: int = 100, client: str = "") -> Counter[str]:
    """Send requests on separate connections, and count the responses of each node. Every request must succeed."""
    words = ["curl", "--silent", "--show-error", "--fail", "--max-time", "15", "--header", "Connection: close"]
    result = lab.run(client or lab.topology.usual_client.name, [*words, f"http://{target}/n[1-{count}]"], timeout_s=60)
    assert result.returncode == 0, f"{target}: {result.stderr}"
    responses = [line.split() for line in result.stdout.splitlines()]
    assert [word for _, word in responses] == [f"n{i}" for i in range(1, count + 1)], result.stdout
    return Counter(node for node, _ in responses)


def curl_matrix(lab: Lab, count: int, *clients: str) -> None:
    """Send requests from each of these clients in every mode and IP version. Every request must succeed."""
    for client, cell in product(clients, MATRIX):
        curl(lab, endpoint_of(lab, *cell), count, client)


def missing_answer(lab: Lab, target: str, count: int = 1, client: str = "client") -> str | None:
    """Return None if this many requests on new connections are each answered within a second. This suits `until`."""
    words = ["curl", "--silent", "--show-error", "--fail-early", "--max-time", "1", "--header", "Connection: close"]
    result = lab.run(client, [*words, f"http://{target}/n[1-{count}]"])
    return f"{target}: {result.stderr.strip()}" if result.returncode else None


def download(lab: Lab, target: str, size: int, client: str) -> int:
    """Download `size` bytes, and return how many arrived."""
    words = ["curl", "--silent", "--max-time", "25", "--output", "/dev/null", "--write-out", "%{size_download}"]
    result = lab.run(client, [*words, f"http://{target}/bytes/{size}"])
    return int(result.stdout)


def upload(lab: Lab, target: str, size: int, client: str, *options: str) -> int:
    """Upload `size` bytes with these further options of curl, and return how many the node says it received."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "upload"
        file.write_bytes(bytes(size))
        words = ["curl", "--silent", "--max-time", "25", "--header", "Expect:", "--upload-file", str(file)]
        result = lab.run(client, [*words, *options, f"http://{target}/up"], timeout_s=WAIT_S)
    response = result.stdout.split()
    return int(response[1]) if len(response) == 2 else 0


@dataclass(frozen=True, slots=True)
class Speed:
    """A Speed is the bits per second that arrived in each direction, summed over all streams."""

    to_node: float
    from_node: float


def iperf(lab: Lab, mode: str, version: int, seconds: int = 1) -> Speed:
    """Run iperf3 with ten streams in both directions at once. Every stream must carry data."""
    service = next(s for s in lab.options.services if s.name == f"{IPERF}{mode}")
    address = dict(lab.topology.instance("lb-0").serves)[version]
    words = ["iperf3", "--client", address, "--port", str(service.port), "--parallel", str(STREAMS)]
    result = lab.run(
        lab.topology.usual_client.name, [*words, "--bidir", "--time", str(seconds), "--json"], timeout_s=seconds + 20
    )
    report = json.loads(result.stdout)
    assert "error" not in report, report["error"]
    end = report["end"]
    assert len(end["streams"]) == 2 * STREAMS
    for stream in end["streams"]:
        assert stream["receiver"]["bytes"] or stream["sender"]["bytes"], stream
    return Speed(end["sum_received"]["bits_per_second"], end["sum_received_bidir_reverse"]["bits_per_second"])


def flush_path_mtu_caches(lab: Lab) -> None:
    """Make every machine forget the path MTUs that it has learned."""
    for instance in lab.topology.instances:
        for family in ("-4", "-6"):
            lab.run(instance.name, ["ip", family, "route", "flush", "cache"])


def machines_with_path_mtu(lab: Lab, mtu: int, version: int) -> set[str]:
    """Return the nodes and clients that have learned this path MTU for some destination."""
    machines = set()
    for instance in lab.topology.instances:
        if instance.role in (InstanceRole.NODE, InstanceRole.CLIENT):
            routes = lab.run(instance.name, ["ip", f"-{version}", "route", "show", "cache"]).stdout
            if re.search(rf"\bmtu {mtu}\b", routes):
                machines.add(instance.name)
    return machines


@contextmanager
def flows(
    lab: Lab, target: str, count: int = 40, protocol: str = "tcp", client: str = "", **options: Any
) -> Iterator[FlowFeed]:
    """Open long-lived flows, and yield them once each has had a response. `options` are those of `keep_flows`."""
    with keep_flows(lab, target, count, client=client, protocol=protocol, interval_s=0.2, **options) as kept:
        until(lambda: None if kept.last else f"the first answers at {target}", within_s=10)
        assert kept.last is not None
        assert kept.last.alive == count, f"{target}: {kept.broken}"
        yield kept


def wait_for_round(kept: FlowFeed, since_s: float | None = None, within_s: float = 10) -> None:
    """Wait for a round of requests on all live flows that started after `since_s`, or else after now."""
    since_s = time.monotonic() if since_s is None else since_s
    until(lambda: None if kept.has_round_since(since_s) else "a round of requests", within_s)


def assert_intact(*feeds: FlowFeed, within_s: float = 10) -> None:
    """Wait for another round, and check that no flow broke, got another flow's response or moved to another node."""
    since_s = time.monotonic()
    for kept in feeds:
        wait_for_round(kept, since_s, within_s)
        assert (kept.broken, kept.last.crossed, kept.last.moved) == ([], 0, 0)


def wait_for_answers(traffic: TrafficFeed, count: int = 20, within_s: float = 10) -> float:
    """Wait for more than `count` further answers, and return the time."""
    since_s = time.monotonic()
    until(lambda: None if traffic.between(since_s).ok > count else f"{count} answers", within_s)
    return time.monotonic()


def assert_no_failures(*feeds: TrafficFeed) -> None:
    """Check that these clients, which have ended, had no failed request."""
    for traffic in feeds:
        assert not traffic.final.total.failed, {at: counts.failures for at, counts in traffic.final.endpoints.items()}
