"""Compares gale with HAProxy when the server or the client is on the load balancer's own machine.

All programs share all cores. gale chooses its own hook, which is TC, because the lab's links are veths. The contestants
take turns in every round, and gale is detached during the others' turns. In the turn "direct", the client connects to
the server's own port, which shows the rate that a load balancer without any cost would reach.
"""

import argparse
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median

from bench.forwarder_lab import nginx_head, wait_listening
from gale.errors import HostError
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import Instance
from tests.support.wrk import parse

LB = "lb-0"
GALE, HAPROXY, DIRECT = "gale", "HAProxy", "direct"
SERVER_PORTS = {GALE: 8100, HAPROXY: 8110}
"""Each load balancer has its own ports, so that gale's flows never meet the sockets that HAProxy leaves behind."""
IPERF_ABOVE = 100
"""The port for iperf3 is this much higher than the one for HTTP, on servers and on load balancers."""
UPLOAD_AIM = 1.5
"""An upload through gale should be this many times as fast as one through HAProxy."""
KINDS = {"kept": [], "new": ["-H", "Connection: close"]}
ROUNDS, UPLOADS = 3, 2
ROUTING_WITHIN_S = 180  # The first start has to compile the BPF programs.


@dataclass(frozen=True, slots=True)
class Case:
    """A Case places the client and the server. A load balancer listens `offset` above its port in SERVER_PORTS."""

    name: str
    client: str
    server: str
    offset: int


CASES = (Case("server on the load balancer", "client", LB, 1), Case("client on the load balancer", LB, "node-0", 2))


def run(lab: Lab, name: str, *command: str) -> str:
    done = lab.run(name, command)
    if done.returncode:
        raise HostError(f"{' '.join(command)}: {done.stderr or done.stdout}")
    return done.stdout


def start(lab: Lab, instance: Instance, port: int, command: list[str], text: str = "") -> None:
    """Start a program that runs until the lab is removed. `text`, if given, becomes its configuration file."""
    name = f"{instance.name}-{command[0]}-{port}"
    file = lab.store.config(name).with_suffix(".conf")
    file.write_text(text)
    if text:
        command = [*command, str(file)]
    started = processes.spawn(instance.namespace, command, lab.store.log(name))
    wait_listening(lab, instance, port, started)


def prepare(lab: Lab) -> None:
    """Start the servers and HAProxy, and create gale's services."""
    listens = " ".join(f"listen {port};" for port in SERVER_PORTS.values())
    http = f"access_log off; keepalive_requests 1000000000; server {{ {listens} return 200 ok; }}"
    proxy = "global\n maxconn 1000\ndefaults\n mode tcp\n option splice-auto\n"
    proxy += "".join(f" timeout {kind} 9s\n" for kind in ("connect", "client", "server"))
    run(lab, LB, "sysctl", "net.ipv4.tcp_tw_reuse=1", "net.ipv4.ip_local_port_range=10000 65535")
    for case in CASES:
        node = lab.topology.instance(case.server)
        start(lab, node, SERVER_PORTS[GALE], ["nginx", "-c"], f"{nginx_head(lab, node)} http {{ {http} }}")
        for port in SERVER_PORTS.values():
            start(lab, node, port + IPERF_ABOVE, ["iperf3", "-s", "-p", str(port + IPERF_ABOVE)])
        for above in (IPERF_ABOVE, 0):
            target = SERVER_PORTS[GALE] + above
            words = f"service set p{target + case.offset} --port {target + case.offset} --node {case.server}:{target}"
            run(lab, LB, sys.executable, "-m", "gale.cli.ctl", *words.split(), "--server", lab.servers[0])
            target = SERVER_PORTS[HAPROXY] + above
            proxy += f"listen p{target + case.offset}\n bind :{target + case.offset}\n"
            proxy += f" server one {node.private}:{target}\n"
    start(lab, lab.topology.lbs[0], SERVER_PORTS[HAPROXY] + CASES[0].offset, ["haproxy", "-db", "-f"], proxy)


@contextmanager
def gale_running(lab: Lab) -> Iterator[None]:
    """Start gale-lb unless it runs, and remove its programs from the machine afterwards."""
    lab.start(LB)
    lab.wait_routing(ROUTING_WITHIN_S)
    yield
    lab.stop(LB)
    run(lab, LB, sys.executable, "-m", "gale.cli.lb", "--config", str(lab.store.config(LB)), "--detach")


def destination(lab: Lab, case: Case, contestant: str) -> tuple[str, int]:
    """Return the address and the HTTP port that the client connects to."""
    public = str(lab.topology.lbs[0].public)
    if contestant != DIRECT:
        return public, SERVER_PORTS[contestant] + case.offset
    return public if case.server == LB else str(lab.topology.instance(case.server).private), SERVER_PORTS[HAPROXY]


def transfer(lab: Lab, case: Case, contestant: str, *options: str) -> float:
    """Return the rate of one stream of iperf3 in Mbit/s."""
    address, port = destination(lab, case, contestant)
    output = run(lab, case.client, "iperf3", "-Jc", address, "-p", str(port + IPERF_ABOVE), "-n", "256M", *options)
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


def turn(lab: Lab, contestant: str) -> Iterator[tuple[str, float]]:
    """Run wrk and iperf3 for both cases, and yield each figure with the name of its row."""
    for case in CASES:
        address, port = destination(lab, case, contestant)
        url = f"http://{address}:{port}/"
        run(lab, case.client, "curl", "-sS", "-m", "2", "--retry", "9", "--retry-all-errors", "--retry-delay", "1", url)
        for kind, options in KINDS.items() if contestant != DIRECT else ():
            result = parse(run(lab, case.client, "wrk", "-t1", "-c32", "-d1s", *options, url))
            if result.errors:
                raise HostError(f"{case.name}, {contestant}: {result}")
            yield f"{case.name}: requests a second; connections: {kind}", result.rate
        yield f"{case.name}: download, Mbit/s", transfer(lab, case, contestant, "-R")
        yield f"{case.name}: upload, Mbit/s", upload(lab, case, contestant)
        if case.client != LB:
            with client_offloads(lab):
                yield f"{case.name}: upload in merged segments, Mbit/s", upload(lab, case, contestant)


def upload(lab: Lab, case: Case, contestant: str) -> float:
    """Return the median rate of several uploads, because one takes less than a second."""
    return median(transfer(lab, case, contestant) for _ in range(UPLOADS))


def compared(row: str, rates: Mapping[str, Sequence[float]]) -> dict[str, float | str]:
    """Return the cells of a row, from each contestant's rates by round. Ratios are taken within each round."""
    cells: dict[str, float | str] = {contestant: round(median(values), 1) for contestant, values in rates.items()}
    ratios = {
        other: round(median(own / theirs for own, theirs in zip(rates[GALE], values, strict=True)), 2)
        for other, values in rates.items()
        if other != GALE
    }
    cells |= {f"{GALE} ÷ {other}": ratio for other, ratio in ratios.items()}
    if ": upload" in row:
        cells["aim over HAProxy"] = f"{UPLOAD_AIM:g}, {'reached' if ratios[HAPROXY] >= UPLOAD_AIM else 'MISSED'}"
    return cells


def main() -> None:
    """Measure gale, HAProxy and direct connections by turns in one lab."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    lab = Lab("gale-anywhere")
    rounds = 1 if options.quick else ROUNDS
    rates = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    lab.up(LabOptions(1, 1, colocated=1, agentless=True, checks_timeout="3s", checks_before_routing=1, hook="auto"))
    try:
        lab.wait_routing(ROUTING_WITHIN_S)
        prepare(lab)
        for _, contestant in product(range(rounds), (GALE, HAPROXY, DIRECT)):
            with gale_running(lab) if contestant == GALE else nullcontext():
                for row, rate in turn(lab, contestant):
                    rates[row][contestant].append(rate)
    finally:
        lab.down()
    results = {row: compared(row, by_contestant) for row, by_contestant in rates.items()}
    text = json.dumps({"results": results, "rounds": rounds}, indent=1, ensure_ascii=False)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")


if __name__ == "__main__":
    main()
