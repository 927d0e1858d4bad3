"""Compares requests and bulk transfers through gale (l4) over WireGuard with WireGuard alone.

  gale    client -> load balancer -> tunnel -> node
  router  the same path, but the load balancer's kernel only routes
  alone   load balancer -> tunnel -> node, with nothing in between

The three take turns, and wireguard-go encrypts for all of them. Run `python -m bench.wireguard` as root.
"""

import argparse
import json
import re
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from bench.forwarder_lab import start_nginx
from gale.core.wireguard.peers import PeerChanges
from gale.errors import HostError
from gale.linux.netlink.wireguard import GoDevice
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT, Segment, network
from tests.support.about import about

OWN_SOURCE = "10.77.2.9"
CONNECTIONS, TRIES = 32, 5
ROUNDS, SECONDS = 5, 1
GALE, ROUTER, ALONE = "gale", "plain router", "tunnel alone"


@dataclass(frozen=True, slots=True)
class TrafficPath:
    """A TrafficPath names the instance that sends the traffic, and the addresses that it sends to."""

    source: str
    web: str
    bulk: tuple[str, int]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="run one round")
    parser.add_argument("--json", type=Path, help="also write the figures to this file")
    arguments = parser.parse_args()
    rounds, seconds = (1, 1) if arguments.quick else (ROUNDS, SECONDS)
    lab = Lab("gale-wgbench")
    lab.down()
    try:
        lab.up(LabOptions(load_balancers=1, nodes=1, iperf=True, wireguard=True))
        lab.wait_routing(within_s=60)
        start_nginx(lab, lab.topology.node_instances[0])
        route(lab)
        results = compare(lab, rounds, seconds)
    finally:
        lab.down()
    for name, figures in results.items():
        print(name, *(f"{key} {figure:,.4g}" for key, figure in figures.items()), sep="   ")
    if arguments.json:
        machine = about("python -m bench.wireguard", quick=arguments.quick)
        arguments.json.write_text(json.dumps({"about": machine, "results": results, "rounds": rounds}, indent=1) + "\n")
    return 0


def route(lab: Lab) -> None:
    """Set up the two paths that bypass gale.

    The client reaches the node through the load balancer's kernel. The load balancer reaches it from an extra address,
    because the ports of its usual one belong to gale's flows. The node's WireGuard has to accept both sources.
    """
    balancer = lab.topology.lbs[0]
    node = lab.topology.node_instances[0]
    lab.enable_kernel_routing(balancer.name)
    device = GoDevice(lab.store.directory / "wireguard" / node.name / "private.sock")
    own = f"{balancer.private}/32"
    more = {network(Segment.PUBLIC.number), f"{OWN_SOURCE}/32"}
    (peer,) = (state.peer for state in device.read().peers.values() if own in state.peer.allowed)
    device.change(PeerChanges(written=(replace(peer, allowed=peer.allowed | more),)))
    interface = str(Segment.PRIVATE)
    for words in (
        ["address", "add", f"{OWN_SOURCE}/32", "dev", interface],
        ["route", "replace", f"{node.private}/32", "dev", interface, "src", OWN_SOURCE],
    ):
        _output(lab, balancer.name, ["ip", *words])


def compare(lab: Lab, rounds: int, seconds: int) -> dict[str, dict[str, float]]:
    """Return, for each measurement, the median of every path and the medians of gale's per-round ratios to them."""
    balancer = lab.topology.lbs[0]
    node = lab.topology.node_instances[0]
    iperf = next(service for service in lab.options.services if service.name.startswith("iperf"))
    paths = {
        GALE: TrafficPath("client", lab.topology.endpoints[0], (str(balancer.public), iperf.port)),
        ROUTER: TrafficPath("client", f"{node.private}:{NODE_HTTP_PORT}", (str(node.private), iperf.target_port)),
        ALONE: TrafficPath(balancer.name, f"{node.private}:{NODE_HTTP_PORT}", (str(node.private), iperf.target_port)),
    }
    measures: dict[str, Callable[[TrafficPath], float]] = {
        "requests/s": lambda path: requests(lab, path, seconds),
        "up, Mbit/s": lambda path: bulk(lab, path, seconds, []),
        "down, Mbit/s": lambda path: bulk(lab, path, seconds, ["--reverse"]),
    }
    results = {}
    for name, measure in measures.items():
        turns: dict[str, list[float]] = {contestant: [] for contestant in paths}
        for number in range(rounds):
            order = list(paths)
            for contestant in order[number % 3 :] + order[: number % 3]:
                turns[contestant].append(measure(paths[contestant]))
        results[name] = {contestant: statistics.median(figures) for contestant, figures in turns.items()}
        for other in (ROUTER, ALONE):
            ratios = [with_gale / with_other for with_gale, with_other in zip(turns[GALE], turns[other], strict=True)]
            results[name][f"gale ÷ {other}"] = statistics.median(ratios)
    return results


def requests(lab: Lab, path: TrafficPath, seconds: int) -> float:
    """Return the requests per second on open connections. Raises HostError if one fails."""
    output = _output(lab, path.source, ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", f"http://{path.web}/"])
    rate = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not rate or "Non-2xx" in output or "Socket errors" in output:
        raise HostError(f"wrk at {path.web}: {' '.join(output.split())}")
    return float(rate[1])


def bulk(lab: Lab, path: TrafficPath, seconds: int, direction: list[str]) -> float:
    """Return the Mbit/s that the receiver of one TCP stream got."""
    host, port = path.bulk
    command = ["iperf3", "--client", host, "--port", str(port), "--time", str(seconds), "--json", *direction]
    for _ in range(TRIES):
        answer = json.loads(lab.run(path.source, command, timeout_s=60).stdout)
        if "error" not in answer:
            return float(answer["end"]["sum_received"]["bits_per_second"]) / 1e6
        time.sleep(1)  # The server has not finished the previous test yet.
    raise HostError(f"{' '.join(command)}: {answer['error']}")


def _output(lab: Lab, name: str, command: list[str]) -> str:
    done = lab.run(name, command, timeout_s=60)
    if done.returncode:
        raise HostError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main())
