"""Runs real clients through a load balancer, such as curl and iperf3, and returns what they observed."""

import json
import re
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from gale_lab.cluster import Lab
from gale_lab.options import IPERF
from gale_lab.topology import InstanceRole, endpoint
from tests.support.clients import FlowFeed, keep_flows
from tests.support.waiting import until

STREAMS = 10
MODES = ("l2", "l3", "l4")
VERSIONS = (4, 6)
MATRIX = [(mode, version) for mode in MODES for version in VERSIONS]
MATRIX_IDS = [f"{mode} IPv{version}" for mode, version in MATRIX]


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


def download(lab: Lab, target: str, size: int, client: str) -> int:
    """Download `size` bytes, and return how many arrived."""
    words = ["curl", "--silent", "--max-time", "25", "--output", "/dev/null", "--write-out", "%{size_download}"]
    result = lab.run(client, [*words, f"http://{target}/bytes/{size}"])
    return int(result.stdout)


def upload(lab: Lab, target: str, size: int, client: str) -> int:
    """Upload `size` bytes, and return how many the node says it received."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "upload"
        file.write_bytes(bytes(size))
        words = ["curl", "--silent", "--max-time", "25", "--header", "Expect:", "--upload-file", str(file)]
        result = lab.run(client, [*words, f"http://{target}/up"])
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
def flows(lab: Lab, target: str, count: int = 40, protocol: str = "tcp", client: str = "") -> Iterator[FlowFeed]:
    """Open long-lived flows, and yield them once each has had a response."""
    with keep_flows(lab, target, count, client=client, protocol=protocol, interval_s=0.2) as kept:
        until(lambda: None if kept.last else f"the first answers at {target}", within_s=10)
        assert kept.last is not None
        assert kept.last.alive == count, f"{target}: {kept.broken}"
        yield kept


def wait_for_round(kept: FlowFeed, since_s: float, within_s: float = 10) -> None:
    """Wait for a round of requests on all live flows that started after `since_s`."""
    until(lambda: None if kept.has_round_since(since_s) else "a round of questions", within_s)
