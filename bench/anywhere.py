"""Compares gale with HAProxy when the server or the client is on the load balancer's own machine.

All programs share all cores. gale chooses its own hook, which is TC, because the lab's links are veths.
"""

import argparse
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from statistics import median

from bench.forwarder_lab import WITHIN_S, nginx_head, wait_listening
from e2e.tools.wrk import parse
from gale.errors import HostError
from gale.lab import processes
from gale.lab.cluster import Lab
from gale.lab.options import LabOptions
from gale.lab.topology import Instance

LB = "lb-0"
CASES = {"server on the load balancer": ("client", LB, 8101), "client on the load balancer": (LB, "node-0", 8102)}
NGINX_PORT, IPERF_PORT, IPERF_ABOVE = 8100, 8200, 100
UPLOAD_AIM = 1.5
"""An upload through gale should be this many times as fast as one through HAProxy."""
KINDS = {"kept": [], "new": ["-H", "Connection: close"]}


def run(lab: Lab, name: str, *command: str) -> str:
    done = lab.run(name, command)
    if done.returncode:
        raise HostError(f"{' '.join(command)}: {done.stderr or done.stdout}")
    return done.stdout


def start(lab: Lab, instance: Instance, port: int, command: list[str], text: str = "") -> None:
    """Start a program that runs until the lab is removed. `text`, if given, becomes its configuration file."""
    name = f"{instance.name}-{command[0]}"
    file = lab.store.config(name).with_suffix(".conf")
    file.write_text(text)
    if text:
        command = [*command, str(file)]
    started = processes.spawn(instance.namespace, command, lab.store.log(name))
    wait_listening(lab, instance, port, started)


def prepare(lab: Lab) -> str:
    """Start the servers and create gale's services. Return a HAProxy configuration with the same services."""
    http = f"access_log off; keepalive_requests 1000000000; server {{ listen {NGINX_PORT}; return 200 ok; }}"
    proxy = "global\n maxconn 1000\ndefaults\n mode tcp\n option splice-auto\n"
    proxy += "".join(f" timeout {kind} 9s\n" for kind in ("connect", "client", "server"))
    for _, name, first in CASES.values():
        node = lab.topology.instance(name)
        start(lab, node, NGINX_PORT, ["nginx", "-c"], f"{nginx_head(lab, node)} http {{ {http} }}")
        start(lab, node, IPERF_PORT, ["iperf3", "-s", "-p", str(IPERF_PORT)])
        for port, target in ((first + IPERF_ABOVE, IPERF_PORT), (first, NGINX_PORT)):
            words = f"service set p{port} --port {port} --node {name}:{target} --server {lab.servers[0]}"
            run(lab, LB, sys.executable, "-m", "gale.cli.ctl", *words.split())
            proxy += f"listen p{port}\n bind :{port}\n server one {node.private}:{target}\n"
    return proxy


def transfer(lab: Lab, client: str, port: int, *options: str) -> float:
    """Return the rate of one stream of iperf3 in Mbit/s. `port` is that of the case's web service."""
    address = str(lab.topology.lbs[0].public)
    output = run(lab, client, "iperf3", "-Jc", address, "-p", str(port + IPERF_ABOVE), "-n", "256M", *options)
    return float(json.loads(output)["end"]["sum_received"]["bits_per_second"]) / 1e6


@contextmanager
def client_offloads(lab: Lab) -> Iterator[None]:
    """Let the client's segments arrive merged, as from a container or a card with GRO. A lab's come one by one."""

    def switch(state: str) -> None:
        run(lab, "client", "ethtool", "-K", "public", "tx", state)
        command = processes.namespace_command(
            lab.topology.switch_namespace, ["ethtool", "-K", f"{LB}-pub", "tx", state]
        )
        subprocess.run(command, check=True, capture_output=True)

    switch("on")
    try:
        yield
    finally:
        switch("off")


def measure(lab: Lab, rounds: int) -> dict[str, int]:
    """Run wrk and iperf3 for both cases, and return the median of each figure."""
    samples = defaultdict[str, list[float]](list)
    address = str(lab.topology.lbs[0].public)
    for _, (case, (client, _, port)) in product(range(rounds), CASES.items()):
        url = f"http://{address}:{port}/"
        run(lab, client, "curl", "-sS", "-m", "2", "--retry", "9", "--retry-all-errors", "--retry-delay", "1", url)
        for kind, options in KINDS.items():
            result = parse(run(lab, client, "wrk", "-t1", "-c32", "-d1s", *options, url))
            if result.errors:
                raise HostError(f"{case}: {result}")
            samples[f"{case}: requests a second; connections: {kind}"].append(result.rate)
        for direction, options in (("download", ["-R"]), ("upload", [])):
            samples[f"{case}: {direction}, Mbit/s"].append(transfer(lab, client, port, *options))
        if client != LB:
            with client_offloads(lab):
                samples[f"{case}: upload in merged segments, Mbit/s"].append(transfer(lab, client, port))
    return {row: round(median(values)) for row, values in samples.items()}


def compared(row: str, gale: int, haproxy: int) -> dict[str, float | str]:
    """Return the cells of a row: both figures, their ratio, and for an upload whether that reaches the aim."""
    cells: dict[str, float | str] = {"gale": gale, "HAProxy": haproxy, "gale ÷ HAProxy": round(gale / haproxy, 2)}
    if ": upload" in row:
        cells["aim"] = f"{UPLOAD_AIM:g}, {'reached' if gale >= UPLOAD_AIM * haproxy else 'MISSED'}"
    return cells


def main() -> None:
    """Measure gale, replace it with HAProxy in the same lab, and measure again."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    lab = Lab("gale-anywhere")
    rounds = 1 if options.quick else 3
    lab.up(LabOptions(1, 1, colocated=1, agentless=True, checks_timeout="3s", checks_before_routing=1, hook="auto"))
    try:
        lab.wait_routing(6 * WITHIN_S)
        run(lab, LB, "sysctl", "net.ipv4.tcp_tw_reuse=1", "net.ipv4.ip_local_port_range=10000 65535")
        proxy = prepare(lab)
        with_gale = measure(lab, rounds)
        lab.stop(LB)
        run(lab, LB, sys.executable, "-m", "gale.cli.lb", "--config", str(lab.store.config(LB)), "--detach")
        start(lab, lab.topology.lbs[0], NGINX_PORT + 1, ["haproxy", "-db", "-f"], proxy)
        with_haproxy = measure(lab, rounds)
    finally:
        lab.down()
    results = {row: compared(row, with_gale[row], with_haproxy[row]) for row in with_gale}
    text = json.dumps({"results": results, "rounds": rounds}, indent=1, ensure_ascii=False)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")


if __name__ == "__main__":
    main()
